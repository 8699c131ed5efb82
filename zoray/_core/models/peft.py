"""Makes `peft` adapt exactly the modules that a configuration names.

In many mixtures of experts, `peft` takes every `gate_proj`, `up_proj` and `down_proj` for the routed experts, even by
its full name. Dense layers and shared experts would lose their adapters without an error.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

FUSED_EXPERTS = {"gate_up_proj": ("gate_proj", "up_proj", "w1", "w3"), "down_proj": ("w2",)}
"""The tensors in which transformers holds all experts of a block, and the names that checkpoints have for them."""


def misread_names(model: Any) -> set[str]:
    """Return the last parts of module names that `peft` takes for the routed experts of this model."""
    import peft

    try:
        from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers
    except ImportError:  # older versions convert nothing
        return set()
    names = {name for fused, parts in FUSED_EXPERTS.items() for name in (fused, *parts)}
    trial = peft.LoraConfig(target_modules=sorted(names))
    convert_peft_config_for_transformers(trial, model, None)
    return names - set(trial.target_modules or ())


@contextmanager
def literal_names(model: Any) -> Iterator[None]:
    """Let `peft` take names as they are during the block. It goes by the model's type, which is hidden."""
    model_type = model.config.model_type
    if misread_names(model):
        model.config.model_type = "custom"
    try:
        yield
    finally:
        model.config.model_type = model_type


def loadable_settings(model: Any, settings: Any) -> Any:
    """Return a `peft.LoraConfig` with which plain `peft` adapts what `settings` adapts under `literal_names`.

    It names the weights of misread modules in their place. The adapter's tensors are the same either way.
    """
    loadable = copy.copy(settings)
    if isinstance(settings.target_modules, str):
        return loadable
    endings = misread_names(model)
    misread = {name for name in settings.target_modules if name.rpartition(".")[2] in endings}
    if misread:
        loadable.target_modules = set(settings.target_modules) - misread
        loadable.target_parameters = sorted([*(settings.target_parameters or ()), *(f"{n}.weight" for n in misread)])
    return loadable
