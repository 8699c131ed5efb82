"""Reads the tensors of a saved adapter, and finds the names that they have in a model.

An adapter has the names of the class, and of the version of transformers, that it was trained with.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any

import torch
from safetensors.torch import load_file

from zoray.errors import reason
from zoray.model.weights.adapter_source import refusal, weight_file
from zoray.model.weights.diagnosis import Cause, lfs_pointers
from zoray.schema.replica_keys import AdapterKeys

PREFIX = "base_model.model."
"""What a `PeftModel` puts before the names of its model."""

_AFTER_MODULE = re.compile(r"\.(lora_|base_layer\.|token_adapter\.|original_module\.|modules_to_save\.).*|\.[^.]*$")

_CONTAINERS = ("model", "language_model", "text_model")
"""Modules that one class of a model has around its layers, and another has not."""


def read_tensors(keys: AdapterKeys) -> dict[str, torch.Tensor]:
    """Return an adapter's tensors by their names without `PREFIX`, or raise ModelError."""
    path = weight_file(keys)
    try:
        with torch.device("cpu"):
            stored = torch.load(path, "cpu", weights_only=True) if path.suffix == ".bin" else load_file(path)
        return {name.removeprefix(PREFIX): tensor.detach() for name, tensor in stored.items()}
    except Exception as error:  # both readers have many classes for it
        cause = lfs_pointers([path]) or Cause(f"{path.name} is damaged: {reason(error)}", "Copy it again.")
        raise refusal(keys, *cause) from error


def module_name(tensor_name: str) -> str:
    """Return the module of the base model that a tensor of an adapter belongs to."""
    return _AFTER_MODULE.sub("", tensor_name, count=1)


class ModelNames:
    """Translates an adapter's names for a model without adapters. A name without a translation stays as it is."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._modules = {name for name, _ in model.named_modules(remove_duplicate=False)}
        self._containers = {*_CONTAINERS, model.base_model_prefix}
        self._by_short_path: dict[tuple[str, ...], list[str]] = defaultdict(list)
        for name in self._modules:
            self._by_short_path[self._short_path(name)].append(name)

    def has_module_of(self, tensor_name: str) -> bool:
        return module_name(tensor_name) in self._modules

    def module(self, name: str) -> str:
        """Return the name of a module of another class: `model.norm` may be `model.language_model.norm`."""
        candidates = self._by_short_path[self._short_path(name)]
        return candidates[0] if len(candidates) == 1 else name

    def endings(self, name: str, saved: Collection[str]) -> set[str]:
        """Return what an entry of `modules_to_save` stands for in an adapter with the tensors `saved`.

        It is a module's name or its end. Before 0.22, peft also took the end of a word, as `norm` of `input_layernorm`.
        """
        found = {module for module in self._modules if module.endswith(name)}
        by_part = {module for module in found if f".{module}".endswith(f".{name}")}
        by_word = {module for module in found - by_part if any(each.startswith(f"{module}.") for each in saved)}
        return {name if by_part else self.module(name), *by_word}

    def tensor(self, name: str) -> str:
        """Return the name of a tensor of another class."""
        module = module_name(name)
        return self.module(module) + name.removeprefix(module)

    def converted(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Return all tensors by the model's names. Only the factors of single experts become new, stacked tensors.

        Raises:
            ValueError, RuntimeError: The experts' factors cannot be stacked, or two tensors have the same place.
        """
        placed = [(name, tensor) for name, tensor in tensors.items() if self.has_module_of(self.tensor(name))]
        if others := {PREFIX + name: tensors[name] for name in sorted(tensors.keys() - dict(placed).keys())}:
            from peft import LoraConfig
            from peft.utils.transformers_weight_conversion import convert_peft_adapter_state_dict_for_transformers

            others = convert_peft_adapter_state_dict_for_transformers(self._model, LoraConfig(), others)
            for name, tensor in others.items():
                # peft names the factors of gate and up as if an adapter for down were always around theirs.
                outer = name.replace(".experts.base_layer.lora_", ".experts.lora_")
                placed.append(((name if outer in others else outer).removeprefix(PREFIX), tensor))
        renamed = {self.tensor(name): tensor for name, tensor in placed}
        if len(renamed) < len(placed):
            raise ValueError("it has a layer under two names")
        return renamed

    def _short_path(self, name: str) -> tuple[str, ...]:
        return tuple(part for part in name.split(".") if part not in self._containers)
