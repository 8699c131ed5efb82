"""Trains the rows of some tokens, although the embeddings and the head are frozen.

Which tokens depends on the data. So the first replica chooses them, and the run keeps them as its core.safetensors.
An export adds the rows to the weights, or puts them into the adapter.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from safetensors.torch import load, save
from torch import nn

from zoray.data.base import Task
from zoray.errors import ConfigError, shorten
from zoray.model.forward.token_rows import TokenRows
from zoray.schema.replica_keys import TrainableKeys
from zoray.shards.base import gathered
from zoray.spsa.directions import shape_of

_log = logging.getLogger(__name__)

_SAMPLE = 2048
"""Number of ordinary tokens that show what a trained row looks like."""

_NEAR = 0.07
"""Largest distance of two rows that count as the same, relative to a usual row's distance from the mean.

The chat tokens of SmolLM2-135M lie within 0.03 of another row in the base model, and beyond 0.17 in the instruct model.
"""

_STANDARD_ERRORS = 4.0

_RARE = 0.25
"""Largest share of the ordinary rows that may look random, for that look to tell anything."""


def make_token_file(config: TrainableKeys, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
    """Return the file that lists the tokens to train, or empty if there are none.

    Raises:
        ConfigError: `trainable_tokens` has a text that is no token of the model.
    """
    if config.engine_rule.has_server:
        return b""
    model = runnable_model()
    if config.trainable_tokens is not None:
        tokens = _named_tokens(config.trainable_tokens, model, task)
    elif config.hides_data:
        warn_of_untrained(config, model, task, "Name them in trainable_tokens")
        return b""
    elif config.backprop_blocks is not None:
        warn_of_untrained(config, model, task, "Name them in trainable_tokens, or leave backprop_blocks out")
        return b""
    elif tokens := _untrained_tokens(config, model, task):
        text = "the model has not learned the tokens %s, so their rows are trained too (trainable_tokens)"
        _log.warning(text, _shown(tokens, task))
    return save({"tokens": torch.tensor(tokens)}) if tokens else b""


def tokens_in(file: bytes) -> list[int]:
    """Return the tokens that a result of `make_token_file` lists."""
    return load(file)["tokens"].tolist() if file else []


def warn_of_untrained(config: TrainableKeys, model: nn.Module, task: Task[Any], advice: str) -> None:
    """Name the data's untrained tokens in a run that does not train them."""
    if tokens := _untrained_tokens(config, model, task):
        text = "the model has not learned the tokens %s, and their rows are frozen. %s"
        _log.warning(text, _shown(tokens, task), advice)


def _untrained_tokens(config: TrainableKeys, model: Any, task: Task[Any]) -> list[int]:
    """Return the added tokens of the training data that have an untrained row in a frozen matrix."""
    weights = list(dict.fromkeys(layer.weight for layer in frozen_token_layers(model)))
    rows = min((shape_of(weight)[0] for weight in weights), default=0)
    added = sorted(token for token in task.tokenizer.added_tokens_decoder if token < rows)
    used = task.tokens_among(added) if added else []
    if not used:
        return []
    std = getattr(model.config.get_text_config(), "initializer_range", None) or 0.02
    padding = getattr(model.get_input_embeddings(), "padding_idx", None)
    untrained: set[int] = set()
    for weight in weights:
        with gathered([weight]):
            suspects = untrained_rows(weight.detach(), used, added, std)
            # The padding token's row is zero by design.
            untrained |= {token for token in suspects if token != padding or weight[token].any()}
    return sorted(untrained)


def _named_tokens(names: list[str], model: Any, task: Task[Any]) -> list[int]:
    vocabulary = task.tokenizer.get_vocab()
    rows = shape_of(model.get_input_embeddings().weight)[0]
    if unknown := [repr(name) for name in names if vocabulary.get(name, rows) >= rows]:
        advice = "Spell each as tokenizer.json does. Add a new one with add_tokens and resize_token_embeddings first."
        what = f"The model has no token {shorten(unknown)}."
        raise ConfigError(what, where="trainable_tokens", advice=advice).free_of_data()
    return sorted({vocabulary[name] for name in names})


def _shown(tokens: list[int], task: Task[Any]) -> str:
    return shorten([repr(name) for name in task.tokenizer.convert_ids_to_tokens(tokens)])


# Telling untrained rows from trained ones


def untrained_rows(weight: torch.Tensor, tokens: Sequence[int], added: Sequence[int], initial_std: float) -> set[int]:
    """Return those of some added tokens whose row is zero, the mean, that of another token, or still random.

    These are what resizing leaves, and what pretraining leaves of reserved tokens.

    Args:
        weight: A matrix with a row for each token.
        added: All added tokens. The others are taken as trained.
        initial_std: Standard deviation with which transformers initializes the model.
    """
    ordinary = sorted(set(range(len(weight))) - set(added))
    if not ordinary:
        return set()
    rows = weight[list(tokens)].cpu().double()
    sample = weight[ordinary[:: 1 + len(ordinary) // _SAMPLE]].cpu().double()
    mean = sample.mean(0)
    limit = _NEAR * (sample - mean).norm(dim=1).median()
    others = torch.cat([weight[list(added)].cpu().double(), mean[None], torch.zeros_like(mean)[None]])
    # Each row is near itself, which is among the others.
    untrained = torch.cat([(torch.cdist(part, others) <= limit).sum(1) > 1 for part in torch.split(rows, _SAMPLE)])
    if _looks_random(sample, sample, initial_std).double().mean() <= _RARE:
        untrained |= _looks_random(rows, sample, initial_std)
    return {token for token, is_untrained in zip(tokens, untrained.tolist(), strict=True) if is_untrained}


def _looks_random(rows: torch.Tensor, trained: torch.Tensor, std: float) -> torch.Tensor:
    """Return which rows have the size of a normal vector, and nothing of the direction that trained rows share."""
    size_error = (rows.square().mean(1).sqrt() / std - 1) * math.sqrt(2 * rows.shape[1])
    along_mean = rows @ torch.nn.functional.normalize(trained.mean(0), dim=0) / std
    return (size_error.abs() <= _STANDARD_ERRORS) & (along_mean.abs() <= _STANDARD_ERRORS)


# The trained rows in the model, and in its export


def frozen_token_layers(model: Any) -> list[Any]:
    """Return the embeddings, the head and the layers tied to them, unless their matrix is trained or has an adapter."""
    candidates = (model.get_input_embeddings(), model.get_output_embeddings())
    ends = [layer for layer in candidates if hasattr(layer, "weight")]
    frozen = {layer.weight for layer in ends if layer.weight.is_floating_point() and not layer.weight.requires_grad}
    frozen -= {layer.weight for layer in ends if hasattr(layer, "base_layer")}
    layers = (module for module in model.modules() if isinstance(module, nn.Embedding | nn.Linear))
    return [layer for layer in layers if layer._parameters.get("weight") in frozen]


def add_token_rows(model: nn.Module, tokens: Sequence[int]) -> None:
    """Let the rows of these tokens be trained. Their changes start at 0."""
    adapter = next((module for module in model.modules() if hasattr(module, "lora_A")), None)
    changes: dict[nn.Parameter, nn.Parameter] = {}
    for layer in frozen_token_layers(model):
        rows, features = shape_of(layer.weight)
        own = [token for token in tokens if token < rows]  # a head may have fewer tokens than the embeddings
        if own:
            change = changes.setdefault(layer.weight, nn.Parameter(layer.weight.new_zeros(len(own), features)))
            layer.token_rows = TokenRows(layer, own, change, adapter)


def merge_token_rows(model: nn.Module) -> dict[nn.Module, list[int]]:
    """Add the trained rows to their matrices. Return the tokens of each layer that had any."""
    layers: list[Any] = [layer for layer in model.modules() if "token_rows" in layer._modules]
    for weight, rows in {layer.weight: layer.token_rows for layer in layers}.items():
        weight.data[rows.ids] += rows.change.weight.detach()
    tokens = {layer: layer.token_rows.tokens for layer in layers}
    for layer in layers:
        layer.token_rows.hook.remove()
        del layer.token_rows
    return tokens


def export_token_rows(model: Any, settings: Any) -> dict[str, torch.Tensor]:
    """Merge the trained rows of a `PeftModel`, name them in a `peft.LoraConfig`, and return the adapter's tensors."""
    base = model.get_base_model()
    tokens = merge_token_rows(base)
    embeddings = base.get_input_embeddings()
    # The trainable tokens of `peft` drop a head's bias, so an adapter must hold such a model's matrices whole.
    has_bias = any(getattr(layer, "bias", None) is not None for layer in tokens)
    tensors: dict[str, torch.Tensor] = {}
    for name, layer in base.named_modules():
        if layer not in tokens:
            continue
        prefix = f"base_model.model.{name}."
        if has_bias:
            settings.modules_to_save = [*(settings.modules_to_save or ()), name]
            tensors |= {key: tensor.clone() for key, tensor in layer.state_dict(prefix=prefix).items()}
        elif layer is embeddings or layer.weight is not embeddings.weight:  # `peft` ties the others itself
            settings.trainable_token_indices = {**(settings.trainable_token_indices or {}), name: tokens[layer]}
            tensors[f"{prefix}token_adapter.trainable_tokens_delta"] = layer.weight.detach()[tokens[layer]]
    return tensors
