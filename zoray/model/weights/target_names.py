"""What the names in `target_modules` of a LoRA adapter stand for."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from torch import nn

from zoray.errors import ConfigError
from zoray.model.weights.peft import FUSED_EXPERTS
from zoray.shards.blocks import text_modules
from zoray.spsa.directions import shape_of

KEY = "trainable.lora.target_modules"

_Spellings = Mapping[str, list[str]]
"""The names by which a user may ask for each layer or tensor."""


def fused_experts(model: nn.Module) -> dict[str, list[str]]:
    """Return the spellings of each tensor that holds a matrix for every expert."""
    return {
        f"{path}.{name}": [f"{path}.{spelling}" for spelling in (name, *FUSED_EXPERTS.get(name, ()))]
        for path, module in text_modules(model).items()
        for name, parameter in module.named_parameters(recurse=False)
        if path.endswith("experts") and len(shape_of(parameter)) == 3 and parameter.is_floating_point()
    }


def default_of_peft(model: Any) -> str | list[str]:
    """Return the names that `peft` adapts in this type of model, if it has a choice for it."""
    from peft.utils import TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING

    defaults: Mapping[str, Any] = TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING
    return defaults.get(model.config.model_type) or []


def matches(wanted: str | list[str], spellings: _Spellings) -> list[str]:
    """Match as `peft` does: a text is a regular expression for the whole name, and a list has endings."""
    try:
        pattern = re.compile(wanted if isinstance(wanted, str) else rf"(.*\.)?({'|'.join(map(re.escape, wanted))})")
    except re.error as error:
        what = f"{wanted!r} is not a regular expression: {error}."
        raise ConfigError(what, where=KEY, advice="Use all-linear, or a list such as [q_proj, v_proj].") from error
    return [name for name, spelled in spellings.items() if any(map(pattern.fullmatch, spelled))]
