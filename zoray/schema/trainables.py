"""The key `trainable`: a name, a pattern, or a section with the settings of one kind of trainable."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import PlainSerializer, PlainValidator, TypeAdapter

from zoray.schema.section import Section, invalid, key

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


class TrainableRules(NamedTuple):
    """What a kind of trainable means for the rest of a run. `zoray.step.trainables` has what a replica needs.

    Attributes:
        section: Class of `trainable: {NAME: {...}}`, whose only field is NAME; None if there are no settings.
        is_adapter: Whether the base weights are frozen, which quantization and `zoray export --adapter` need.
        has_file: Whether the first replica computes something from the data, which the run keeps as core.safetensors.
        is_linear_probe: Whether all steps share their examples, which the frozen model reads once, and the output is
            a logit for each label.
        takes_seq2seq: Whether it works with encoder-decoder models.
        chooses_spsa: Whether naming it is enough to train by SPSA, with a method from `zoray.schema.defaults`.
        trains_tokens: Whether it takes `trainable_tokens`. A run keeps such tokens as core.safetensors.
        trains_scales: Whether it changes the scales of 4-bit weights, which stay packed from checkpoint to export.
        takes_head_start: Whether a new classification head starts from a linear probe (`schema.head_start`).
        lora_rank: The largest rank of the trained weights as a LoRA adapter, or None if they have no such form.
        files: The files that replicas read besides the model and the data.
    """

    section: type[Section] | None = None
    is_adapter: bool = False
    has_file: bool = False
    is_linear_probe: bool = False
    takes_seq2seq: bool = True
    chooses_spsa: bool = False
    trains_tokens: bool = False
    trains_scales: bool = False
    takes_head_start: bool = False
    lora_rank: int | None = None
    files: tuple[str, ...] = ()

    def with_settings(self, trainable: object) -> TrainableRules:
        """Return the rules with the `lora_rank` and the `files` of a validated value of `trainable`."""
        settings = next(iter(vars(trainable).values())) if isinstance(trainable, Section) else None
        if isinstance(settings, SubspaceConfig):
            return self._replace(lora_rank=MAX_SUBSPACE_RANK, files=(settings.file,) if settings.file else ())
        return self._replace(lora_rank=settings.r) if isinstance(settings, LoraConfig | CalibratedConfig) else self


TRAINABLES = {
    "full": TrainableRules(trains_tokens=True, takes_head_start=True),
    "lora": TrainableRules(TrainableLora, is_adapter=True, trains_tokens=True, takes_head_start=True),
    "calibrated": TrainableRules(
        TrainableCalibrated, is_adapter=True, has_file=True, chooses_spsa=True, takes_head_start=True
    ),
    "head": TrainableRules(
        is_adapter=True, has_file=True, is_linear_probe=True, takes_seq2seq=False, chooses_spsa=True
    ),
    "subspace": TrainableRules(
        TrainableSubspace, is_adapter=True, has_file=True, takes_seq2seq=False, chooses_spsa=True
    ),
    "scales": TrainableRules(is_adapter=True, trains_scales=True, takes_head_start=True),
}
"""The values of `trainable`. Any other text selects weights, as `full` does."""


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
        assert section is not None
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
