"""The tools and rewards of the benchmarks of episodes. Their processes need no torch."""

import re

ORDERS = {"417": "Lisbon", "862": "Oslo"}


def find_order(number: int) -> str:
    """Say where an order is.

    Args:
        number: The number of the order.
    """
    return f"Order {number} left us on Monday, and is now in {ORDERS[str(number)]}."


def brevity(completions: list[list[dict[str, str]]], **_: object) -> list[float]:
    """Reward a short last message."""
    return [1 / len(messages[-1]["content"]) for messages in completions]


def multiply(a: int, b: int) -> int:
    """Multiply two integers.

    Args:
        a: The first.
        b: The second.
    """
    return a * b


def names_product(answers: list[str], product: list[int], **_: object) -> list[float]:
    """Score 1 if the last number of the last turn's answer is the product. A call's arguments are no answer."""
    numbers = [re.findall(r"\d+", answer.replace(",", "")) for answer in answers]
    return [float(found[-1:] == [str(right)]) for found, right in zip(numbers, product, strict=True)]
