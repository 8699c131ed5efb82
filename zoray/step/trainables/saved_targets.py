"""Lets the settings of a saved adapter name the layers that it has factors for, as the run's model calls them."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Mapping
from typing import Any

import torch

from zoray.errors import shorten
from zoray.model.weights.adapter_tensors import module_name
from zoray.model.weights.peft import FUSED_EXPERTS
from zoray.shards.blocks import routers
from zoray.step.trainables.targets import adaptable_layers, is_layer, shortened

_Tensors = Mapping[str, torch.Tensor]

OF_ONE_EXPERT = re.compile(r"\.experts\.(\w+\.)?\d+\.")


class UnevenExpertsError(ValueError):
    """The factors of single experts do not make one adapter for all of them."""


def fit_targets(settings: Any, model: Any, stored: _Tensors, converted: _Tensors) -> None:
    """Change a `peft.LoraConfig`, unless it selects the adapter's layers in this model too.

    Args:
        stored, converted: The adapter's tensors as in its file, and from `ModelNames.converted`.

    Raises:
        UnevenExpertsError: The experts have different ranks or alphas.
    """
    from peft.tuners.tuners_utils import check_target_module_exists

    modules = dict(model.named_modules())
    factors = {module_name(name): tensor for name, tensor in converted.items() if ".lora_" in name}
    selected = {name for name in modules if settings.target_modules and check_target_module_exists(settings, name)}
    # peft loads an adapter of zeros for these.
    if unsaved := sorted((selected - factors.keys()) & adaptable_layers(model).keys()):
        text = "the adapter names %s, and has no weights for them: they get no adapter"
        logging.getLogger(__name__).warning(text, shorten(unsaved))
    # In transformers 4, a router was a linear layer.
    of_routers = {name for name in factors if not is_layer(modules[name])} & _router_names(model)
    if stored.keys() == converted.keys() and selected <= factors.keys() and not selected & of_routers:
        return
    stored_names = {id(tensor): module_name(name) for name, tensor in stored.items()}
    of_experts = _forms_of_stacked(settings, stored) if any(id(t) not in stored_names for t in factors.values()) else {}
    forms: dict[str, tuple[int, float]] = {}
    for name, tensor in factors.items():
        if id(tensor) not in stored_names:
            forms |= {f"{name}.{parameter}": form for parameter, form in of_experts.items()}
        elif is_layer(modules[name]):
            forms[name] = _form(settings, stored_names[id(tensor)])
        else:
            forms |= _forms_of_parameters(settings, name, modules[name], stored_names[id(tensor)], name in of_routers)
    settings.target_modules = shortened([name for name in forms if name in modules], model)
    settings.target_parameters = [name for name in forms if name not in modules] or None
    settings.rank_pattern = {name: rank for name, (rank, _) in forms.items() if rank != settings.r}
    settings.alpha_pattern = {name: alpha for name, (_, alpha) in forms.items() if alpha != settings.lora_alpha}
    settings.exclude_modules = settings.layers_to_transform = settings.layers_pattern = None


def _router_names(model: Any) -> set[str]:
    choosing = routers(model)
    return {name for name, module in model.named_modules() if module in choosing}


def _form(settings: Any, stored_name: str) -> tuple[int, float]:
    """Return the rank and the alpha that a layer was trained with."""
    from peft.utils.other import get_pattern_key

    rank = settings.rank_pattern.get(get_pattern_key(settings.rank_pattern, stored_name), settings.r)
    return rank, settings.alpha_pattern.get(get_pattern_key(settings.alpha_pattern, stored_name), settings.lora_alpha)


def _forms_of_parameters(
    settings: Any, name: str, module: torch.nn.Module, stored_name: str, is_router: bool
) -> dict[str, tuple[int, float]]:
    """Return the rank and the alpha of each adapted parameter of a module that is no layer."""
    endings = tuple(f".{target}" for target in settings.target_parameters or ())
    own = [own for own, _ in module.named_parameters(recurse=False) if f".{stored_name}.{own}".endswith(endings)]
    if is_router and not own:
        return {f"{name}.weight": _form(settings, stored_name)}
    return {f"{name}.{parameter}": _form(settings, f"{stored_name}.{parameter}") for parameter in own}


def _forms_of_stacked(settings: Any, stored: _Tensors) -> dict[str, tuple[int, float]]:
    """Return the rank and the alpha of the experts' two parameters, after peft has stacked their factors."""
    layers = {module_name(name) for name in stored if OF_ONE_EXPERT.search(name)}
    by_parameter: dict[str, tuple[int, float]] = {}
    for parameter, spellings in FUSED_EXPERTS.items():
        own = [layer for layer in layers if layer.rpartition(".")[2] in (parameter, *spellings)]
        forms = {_form(settings, layer) for layer in own}
        parts = 2 if parameter == "gate_up_proj" else 1
        if len(forms) > 1:
            raise UnevenExpertsError("its experts have different ranks or alphas")
        for rank, alpha in forms:  # the ranks of gate and up add up, and the scale must stay
            by_parameter[parameter] = (parts * rank, alpha * (math.sqrt(parts) if settings.use_rslora else parts))
    return by_parameter
