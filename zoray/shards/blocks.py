"""The parts of a model: its blocks, the language model inside a multimodal one, and the routers of experts.

Blocks are the units in which weights are streamed and activations are checkpointed. Nothing here runs the model or
reads a weight, so it also works for sharded weights and on the meta device.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from torch import nn

_OTHER_MODALITY = re.compile("vision|visual|image|audio|multi_modal")
"""Names of the towers that sit inside a language model or an encoder, as in Phi-4-multimodal and T5Gemma 2."""


def listed_modules(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost members of ModuleLists that can be called, in the model's order."""
    for child in module.children():
        if isinstance(module, nn.ModuleList) and type(child).forward is not nn.Module.forward:
            yield child
        else:
            yield from listed_modules(child)


def parameters_by_block(model: nn.Module) -> tuple[dict[nn.Module, list[nn.Parameter]], list[nn.Parameter]]:
    """Return the own parameters of each listed module, and the rest: embeddings, the head, and all that is shared."""
    blocks = list(dict.fromkeys(listed_modules(model)))
    inside = {module for block in blocks for module in block.modules()}
    outside = (module for module in model.modules() if module not in inside)
    rest = {parameter for module in outside for parameter in module.parameters(recurse=False)}
    users = Counter(parameter for block in blocks for parameter in block.parameters())
    rest |= {parameter for parameter, count in users.items() if count > 1}
    own = {block: [parameter for parameter in block.parameters() if parameter not in rest] for block in blocks}
    return own, [parameter for parameter in model.parameters() if parameter in rest]


def transformer_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the modules that `transformers` marks as a model's blocks."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    return [module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)]


def text_modules(model: Any) -> dict[str, nn.Module]:
    """Return the modules by name, without the towers, projectors and cross-attention for images and audio."""
    named: dict[str, nn.Module] = dict(model.named_modules())
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    language_model = _language_model(base)
    unused = [module for name, module in named.items() if _OTHER_MODALITY.search(name)]
    roots = [model]
    if language_model is not None:
        heads = [base.get_output_embeddings(), getattr(base, "score", None)]
        roots = [language_model, *(head for head in heads if head is not None)]
        unused += [module for module in language_model.modules() if "CrossAttention" in type(module).__name__]
    used = _with_submodules(roots) - _with_submodules(unused)
    return {name: module for name, module in named.items() if module in used}


def text_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the blocks of the language model, in order. A list of single layers is no list of blocks."""
    used = set(text_modules(model).values())
    members = (module for module in listed_modules(model) if module in used)
    return [module for module in members if list(module.children()) and not hasattr(module, "in_features")]


def routers(model: nn.Module) -> set[nn.Module]:
    """Return the modules that choose experts, or the tokens of sparse attention, with their submodules."""
    choosers = []
    for parent in model.modules():
        children = dict(parent.named_children())
        for name, child in children.items():
            is_gate = "experts" in children and name.endswith("gate")
            if is_gate or name.endswith(("router", "indexer")) or type(child).__name__.endswith("Router"):
                choosers.append(child)
    return _with_submodules(choosers)


def _language_model(model: Any) -> nn.Module | None:
    """Return the part of a multimodal model that is made from its text configuration; None for other models."""
    settings: Any = getattr(model, "config", None)
    if not hasattr(settings, "get_text_config") or settings.is_encoder_decoder:
        return None
    text_class = type(settings.get_text_config())
    if text_class is type(settings):
        return None
    embeddings = model.get_input_embeddings()
    parts = (module for module in model.modules() if type(vars(module).get("config")) is text_class)
    return next((part for part in parts if embeddings in part.modules()), None)


def _with_submodules(modules: list[nn.Module]) -> set[nn.Module]:
    return {inner for module in modules for inner in module.modules()}
