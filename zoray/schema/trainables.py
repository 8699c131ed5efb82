"""The key `trainable`: a name, a pattern, or a section with the settings of one kind of trainable."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal

from pydantic import PlainSerializer, PlainValidator, TypeAdapter

from zoray.schema.section import Section, invalid, key
from zoray.system.registry import TRAINABLES

CORE = "core"
"""The name that means `head` in a classification, and `subspace` with other tasks or with settings."""

BIAS_AND_NORM = "bias_and_norm"
"""The value of `trainable` for all biases and norms."""

MAX_SUBSPACE_RANK = 8
"""Highest rank of the trained matrix of one layer."""

_TEXT = TypeAdapter(str)


class LoraConfig(Section):
    """Low-rank adapters (Hu et al. 2021), made by `peft`, with the names of `peft.LoraConfig`."""

    r: int = key(8, "Rank of the adapters. Default with `adamw`: 2.", fixed=True, ge=1)
    lora_alpha: int = key(8, "Adapters are multiplied by `lora_alpha / r`. Default with `adamw`: 16.", fixed=True, ge=1)
    target_modules: str | list[str] | None = key(
        None,
        "Layers of the language model that get an adapter: name endings, a regular expression, or `all-linear`. "
        "Default: `all-linear` with `adamw`; otherwise `peft`'s choice, if it has one.",
        fixed=True,
        min_length=1,
    )
    freeze_a: bool = key(
        False,
        "Train only the factor B, and leave the random factor A as it is (LoRA-FA). About half as many weights are "
        "sent, and with `privacy` get noise. `peft` has no such key.",
        fixed=True,
    )


class TrainableLora(Section):
    """`trainable: {lora: {...}}`."""

    lora: LoraConfig = key(..., "Low-rank adapters; a new classification head is trained too.", fixed=True)


class CalibratedConfig(Section):
    """LoRA whose factor A comes from the layers' inputs, by forward passes. SPSA trains only B."""

    r: int = key(8, "Rank of the adapters. Raise it if there are more classes than that.", fixed=True, ge=1, le=512)
    examples: int | None = key(
        None,
        "Most training examples that A comes from; fewer are read once they have 512 labeled tokens. Default: 128, "
        "in a classification for each class but one; with rewards, 32 sampled completions.",
        fixed=True,
        ge=1,
    )


class TrainableCalibrated(Section):
    """`trainable: {calibrated: {...}}`."""

    calibrated: CalibratedConfig = key(..., "Calibrated low-rank adapters.", fixed=True)


class SubspaceConfig(Section):
    """Subspace adapters (LoRA-XS, LoRA-SB): a weight W becomes W + U R V, and only the small matrix R is trained."""

    bases: Literal["gradient", "weights", "inputs"] = key(
        "gradient",
        "Where the fixed bases U and V come from. For `gradient`, one replica backpropagates 64 to 512 "
        "examples, once. `weights` and `inputs` need no backward pass.",
        fixed=True,
    )
    numbers: int = key(256, "Limit on trained parameters across all layers. A layer has at most 64.", fixed=True, ge=1)
    file: str | None = key(
        None, "Take the bases from another run's `core.safetensors`, on a path that replicas can read.", fixed="content"
    )


class TrainableSubspace(Section):
    """`trainable: {subspace: {...}}`."""

    subspace: SubspaceConfig = key(..., "Subspace adapters in the model's layers.", fixed=True)


class TrainableCore(Section):
    """`trainable: {core: {...}}`, the other spelling of `TrainableSubspace`."""

    core: SubspaceConfig = key(..., "The same as `subspace`.", fixed=True)


def trainable_name(value: Any, *, classifies: bool) -> str:
    """Return the entry of `TRAINABLES` that a value of `trainable` means.

    Args:
        value: The key's value, as in a file or in a `RunConfig`.
        classifies: Whether the task chooses between labels, as a linear probe needs. Otherwise `head` is a pattern.
    """
    if isinstance(value, dict | Section):
        keys = ["subspace" if name == CORE else name for name in dict(value)]
        return next((name for name in keys if name in TRAINABLES and TRAINABLES[name].section), "lora")
    if value == CORE:
        return "head" if classifies else "subspace"
    if value == "head" and not classifies:
        return "full"
    return value if isinstance(value, str) and value in TRAINABLES else "full"


def _parse(value: Any) -> Any:
    if isinstance(value, Section):
        return value
    if isinstance(value, dict):
        name = trainable_name(value, classifies=False)
        section = TrainableCore if CORE in value else TRAINABLES[name].section
        return section.model_validate(value)
    pattern = _TEXT.validate_python(value, strict=True)
    advice = f"Use {', '.join(TRAINABLES)}, {BIAS_AND_NORM}, or a regular expression for names of parameters."
    if not pattern.strip():
        raise invalid("trainable", f"{pattern!r} does not say what to train.", advice)
    try:
        re.compile(pattern)
    except re.error as error:
        raise invalid("trainable", f"{pattern!r} is not a regular expression: {error}.", advice) from error
    return pattern


TrainableConfig = Annotated[
    str | TrainableLora | TrainableCalibrated | TrainableSubspace | TrainableCore,
    PlainValidator(_parse, json_schema_input_type=str | dict[str, Any]),
    PlainSerializer(lambda value: value.model_dump() if isinstance(value, Section) else value),
]
"""Type of `trainable`. The union lists the built-in sections, but that of any entry of `TRAINABLES` is accepted."""
