"""Puts a saved LoRA adapter on a model, to train it further. Each of its tensors must find its place."""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any

import torch
from torch import nn

from zoray.errors import ModelError, reason, shorten
from zoray.model.weights.adapter_embeddings import differs
from zoray.model.weights.adapter_source import MERGE, adapter_settings, read_json, refusal
from zoray.model.weights.adapter_tensors import PREFIX, ModelNames, module_name, read_tensors
from zoray.model.weights.first_weights import begin_with
from zoray.model.weights.heads import default_names
from zoray.model.weights.mapped import bytes_of
from zoray.model.weights.peft import literal_names
from zoray.schema.replica_keys import AdapterKeys
from zoray.shards.base import gathered
from zoray.spsa.directions import shape_of
from zoray.step.trainables.new_tokens import add_token_rows
from zoray.step.trainables.saved_targets import OF_ONE_EXPERT, UnevenExpertsError, fit_targets
from zoray.step.trainables.targets import adaptable_layers

_log = logging.getLogger(__name__)

_TOKEN_ROWS = ".token_adapter.trainable_tokens_delta"

_ONLY_IN_MODEL = re.compile(r"(\.modules_to_save)?\.default\b|\.original_module\b")
"""Matches what a parameter's name has in a `PeftModel`, and not in its file."""

_NOT_OF_PEFT = re.compile(r"\.lora_[AB]\.\w+\.weight|_orig_mod\.|_wrapped_module\.")
_OF_LM_HEAD = re.compile(r"(^|\.)(lm_head|embed_out|cls\.predictions)(\.|$)")
_OF_CLASSES = re.compile(r"(score|classifier|.*(classifier|classification_head)\.out_proj)(\.lora_B)?\.weight")

_MERGE_EXPERTS = f"Load it with transformers 4, which has a layer for each expert. {MERGE}"
_OWN_SETTINGS = "Its adapter_config.json does not describe its weights. Use the one that was saved with them."


class SavedAdapter:
    """An adapter in the format of `peft`. All methods raise ModelError if it does not fit the model."""

    def __init__(self, keys: AdapterKeys) -> None:
        self._keys = keys
        self._settings = adapter_settings(keys)

    @cached_property
    def _tensors(self) -> dict[str, torch.Tensor]:
        return read_tensors(self._keys)

    @property
    def whole_weights(self) -> list[str]:
        """Return the names of the tensors that are no LoRA factors: whole modules, and the rows of tokens."""
        return [name for name in self._tensors if ".lora_" not in name]

    @property
    def beyond_factors(self) -> list[str]:
        """Return the tensors and settings by which it is more than LoRA factors of one rank and scale."""
        patterns = [key for key in ("rank_pattern", "alpha_pattern") if getattr(self._settings, key)]
        return [*self.whole_weights, *patterns]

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
        names = ModelNames(model)
        tensors = self._placed_tensors(names, task_type)
        self._check_token_rows(model, names)
        try:
            settings = self._peft_config(task_type, heads, names, tensors)
            fit_targets(settings, model, self._tensors, tensors)
            with literal_names(model):
                wrapped: nn.Module = peft.get_peft_model(model, settings, autocast_adapter_dtype=False)
        except UnevenExpertsError as error:
            raise self._misfit(reason(error), _MERGE_EXPERTS) from error
        except (TypeError, ValueError, RuntimeError, re.error) as error:
            raise self._misfit(f"peft cannot add its layers: {reason(error)}", self._name_its_base) from error
        if getattr(settings, "target_modules_to_tie", None):
            raise self._misfit("its embeddings and LM head share LoRA factors (ensure_weight_tying)", MERGE)
        has_values = not all(parameter.is_meta for parameter in model.parameters())
        if has_values and task_type == "SEQ_CLS":
            own = [name for _, name in sorted(model.config.id2label.items())]
            self.check_classes(own)
            if self._classes != own and self.whole_weights:
                text = "the outputs of the adapter's head are taken as %s; task.labels sets the order"
                _log.warning(text, shorten(own))
        knows_head = has_values or task_type != "SEQ_CLS"  # a dry run does not know the classes
        begin_with(wrapped, self._first_weights(model, tensors, "" if knows_head else f"{model.base_model_prefix}."))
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
        if model.get_output_embeddings() is None:
            saved = {name: rows for name, rows in saved.items() if not _OF_LM_HEAD.search(name)}
        add_token_rows(wrapped, sorted({*others, *(token for name in saved for token in self._tokens_of(name))}))
        layers = {name: layer for name, layer in model.named_modules() if "token_rows" in layer._modules}
        parameters = (layer.token_rows.change.weight for layer in layers.values())
        changes = {parameter: torch.zeros_like(parameter) for parameter in parameters}
        for name, rows in saved.items():
            tokens = self._tokens_of(name)
            layer = layers.get(ModelNames(model).module(name))
            if layer is None or not set(tokens) <= set(layer.token_rows.tokens):
                raise self._misfit(f"{name} has no frozen rows for its tokens {shorten(list(map(str, tokens)))}", MERGE)
            with gathered([layer.weight]):
                base = layer.weight.detach()[tokens]
            places = [layer.token_rows.tokens.index(token) for token in tokens]
            changes[layer.token_rows.change.weight][places] = (rows.to(base.device) - base).to(base.dtype)
        begin_with(wrapped, changes)

    def _tokens_of(self, layer: str) -> list[int]:
        indices = self._settings.trainable_token_indices
        if isinstance(indices, list):
            return indices
        return next((tokens for ending, tokens in indices.items() if layer.endswith(ending)), [])

    def _placed_tensors(self, names: ModelNames, task_type: str | None) -> dict[str, torch.Tensor]:
        """Return the tensors by the model's names. Each belongs to one of its modules."""
        self._check_file()
        tensors = self._tensors
        if task_type == "SEQ_CLS" and (unused := list(filter(_OF_LM_HEAD.search, tensors))):
            _log.warning("a classifier has no LM head, so these of the adapter are left out: %s", shorten(unused))
            tensors = {name: tensor for name, tensor in tensors.items() if name not in unused}
        try:
            tensors = names.converted(tensors)
        except (ValueError, RuntimeError) as error:
            raise self._misfit(f"peft cannot convert its weights: {reason(error)}", _MERGE_EXPERTS) from error
        unplaced = [name for name in tensors if not names.has_module_of(name)]
        if not unplaced:
            return tensors
        advice = self._name_its_base
        if any(map(OF_ONE_EXPERT.search, unplaced)):
            advice = f"If model is its base model, peft cannot convert its experts. {_MERGE_EXPERTS}"
        elif not any(re.search(r"\.\d+\.", name) for name in unplaced):
            advice = "It has the head of another task. To continue only its layers, delete these tensors from its file."
        raise self._misfit(f"the model has no place for its {shorten(unplaced)}", advice)

    def _check_file(self) -> None:
        """Refuse weights that were saved wrongly. peft only warns of them, so a merge would lose the training."""
        if not self._tensors or any(not tensor.numel() for tensor in self._tensors.values()):
            raise self._misfit("it was saved without its values", "With ZeRO-3, gather them before saving it.")
        for name in self._tensors:
            if PREFIX in name or _NOT_OF_PEFT.search(name):
                advice = "Call save_pretrained of the PeftModel, without torch.compile, DDP or FSDP around or in it."
                raise self._misfit(f"peft does not read names such as {name}", advice)

    def _peft_config(
        self, task_type: str | None, heads: Collection[str], names: ModelNames, saved: Collection[str]
    ) -> Any:
        import peft

        keys = self._settings.model_dump()
        weights = [name for name in keys["target_parameters"] or () if name.endswith("_proj.weight")]
        if weights and not isinstance(keys["target_modules"], str):  # undoes `loadable_settings`
            keys["target_modules"] = [*(keys["target_modules"] or ()), *(n.removesuffix(".weight") for n in weights)]
            keys["target_parameters"] = [name for name in keys["target_parameters"] if name not in weights] or None
        whole = sorted(set(heads).union(*(names.endings(name, saved) for name in self._settings.modules_to_save)))
        return peft.LoraConfig(**keys, task_type=task_type, modules_to_save=whole or None)

    def _first_weights(
        self, model: nn.Module, tensors: Mapping[str, torch.Tensor], prefix: str
    ) -> dict[nn.Parameter, torch.Tensor]:
        """Return the tensor of each trained parameter whose name has the prefix. Only a new head may have none."""
        named = [(_ONLY_IN_MODEL.sub("", name), p) for name, p in model.named_parameters(remove_duplicate=False)]
        trained = {name: parameter for name, parameter in named if parameter.requires_grad and name.startswith(prefix)}
        parameters = dict(named) | trained
        for name, tensor in tensors.items():
            if name.startswith(prefix) and not name.endswith(_TOKEN_ROWS):
                plain = _ONLY_IN_MODEL.sub("", name).replace(".token_adapter.base_layer", "")
                self._check_tensor(name, tensor, parameters.get(plain.replace(".modules_to_save", "")))
        weights = {parameter: tensors[name] for name, parameter in trained.items() if name in tensors}
        needed = (".lora_", *(f"{module}." for module in self._settings.modules_to_save))
        lacking = (name for name, parameter in trained.items() if parameter not in weights)
        if missing := [name for name in lacking if any(part in name for part in needed)]:
            raise self._misfit(f"it has no weights for {shorten(missing)}", _OWN_SETTINGS)
        return weights

    def _check_tensor(self, name: str, tensor: torch.Tensor, parameter: nn.Parameter | None) -> None:
        if parameter is None:
            raise self._misfit(f"its settings leave no place for its {name}", _OWN_SETTINGS)
        shape = tuple(shape_of(parameter))
        if tuple(tensor.shape) != shape:
            width = slice(1, None) if re.search(r"\.lora_(embedding_)?A", name) else slice(1)
            has_other_rank = ".lora_" in name and tuple(tensor.shape)[width] == shape[width]
            fault = f"its {name} has the shape {tuple(tensor.shape)}, and the model's has {shape}"
            raise self._misfit(fault, _OWN_SETTINGS if has_other_rank else self._name_its_base)
        if not parameter.requires_grad and differs(parameter, tensor):
            raise self._misfit(f"it replaces the frozen {name}", MERGE)

    def _check_token_rows(self, model: nn.Module, names: ModelNames) -> None:
        for name in (name for name in self._tensors if name.endswith(_TOKEN_ROWS)):
            tokens = self._tokens_of(module_name(name))
            layer: Any = dict(model.named_modules()).get(names.module(module_name(name)))
            if layer is None:
                continue  # a classifier has no LM head
            rows, features = shape_of(layer.weight)
            if self._tensors[name].shape != (len(tokens), features):
                raise self._misfit(f"trainable_token_indices does not describe its {name}", _OWN_SETTINGS)
            if max(tokens) >= rows:
                fault = f"it has trained the token {max(tokens)}, and the base model has {rows} tokens"
                raise self._misfit(fault, "Save the tokenizer with the added tokens into the adapter's folder.")

    def check_classes(self, own: list[str]) -> None:
        """Refuse a trained head whose classes are not the run's, in the same order."""
        trained = self._classes
        if trained != own and all(names != default_names(len(names)) for names in (trained, own)):
            advice = f"If the data have those classes, set task.labels to {trained}. Otherwise: {MERGE}"
            raise self._misfit(f"its head is for the classes {trained}, and the run has {own}", advice)
        for name, tensor in self._tensors.items():
            if _OF_CLASSES.fullmatch(name) and len(tensor) != len(own):
                advice = f"If the data lack some of its classes, name all in task.labels. For a new head: {MERGE}"
                raise self._misfit(f"its head has {len(tensor)} outputs, and the run has {len(own)} classes", advice)

    @property
    def _classes(self) -> list[str]:
        return list(read_json(self._keys, "id2label.json").values())

    @property
    def _name_its_base(self) -> str:
        recorded = self._settings.base_model_name_or_path
        advice = "Name the model that it was trained on: model=BASE from_adapter=ADAPTER."
        return f"{advice} Its adapter_config.json says {recorded}." if recorded else advice

    def _misfit(self, fault: str, advice: str) -> ModelError:
        return refusal(self._keys, fault, advice)
