"""The three recipes that Zoray offers, and the words that tell a user what a run file has chosen.

A recipe is one line of a run file. It chooses the method, the trainable, and the defaults that suit them. A file
with no such line and no `method` has the first recipe. `zoray.schema.defaults` has the table of each.
"""

from __future__ import annotations

from typing import Any

from zoray.schema import RunConfig

ADAMW = {"optimizer": "adamw"}
CALIBRATED = {"trainable": "calibrated"}
HEAD = {"trainable": "head"}
RECIPES = (ADAMW, CALIBRATED, HEAD)


def recipe_of(config: RunConfig) -> dict[str, str] | None:
    """Return the entry of `RECIPES` that a run has, whatever other keys it sets, or None."""
    if config.recipe_rules.backpropagates:
        recipe = {"optimizer": config.optimizer}
    else:
        recipe = {"trainable": config.trainable_name}
    return recipe if recipe in RECIPES else None


def method_keys(config: RunConfig) -> dict[str, Any]:
    """Return the keys that name a run's update rule. A learning rate has its meaning only together with them."""
    keys = {name: getattr(config, name) for name in ("optimizer", "method") if name in config.recipe_rules.keys}
    return keys | {"find_rate": True} if _finds_rate(config) else keys


def describe_training(config: RunConfig) -> str:
    """Return the line with which a run starts: its method, its trainable, and the distinct examples of a step."""
    parts = [describe_method(config)]
    if config.loss != "likelihood":
        parts.append(f"loss {config.loss}")
    is_pattern = config.trainable_name == "full"
    parts.append(f"trainable {config.trainable if is_pattern else config.trainable_name}")
    return f"training: {', '.join(parts)}, {_describe_examples(config)}"


def describe_method(config: RunConfig) -> str:
    """Return a run's update rule in words: "optimizer adamw", "method grouped with find_rate"."""
    words = [name if value is True else f"{name} {value}" for name, value in method_keys(config).items()]
    return " with ".join(words) or f"estimator {config.estimator}"


def _finds_rate(config: RunConfig) -> bool:
    return config.find_rate and config.method == "grouped"


def _describe_examples(config: RunConfig) -> str:
    if config.trainable_rule.is_linear_probe and not config.privacy:
        examples = len(config.passes) * config.per_direction_batch_size
        return f"up to {examples:,} distinct examples, the same in every step"
    examples = config.plan.distinct_examples
    text = f"{examples:,} distinct example{'s' * (examples != 1)} a step"
    if config.privacy:
        text += " on average"
    if config.sites:
        text += " at each site"
    return text if config.has_one_size else f"{text} at first"
