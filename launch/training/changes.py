"""The keys that a resume is given. If one cannot change, the refusal names a way that keeps the committed steps."""

from __future__ import annotations

import math
from contextlib import suppress

from actors.storage.scaling import scaled
from launch.stored.code import refusal_of, unloadable_code
from zoray.errors import ConfigError, RunError
from zoray.run.folder import RunFolder
from zoray.run_file.load import as_advised
from zoray.run_file.yaml12 import in_yaml
from zoray.schema import RunConfig
from zoray.schema.batch_schedule import LARGEST_SIZES
from zoray.schema.fixed import changed

_LIMIT = "memory.max_tokens"

_SIZES = frozenset(
    {"batch_size", "per_pass_batch_size", "directions", "directions_per_pass", "per_direction_batch_size"}
    | {"task.max_length", "task.max_new_tokens", "task.samples"}
)
"""Fixed keys that users lower for lack of memory."""


def resumed_config(folder: RunFolder, overrides: list[str]) -> RunConfig:
    """Return a run's configuration with the overrides of `zoray resume`.

    Raises:
        ConfigError: An override is wrong.
        RunError: It would change what the run computes.
    """
    if {text.partition("=")[0].strip() for text in overrides if text.startswith("memory")} == {_LIMIT}:
        overrides = [f"memory={_scaled_memory(folder)}", *overrides]  # a limit does not undo `zoray scale --memory`
    begun = begun_config(folder, overrides)
    try:
        config = folder.config(overrides)
    except ConfigError:
        # The error would advise our name for another trainer's key, only for the next resume to refuse that.
        with suppress(ConfigError), folder.document() as stored:
            _refuse_change(folder, begun, as_advised(*stored, overrides))
        raise
    _refuse_change(folder, begun, config)
    return config


def begun_config(folder: RunFolder, overrides: list[str]) -> RunConfig:
    """Return a run's stored configuration. Code that this Python cannot load is replaced by that of the overrides.

    Raises:
        ConfigError: They do not give all of it again.
    """
    unloadable = unloadable_code(folder)
    if not unloadable:
        return folder.config()
    given = {text.partition("=")[0].strip(): text for text in overrides}
    if not unloadable.keys() <= given.keys():
        raise refusal_of(folder, unloadable)
    return folder.config([text for key, text in given.items() if key in (*unloadable, "task.functions_dir")])


def _refuse_change(folder: RunFolder, begun: RunConfig, config: RunConfig) -> None:
    for key, old, new in changed(begun, config):
        what = f"{key} was {old!r} and would become {new!r}; that would change what the run computes."
        advice = f"resume without it. {keeping_advice(folder, begun, key, config)}"
        raise RunError(what, where=f"{folder.address}/config.yaml, {key}", advice=advice) from None


def keeping_advice(folder: RunFolder, begun: RunConfig, key: str, wanted: RunConfig, in_file: bool = False) -> str:
    """Return how to get the effect of a refused change of a key without losing the committed steps.

    Args:
        in_file: Whether a run file continues the run, and not `zoray resume`.
    """
    anew = f"`zoray export {folder.reference} --to DIR`, and start a new run with model=DIR"
    if key in ("max_steps", "num_train_epochs"):
        rule = "max_steps can change only with lr_scheduler_type: constant and a warmup in steps"
        return f"{rule}. To train these weights further, {anew}"
    anew = f"To train these weights further with the new value, {anew}"
    changes = changed(begun, wanted)
    is_lowered = any(name in _SIZES and type(old) is type(new) is int and new < old for name, old, new in changes)
    if is_lowered and not begun.privacy:
        limit = _limit(folder, begun, wanted)
        setting = f"{_LIMIT}={limit}"
        if in_file and scaled(folder, begun).memory != begun.memory:
            setting = f"memory='{_scaled_memory(folder, max_tokens=limit)}'"
        command = f"add `{setting}`" if in_file else f"`zoray resume {folder.reference} {setting}`"
        return f"To need less memory and keep the committed steps, split the passes: {command}. {anew}"
    if is_lowered or key == "dtype" or key.startswith("quantization"):
        return f"Another `memory` can need less, and keeps the committed steps (docs/gpus.md). {anew}"
    if key in LARGEST_SIZES and begun.can_grow:
        return f"{key} and its schedule are fixed, but with grow=replicas the batch follows the replicas. {anew}"
    return anew


def _scaled_memory(folder: RunFolder, **keys: int) -> str:
    """Return the section `memory` that the run's replicas have now, as YAML."""
    return in_yaml(scaled(folder, folder.config()).memory.model_dump(exclude_defaults=True) | keys)


def _limit(folder: RunFolder, begun: RunConfig, wanted: RunConfig) -> int:
    """Return the tokens of an average pass of the wanted size. If that is no smaller, return half of the present."""
    first = next(folder.scan("steps"), {})
    per_example = first.get("tokens", 0) / begun.plan.examples or math.inf

    def tokens(config: RunConfig) -> int:
        rows = max(1, config.plan.perturbed_forwards) * config.plan.rows
        return math.ceil(rows * min(per_example, config.task.max_length))

    present = min(tokens(begun), scaled(folder, begun).memory.max_tokens or math.inf)
    return tokens(wanted) if tokens(wanted) < present else math.ceil(present / 2)
