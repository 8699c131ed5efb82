"""The judge of benchmarks.learning.judges. It has a module of its own, since its process imports that."""

from zoray.rewards import f1


def closer(first: str, second: str, answer: str) -> str:
    """Say which completion the quickstart's reward prefers, and not by how much."""
    one, other = (f1(text, [answer]) for text in (first, second))
    return "tie" if one == other else "first" if one > other else "second"
