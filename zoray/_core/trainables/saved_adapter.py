"""Puts a saved LoRA adapter on a model, to train it further. Each of its tensors must find its place."""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Collection
from functools import cached_property
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from zoray._core.directions import shape_of
from zoray._core.memory.base import gathered
from zoray._core.models.adapter_source import MERGE, adapter_settings, read_json, refusal, weight_file
from zoray._core.models.diagnosis import Cause, lfs_pointers
from zoray._core.models.first_weights import begin_with
from zoray._core.models.heads import default_names
from zoray._core.models.mapped import bytes_of
from zoray._core.models.peft import literal_names
from zoray._core.schema.replica_keys import AdapterKeys
from zoray._core.trainables.new_tokens import add_token_rows
from zoray._core.trainables.targets import adaptable_layers
from zoray.errors import ModelError, reason, shorten

_log = logging.getLogger(__name__)

_PREFIX = "base_model.model."
_TOKEN_ROWS = ".token_adapter.trainable_tokens_delta"

_ONLY_IN_MODEL = re.compile(r"(\.modules_to_save)?\.default\b|\.original_module\b")
"""Matches what a parameter's name has in a `PeftModel`, and not in its file."""


class SavedAdapter:
    """An adapter in the format of `peft`. All methods raise ModelError if it does not fit the model."""

    def __init__(self, keys: AdapterKeys) -> None:
        self._keys = keys
        self._settings = adapter_settings(keys)

    @cached_property
    def _tensors(self) -> dict[str, torch.Tensor]:
        path = weight_file(self._keys)
        try:
            with torch.device("cpu"):
                stored = torch.load(path, "cpu", weights_only=True) if path.suffix == ".bin" else load_file(path)
            return {name.removeprefix(_PREFIX): tensor.detach() for name, tensor in stored.items()}
        except Exception as error:  # both readers have many classes for it
            cause = lfs_pointers([path]) or Cause(f"{path.name} is damaged: {reason(error)}", "Copy it again.")
            raise refusal(self._keys, *cause) from error

    @property
    def whole_weights(self) -> list[str]:
        """Return the names of the tensors that are no LoRA factors: whole modules, and the rows of tokens."""
        return [name for name in self._tensors if ".lora_" not in name]

    @property
    def beyond_factors(self) -> list[str]:
        """Return the tensors and settings by which it is more than LoRA factors of one rank and scale."""
        return self.whole_weights + [key for key in ("rank_pattern", "alpha_pattern") if getattr(self._settings, key)]

    @property
    def digest(self) -> str:
        """Return 32 hexadecimal digits of its tensors and scales. The tensors' names tell which layers it has."""
        settings = self._settings
        alphas = [(pattern, float(alpha)) for pattern, alpha in settings.alpha_pattern.items()]  # the first match wins
        effective = [float(settings.lora_alpha), alphas, settings.use_rslora, settings.trainable_token_indices]
        digest = hashlib.sha256(json.dumps(effective, sort_keys=True).encode())
        for name, tensor in sorted(self._tensors.items()):
            digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}".encode())
            digest.update(bytes_of(tensor))
        return digest.hexdigest()[:32]

    def wrap(self, model: Any, task_type: str | None, heads: Collection[str]) -> nn.Module:
        """Return a `PeftModel` with the adapter's weights. The modules `heads` are trained whole."""
        import peft

        adaptable = set(adaptable_layers(model).values())
        try:
            settings = self._peft_config(task_type, heads)
            with literal_names(model):
                wrapped: nn.Module = peft.get_peft_model(model, settings, autocast_adapter_dtype=False)
        except (TypeError, ValueError, RuntimeError, re.error) as error:
            raise self._misfit(reason(error)) from error
        has_values = not all(parameter.is_meta for parameter in model.parameters())
        if has_values and task_type == "SEQ_CLS":
            self._check_classes(model.config.id2label)
        if has_values or task_type != "SEQ_CLS":  # a dry run does not know the classes
            begin_with(wrapped, self._first_weights(model))
        # A vision tower gets no gradient, and a perturbed router would choose other experts.
        layers = {name: layer for name, layer in model.named_modules() if hasattr(layer, "lora_A")}
        of_modules = (name for name, layer in layers.items() if not hasattr(layer, "parameter_name"))
        if kept := [name for name in of_modules if layers[name].base_layer not in adaptable]:
            _log.warning("the adapter stays as it is in %s: such layers are not trained", shorten(kept))
            for name in kept:
                layers[name].requires_grad_(False)
        return wrapped

    def add_tokens(self, wrapped: Any, others: Collection[int]) -> None:
        """Train the rows of the adapter's tokens from its values on, and those of other tokens from the base's."""
        model = wrapped.get_base_model()
        saved = {name.removesuffix(_TOKEN_ROWS): rows for name, rows in self._tensors.items() if _TOKEN_ROWS in name}
        add_token_rows(wrapped, sorted({*others, *(token for name in saved for token in self._tokens_of(name))}))
        layers = {name: layer for name, layer in model.named_modules() if "token_rows" in layer._modules}
        parameters = (layer.token_rows.change.weight for layer in layers.values())
        changes = {parameter: torch.zeros_like(parameter) for parameter in parameters}
        for name, rows in saved.items():
            tokens = self._tokens_of(name)
            layer = layers.get(name)
            if layer is None or not set(tokens) <= set(layer.token_rows.tokens):
                raise self._misfit(f"{name} has no frozen rows for the added tokens {shorten(list(map(str, tokens)))}")
            with gathered([layer.weight]):
                base = layer.weight.detach()[tokens]
            if rows.shape != base.shape:
                raise self._misfit(f"trainable_token_indices does not describe its rows of {name}")
            places = [layer.token_rows.tokens.index(token) for token in tokens]
            changes[layer.token_rows.change.weight][places] = (rows.to(base.device) - base).to(base.dtype)
        begin_with(wrapped, changes)

    def _tokens_of(self, layer: str) -> list[int]:
        indices = self._settings.trainable_token_indices
        if isinstance(indices, list):
            return indices
        return next((tokens for ending, tokens in indices.items() if layer.endswith(ending)), [])

    def _peft_config(self, task_type: str | None, heads: Collection[str]) -> Any:
        import peft

        keys = self._settings.model_dump()
        weights = [name for name in keys["target_parameters"] or () if name.endswith("_proj.weight")]
        if weights and not isinstance(keys["target_modules"], str):  # undoes `loadable_settings`
            keys["target_modules"] = [*(keys["target_modules"] or ()), *(n.removesuffix(".weight") for n in weights)]
            keys["target_parameters"] = [name for name in keys["target_parameters"] if name not in weights] or None
        whole = sorted({*self._settings.modules_to_save, *heads})
        return peft.LoraConfig(**keys, task_type=task_type, modules_to_save=whole or None)

    def _first_weights(self, model: nn.Module) -> dict[nn.Parameter, torch.Tensor]:
        """Return the tensor of each trained parameter. Only a head that the adapter does not name may have none."""
        named = [(_ONLY_IN_MODEL.sub("", name), p) for name, p in model.named_parameters(remove_duplicate=False)]
        trained = {name: parameter for name, parameter in named if parameter.requires_grad}
        parameters = dict(named) | trained
        for name, tensor in self._tensors.items():
            if name.endswith(_TOKEN_ROWS):
                continue
            plain = _ONLY_IN_MODEL.sub("", name).replace(".token_adapter.base_layer", "")
            parameter = parameters.get(plain.replace(".modules_to_save", ""))
            if parameter is None:
                raise self._misfit(f"the model has no place for its {name}")
            if tuple(tensor.shape) != (shape := tuple(shape_of(parameter))):
                raise self._misfit(f"its {name} has the shape {tuple(tensor.shape)}, and the model's has {shape}")
            if not parameter.requires_grad and not parameter.is_meta:  # `peft` often saves the base's embeddings too
                with gathered([parameter]):
                    is_same = torch.equal(parameter.detach().cpu().to(tensor), tensor.to(parameter.dtype).to(tensor))
                if not is_same:
                    raise self._misfit(f"it replaces the frozen {name}, as adapters with added tokens may")
        needed = (".lora_", *(f"{module}." for module in self._settings.modules_to_save))
        if missing := [name for name in trained if name not in self._tensors and any(part in name for part in needed)]:
            raise self._misfit(f"it has no weights for {shorten(missing)}")
        return {parameter: self._tensors[name] for name, parameter in trained.items() if name in self._tensors}

    def _check_classes(self, id2label: dict[int, str]) -> None:
        """Refuse a trained head whose classes are not the run's, in the same order."""
        own = [id2label[number] for number in sorted(id2label)]
        trained = list(read_json(self._keys, "id2label.json").values())
        if trained != own and all(names != default_names(len(names)) for names in (trained, own)):
            advice = f"If the data have those classes, set task.labels to {trained}. Otherwise: {MERGE}"
            raise refusal(self._keys, f"its head is for the classes {trained}, and the run has {own}", advice)
        if trained != own and self.whole_weights:
            _log.warning("the outputs of the adapter's head are taken as %s; task.labels sets the order", shorten(own))

    def _misfit(self, fault: str) -> ModelError:
        # `peft` only warns of weights that it does not find, so a merge of these would lose the training.
        if not self._tensors or any(not tensor.numel() for tensor in self._tensors.values()):
            return refusal(self._keys, fault, "It was saved without its values. With ZeRO-3, gather them first.")
        if any(_PREFIX in name or re.search(r"\.lora_[AB]\.\w+\.weight", name) for name in self._tensors):
            advice = "Its names are not peft's. Call save_pretrained of the PeftModel, without torch.compile or DDP."
            return refusal(self._keys, fault, advice)
        advice = (
            "It needs the base model and the kind of head that it was trained with. If it has added tokens, save the "
            f"base model with resized embeddings, and name both: model=BASE from_adapter=ADAPTER. Otherwise: {MERGE}"
        )
        return refusal(self._keys, fault, advice)
