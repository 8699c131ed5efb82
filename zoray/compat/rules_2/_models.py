"""Models under `model_rules: 2`: their class, and which of their parameters are trained."""

from __future__ import annotations

import re
from itertools import takewhile
from typing import Any

from torch import nn

from zoray._core.memory.blocks import listed_modules
from zoray._core.schema.replica_keys import ModelKeys, TrainableKeys
from zoray._core.schema.trainables import BIAS_AND_NORM


def no_multimodal_class(config: ModelKeys, settings: Any) -> None:
    """Leave the class to `AutoModelForCausalLM`, which may load the language model alone."""


def wrap(model: Any, settings: Any, rules: int) -> Any:
    """Let `peft` decide what `target_modules` means, in the whole model."""
    import peft

    return peft.get_peft_model(model, settings, autocast_adapter_dtype=False)


def not_for_text(model: nn.Module, trainable: str, rules: int) -> set[nn.Parameter]:
    """Find towers by their names. A pattern may select them."""
    if trainable not in ("full", BIAS_AND_NORM):
        return set()
    named = model.named_parameters(remove_duplicate=False)
    return {parameter for name, parameter in named if re.search("vision|audio|multi_modal", name)}


def blocks(model: nn.Module, rules: int) -> list[nn.Module]:
    """Take every member of a list of modules for a block."""
    return list(listed_modules(model))


def below(model: nn.Module, top: list[nn.Module], rules: int) -> set[nn.Parameter]:
    """Return the parameters that are registered before the top blocks."""
    upper = {parameter for block in top for parameter in block.parameters()}
    return set(takewhile(lambda parameter: parameter not in upper, model.parameters()))


def no_untrained_tokens(config: TrainableKeys, model: Any, task: Any) -> list[int]:
    """Treat added tokens as all others."""
    return []
