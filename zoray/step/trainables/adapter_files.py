"""Writes adapters in the format of `peft`, for exports and for vLLM."""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from zoray.model.weights.adapter_embeddings import frozen_embeddings, has_own_embeddings
from zoray.model.weights.peft import loadable_settings
from zoray.step.trainables.new_tokens import export_token_rows, merge_token_rows
from zoray.step.trainables.subspace_layers import as_lora


def save_adapter(model: Any, folder: Path, revision: str | None = None) -> Path:
    """Write a model's LoRA or subspace adapters, and return the folder. `revision` is the base model's."""
    from peft import get_peft_model_state_dict

    if hasattr(model, "peft_config"):
        settings = model.peft_config["default"]
        weights = get_peft_model_state_dict(model, save_embedding_layers=False)  # or peft asks the hub each time
    else:
        settings, weights = as_lora(model)
    settings.revision = revision
    write_adapter(settings, weights, folder)
    return folder


def write_adapter(settings: Any, weights: Mapping[str, torch.Tensor], folder: Path) -> None:
    """Write a `peft.LoraConfig` and an adapter's state dict into a folder."""
    folder.mkdir(exist_ok=True)
    save_file({name: tensor.contiguous() for name, tensor in weights.items()}, folder / "adapter_model.safetensors")
    _save_settings(settings, folder)


def _save_settings(settings: Any, folder: Path) -> None:
    """Write adapter_config.json. peft would write sets in their own order, which differs in each process."""
    ordered = copy.copy(settings)
    vars(ordered).update({name: sorted(value) for name, value in vars(settings).items() if isinstance(value, set)})
    for name in ("target_parameters", "modules_to_save"):
        if names := getattr(settings, name, None):
            setattr(ordered, name, sorted(names))
    ordered.save_pretrained(folder)


def save_peft_model(model: Any, folder: Path, revision: str | None, is_classifier: bool) -> Mapping[str, torch.Tensor]:
    """Let a `PeftModel` write its adapter, with a model card. Return the adapter's weights."""
    import peft

    settings = loadable_settings(model, model.peft_config["default"])
    settings.revision = revision
    settings.inference_mode = True
    base = model.get_base_model()
    if has_own_embeddings(base):
        merge_token_rows(base)
        token_rows = frozen_embeddings(base)
    else:
        token_rows = export_token_rows(model, settings)
    model.save_pretrained(folder, save_embedding_layers=False)  # peft would add the base model's head
    _save_settings(settings, folder)
    if is_classifier:  # the files of an adapter have no place for the classes
        (folder / "id2label.json").write_text(json.dumps(model.config.id2label, indent=2) + "\n")
    saved: Mapping[str, torch.Tensor] = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    if token_rows:
        saved = {**saved, **token_rows}
        save_file(saved, folder / "adapter_model.safetensors", {"format": "pt"})
    return saved
