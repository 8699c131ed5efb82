"""The features of a linear probe: the hidden state that a frozen model passes to its head."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from zoray._core.forward.batch import IGNORED, Batch
from zoray._core.forward.modules import replaced_forwards
from zoray._core.models.heads import output_layer
from zoray.errors import ModelError

_MIN_PREFIX_TOKENS = 8
"""A shorter common prefix is not worth a cache."""


class PrefixCache:
    """The prefix KV cache: the keys and values of the tokens that all prompts start with, computed once."""

    def __init__(self, model: nn.Module, tokens: torch.Tensor) -> None:
        self.tokens = tokens
        with torch.no_grad():
            self._cache = model(input_ids=tokens[None], use_cache=True).past_key_values

    def model_inputs(self, input_ids: torch.Tensor) -> dict[str, Any]:
        """Return arguments with which the model runs only the tokens after the prefix, or all if a row lacks it."""
        length = len(self.tokens)
        if input_ids.shape[1] <= length or not (input_ids[:, :length] == self.tokens).all():
            return {"input_ids": input_ids, "use_cache": False}
        cache = copy.deepcopy(self._cache)
        cache.update = self._prepend
        return {"input_ids": input_ids[:, length:], "past_key_values": cache}

    def _prepend(self, keys: torch.Tensor, values: torch.Tensor, layer_idx: int, *rest: Any) -> Any:
        """Return the prefix's keys and values followed by the new ones. Unlike `Cache.update`, store none.

        With long prompts, the keys and values of all layers could take as much memory as the weights.
        """
        layer = copy.copy(self._cache.layers[layer_idx])
        layer.batch_repeat_interleave(len(keys))
        return layer.update(keys, values, *rest)


def common_prefix(model: nn.Module, batches: Sequence[Batch]) -> torch.Tensor | None:
    """Return the tokens that all prompts start with, or None if they are too few or a `PrefixCache` fails."""
    shortest_prompt = min(int(_first_label_positions(batch).min()) for batch in batches)
    candidate = batches[0]["input_ids"][0, : shortest_prompt - 1]
    matches = [(batch["input_ids"][:, : len(candidate)] == candidate).all(0) for batch in batches]
    is_shared = torch.stack(matches).all(0)
    prefix = candidate[: int(is_shared.cumprod(0).sum())]
    if len(prefix) < _MIN_PREFIX_TOKENS:
        return None
    return prefix if _cache_works(model, prefix, batches[-1]) else None


def _cache_works(model: nn.Module, prefix: torch.Tensor, batch: Batch) -> bool:
    """Return whether the model computes the same features with the prefix cached as without."""
    two_rows = {name: tensor[[0, -1]] for name, tensor in batch.items()}  # also from a batch of one
    expected = head_inputs(model, two_rows, None)
    try:
        cached = head_inputs(model, two_rows, PrefixCache(model, prefix))
    except (AttributeError, TypeError, ValueError, RuntimeError):  # no cache, or one that cannot be repeated
        return False
    tolerance = 0.01 if expected.element_size() == 4 else 0.05
    return bool((cached - expected).norm() < tolerance * expected.norm())


def head_inputs(model: nn.Module, batch: Batch, prefix: PrefixCache | None) -> torch.Tensor:
    """Return the hidden state that predicts each row's first label, or a classifier's pooled state; (rows, width)."""
    if is_classifier(model):
        return _pooled_state(model, batch)
    captured: list[torch.Tensor] = []

    def capture(hidden: torch.Tensor) -> torch.Tensor:
        captured.append(hidden)
        return hidden

    input_ids = batch["input_ids"]
    inputs: dict[str, Any] = prefix.model_inputs(input_ids) if prefix else {"input_ids": input_ids, "use_cache": False}
    with torch.no_grad(), replaced_forwards({head_of(model): capture}):
        model(attention_mask=batch["attention_mask"], **inputs)
    cached_tokens = input_ids.shape[1] - inputs["input_ids"].shape[1]
    positions = _first_label_positions(batch) - cached_tokens - 1
    return captured[0][torch.arange(len(positions), device=positions.device), positions]


def _pooled_state(model: nn.Module, batch: Batch) -> torch.Tensor:
    inputs = {name: tensor for name, tensor in batch.items() if name != "labels"}
    # With the identity as head, `.logits` is the pooled state. A hook would miss that decoders pool after the head.
    with torch.no_grad(), replaced_forwards({head_of(model): nn.Identity()}):
        pooled: torch.Tensor = model(**inputs).logits
    return pooled


def _first_label_positions(batch: Batch) -> torch.Tensor:
    return (batch["labels"] != IGNORED).int().argmax(1)


def is_classifier(model: nn.Module) -> bool:
    """Return whether the model has a classification head, and not a language model's."""
    return type(model).__name__.endswith("ForSequenceClassification")


def head_of(model: Any) -> nn.Linear:
    """Return the layer that computes the logits; in a classifier, the last one with an output per class.

    Raises:
        ModelError: it is not an unquantized `nn.Linear`.
    """
    if is_classifier(model):
        head = output_layer(model, model.config.num_labels)
    else:
        head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    if not isinstance(head, nn.Linear) or not head.weight.is_floating_point():
        what = "A linear probe needs a model with a plain linear head."
        raise ModelError(what, where="trainable", advice="Use trainable: full or lora.")
    return head
