"""What the user is told about loading a model: which weights are new or unused, and why it failed."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection

from zoray._core.schema import RunConfig
from zoray.errors import ModelError, reason, shorten

_MAX_LISTED_MODULES = 12


def describe_loading(new: Collection[str], left_out: Collection[str]) -> list[str]:
    """Return notes on newly initialized parameters, and on those of the checkpoint that the model lacks."""
    notes = []
    if new:
        notes.append(f"weights newly initialized from the seed: {_list_modules(new)}")
    if left_out:
        notes.append(f"weights of the checkpoint that are left out: {_list_modules(left_out)}")
    return notes


def _list_modules(parameter_names: Collection[str]) -> str:
    """Return the modules that own the parameters. More than two of a numbered block are shown as `layer.3.*`."""
    modules_by_block: dict[str, set[str]] = defaultdict(set)
    for name in parameter_names:
        module = re.sub(r"\.(weight|bias)$", "", name)
        block = re.match(r".*?\.\d+(?=\.)", module)
        modules_by_block[block[0] if block else module].add(module)
    listed: list[str] = []
    for block_name, modules in modules_by_block.items():
        listed += [f"{block_name}.*"] if len(modules) > 2 else modules
    listed.sort()
    if len(listed) > _MAX_LISTED_MODULES:
        return f"{shorten(listed)} ({len(parameter_names)} tensors)"
    return ", ".join(listed)


def loading_error(config: RunConfig, error: Exception) -> ModelError:
    """Return the error for the user when `transformers` cannot load a model."""
    if "SafetensorError" in type(error).__name__:
        what = f"A weight file is damaged: {reason(error)}"
        advice = "Copy or download the model again."
    elif "trust_remote_code" in str(error):
        what = "The model comes with its own Python code"
        advice = "Read that code, and set trust_remote_code: true if you trust it."
    elif "ignore_mismatched_sizes" in str(error):
        what = "The checkpoint's weights have other shapes than the task needs"
        advice = "Use a checkpoint without a head, or one for as many classes as the data have."
    else:
        what = reason(error)
        advice = "Check that `transformers` can load this model."
    return ModelError(f"The model {config.model} cannot be loaded. {what}.", where="model", advice=advice)
