"""Trained changes to a few rows of frozen embeddings, and of a frozen head.

The changes are the weights of an ordinary embedding and an ordinary linear layer, so passes perturb and tap them as any
other. `peft`'s trainable tokens would copy the whole matrix in each forward, and need all logits at once.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

Logits = Callable[[slice], torch.Tensor]
"""Logits of some tokens for a slice of the vocabulary, shape (tokens, slice)."""


class TokenRows(nn.Module):
    """Adds to the output of a layer that has a row of weights for each token. It is that layer's `token_rows`.

    Args:
        tokens: Rows that change, in ascending order.
        change: Term that is added to them, (tokens, features). Tied layers share it.
        adapter: Any LoRA layer of the model. While `peft` disables it, the change is off too.
    """

    ids: torch.Tensor

    def __init__(self, layer: nn.Module, tokens: Sequence[int], change: nn.Parameter, adapter: Any = None) -> None:
        super().__init__()
        self._adapters = [] if adapter is None else [adapter]  # in a list, it is no submodule
        self.tokens = list(tokens)
        self.register_buffer("ids", torch.tensor(self.tokens, device=change.device))
        count, features = change.shape
        is_embedding = isinstance(layer, nn.Embedding)
        with torch.device("meta"):
            self.change = nn.Embedding(count, features) if is_embedding else nn.Linear(features, count, bias=False)
        self.change.weight = change
        self.hook = layer.register_forward_hook(self._embed if is_embedding else self._score, prepend=True)

    @property
    def _is_off(self) -> bool:
        return any(adapter.disable_adapters for adapter in self._adapters)

    def add_to(self, logits: Logits, changes: torch.Tensor) -> Logits:
        """Return a head's logits by slice of the vocabulary, with the outputs of `change` for the same inputs added."""

        def changed(part: slice) -> torch.Tensor:
            values = logits(part)
            inside = slice(bisect_left(self.tokens, part.start), bisect_left(self.tokens, part.stop))
            if inside.start == inside.stop:
                return values
            return values.index_add(1, self.ids[inside] - part.start, changes[:, inside].to(values.dtype))

        return logits if self._is_off else changed

    def _embed(self, layer: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> Any:
        if self._is_off:
            return output
        tokens = inputs[0].contiguous()
        places = torch.searchsorted(self.ids, tokens).clamp(max=len(self.tokens) - 1)
        changes = self.change(places) * (self.ids[places] == tokens)[..., None]
        return output + changes * getattr(layer, "embed_scale", 1.0)

    def _score(self, layer: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        # `ModelLoss` lets a head return its input, and uses `add_to`.
        if self._is_off or output is inputs[0]:
            return output
        return output.index_add(-1, self.ids, self.change(inputs[0]).to(output.dtype))
