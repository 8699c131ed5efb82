"""Which layers get a LoRA adapter: `target_modules`, applied to the language model alone."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from typing import Any

from torch import nn

from zoray.errors import ConfigError
from zoray.model.forward.modules import linear_shape
from zoray.model.forward.packed_weights import formats_of
from zoray.model.weights.bnb import quantized_layers
from zoray.model.weights.peft import misread_names
from zoray.model.weights.target_names import KEY, default_of_peft, fused_experts, matches
from zoray.shards.blocks import routers, text_blocks, text_modules


def resolve_targets(model: Any, settings: Any) -> None:
    """Replace `target_modules` of a `peft.LoraConfig` by what it means for a model. Warn of names that match nothing.

    Raises:
        ConfigError: Nothing matches, or the value is no regular expression.
    """
    wanted = sorted(settings.target_modules) if isinstance(settings.target_modules, set) else settings.target_modules
    layers = adaptable_layers(model)
    in_blocks = {module for block in text_blocks(model) for module in block.modules()}
    linear = [name for name, layer in layers.items() if linear_shape(layer) and layer in in_blocks]
    experts = fused_experts(model)
    spellings = {name: [name] for name in layers} | experts
    if wanted is None:
        chosen = matches(default_of_peft(model), spellings) or linear
    elif isinstance(wanted, str) and wanted.lower() == "all-linear":
        chosen = linear
    else:
        chosen = matches(wanted, spellings)
    own = ", ".join(_last_parts([*linear, *experts] if linear else layers))
    if not chosen:
        what = f"{wanted or 'all-linear'!r} matches no layer of the language model that can have a LoRA adapter."
        advice = f"Use all-linear, or a list out of [{own}]. A single text is a regular expression for whole names."
        raise ConfigError(what, where=KEY, advice=advice)
    if isinstance(wanted, list) and (unmatched := [name for name in wanted if not matches([name], spellings)]):
        text = "%s: no adapters for %s. The language model's layers that can have one are %s"
        logging.getLogger(__name__).warning(text, KEY, ", ".join(unmatched), own)
    settings.target_modules = shortened([name for name in chosen if name in layers], model)
    settings.target_parameters = [name for name in chosen if name in experts] or None


def adaptable_layers(model: Any) -> dict[str, nn.Module]:
    """Return the language model's layers on which an adapter works, also when plain `peft` loads it."""
    modules = text_modules(model)
    excluded = routers(model)
    for module in modules.values():
        if hasattr(module, "A_log") and hasattr(module, "D"):
            # The kernels of a state-space mixer read these weights without calling their modules.
            excluded |= {child for name, child in module.named_children() if name in ("conv1d", "dt_proj", "out_proj")}
    # `peft` reaches a misread layer only through its weight, which it cannot change if that is quantized.
    misread = misread_names(model)
    quantized = quantized_layers(model) | {name: layer for name, layer in modules.items() if formats_of(layer)}
    excluded |= {layer for name, layer in quantized.items() if name.rpartition(".")[2] in misread}
    return {name: module for name, module in modules.items() if is_layer(module) and module not in excluded}


def is_layer(module: nn.Module) -> bool:
    """Return whether `target_modules` can name a module. Others are adapted through their parameters."""
    if hasattr(module, "n_groups"):  # several matrices in one weight, as in DeepSeek-V4
        return False
    return linear_shape(module) is not None or isinstance(module, nn.Embedding | nn.Conv1d)


def _last_parts(names: Iterable[str]) -> list[str]:
    return sorted({name.rpartition(".")[2] for name in names})


def shortened(chosen: Collection[str], model: nn.Module) -> set[str]:
    """Replace names by their last part, unless a module that was not chosen has it too."""
    ambiguous = _last_parts(dict(model.named_modules()).keys() - set(chosen))
    last_parts = {name: name.rpartition(".")[2] for name in chosen}
    return {name if last in ambiguous else last for name, last in last_parts.items()}
