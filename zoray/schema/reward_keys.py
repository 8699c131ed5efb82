"""Lets a run on rewards use the names of TRL's `GRPOConfig`, in either section. A run on pairs shares `beta`."""

from __future__ import annotations

from typing import Any

from zoray.schema.section import invalid

GRPO_TASK_KEYS = {
    "num_generations": "samples",
    "temperature": "temperature",
    "max_completion_length": "max_new_tokens",
    "reward_weights": "reward_weights",
}
GRPO_RUN_KEYS = ("beta", "scale_rewards", "mask_truncated_completions")

SCORING_KEYS = ("reward", "judge", "environment", "tools")
"""The keys of a task that name code, and that only a run on rewards has."""


def imply_distillation(given: dict[str, Any]) -> None:
    """Fill in the kind of task of a run file that names a teacher."""
    if given.get("teacher") is not None and "template" not in given["task"]:
        given["task"].setdefault("kind", "reward")


def imply_kind(task: dict[str, Any]) -> None:
    """Fill in the kind of a task that names a reward. It decides which keys the top level has."""
    if task.keys() & SCORING_KEYS:
        task.setdefault("kind", "reward")


def in_their_places(given: dict[str, Any]) -> dict[str, Any]:
    """Return a run file's keys, with each of TRL's under the name and in the section that config.yaml uses."""
    if not isinstance(given.get("task"), dict):
        return given
    task = dict(given["task"])
    run = given | {"task": task}
    has_rewards = task.get("kind") == "reward"
    for theirs, ours in GRPO_TASK_KEYS.items() if has_rewards else ():
        _move(task, f"task.{theirs}", task, f"task.{ours}")
        _move(run, theirs, task, f"task.{ours}")
    for name in GRPO_RUN_KEYS if has_rewards or task.get("kind") == "multiple_choice" else ():
        _move(task, f"task.{name}", run, name)
    if isinstance(run.get("scale_rewards"), bool):
        run["scale_rewards"] = "group" if run["scale_rewards"] else "none"
    return run


def other_names(keys: tuple[str, ...], given: dict[str, Any]) -> list[tuple[str, ...]]:
    """Return the other names that a key has in a run on rewards or on pairs. An override replaces them all."""
    task = given.get("task")
    if not isinstance(task, dict):
        return []
    groups: list[list[tuple[str, ...]]] = [[(name,), ("task", name)] for name in GRPO_RUN_KEYS]
    if task.get("kind") == "reward" or task.keys() & SCORING_KEYS or given.get("teacher"):
        groups += [[(theirs,), ("task", theirs), ("task", ours)] for theirs, ours in GRPO_TASK_KEYS.items()]
        groups.append([("task", "train"), ("task", "prompts")])
    elif task.get("kind") != "multiple_choice":
        return []
    return [other for group in groups if keys in group for other in group if other != keys]


def _move(source: dict[str, Any], old: str, target: dict[str, Any], new: str) -> None:
    value = source.pop(old.removeprefix("task."), None)
    name = new.removeprefix("task.")
    if value is None:
        return
    if target.get(name) not in (None, value):
        what = f"{old} is another name of {new}, and they differ: {value!r} and {target[name]!r}."
        raise invalid(old, what, "Keep one of them.")
    target[name] = value
