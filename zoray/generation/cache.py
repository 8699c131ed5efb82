"""The KV cache: a token's keys and values are written to a *slot* once, and stay there until no row needs them.

A row is the list of its tokens' slots. It gets new ones a page at a time. Rows with a shared prefix have the same slots
for it, and each begins a page of its own behind them. With pages of 4 slots:

    a b c d e f     slots 4 5 6 7 8 9
    a b x y         slots 4 5 12 13

Page 0 takes what rows of padding write. The cache has a fixed size, so its tensors never move, as CUDA graphs need.
Rows get the lowest free pages, and a CPU pays only for the pages that have been used.
"""

from __future__ import annotations

from itertools import chain
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from zoray.generation import PAGE
from zoray.model.forward.attention import has_flash_attention

Slots = npt.NDArray[np.int64]

NO_SLOTS: Slots = np.empty(0, np.int64)


class Cache:
    """The keys and values of one model.

    Attributes:
        pages: The number of pages, with that for padding.
        is_fused: Whether a GPU's fused attention reads them.
        layers: The keys and the values of each layer that has run: (pages, heads, PAGE, features), or with fused
            attention (slots, heads, features).
        is_written: Whether a forward has filled each slot.
    """

    def __init__(self, model: Any, device: torch.device, pages: int) -> None:
        self.pages = pages
        self.device = device
        self.is_fused = device.type == "cuda" and _has_fused_attention(model, device)
        self.layers: list[list[torch.Tensor]] = []
        self.is_written = np.zeros(pages * PAGE, bool)
        self._users = np.zeros(pages, np.int64)
        self._users[0] = 1
        self._cleared = 1

    @property
    def used_pages(self) -> int:
        return int(np.count_nonzero(self._users))

    @property
    def nbytes(self) -> int:
        return sum(tensor.nbytes for layer in self.layers for tensor in layer)

    def extended(self, slots: Slots, length: int) -> Slots:
        """Return a row's slots with enough further pages for this number of tokens."""
        count = missing_pages(slots, length)
        if not count:
            return slots
        pages = np.flatnonzero(self._users == 0)[:count]
        assert len(pages) == count, "the cache is full"
        self._clear(int(pages[-1]) + 1)
        self._users[pages] = 1
        new = (pages[:, None] * PAGE + np.arange(PAGE)).ravel()
        self.is_written[new] = False
        return np.concatenate([slots, new])

    def shared(self, slots: Slots) -> Slots:
        """Note that one more row begins with these slots, and return them."""
        self._users[_pages_of(slots)] += 1
        return slots

    def release(self, slots: Slots) -> None:
        """Note that a row no longer needs its slots."""
        self._users[_pages_of(slots)] -= 1

    def release_all(self) -> None:
        self._users[1:] = 0

    def write(self, layer: int, slots: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> None:
        """Keep the keys and values (1, heads, tokens, features) of a layer. Layers first come in their order."""
        if layer == len(self.layers):
            self.layers.append([self._allocate(key), self._allocate(value)])
        keys, values = self.layers[layer]
        if self.is_fused:
            keys.index_copy_(0, slots, key[0].transpose(0, 1))
            values.index_copy_(0, slots, value[0].transpose(0, 1))
            return
        lines = _lines(slots, keys)
        # A page is read whole, and a weight of 0 would not hide another row's NaN. Its keys still show it.
        for kept, new in ((keys, key), (values, value.nan_to_num())):
            kept.view(-1, new.shape[3]).index_copy_(0, lines, new.reshape(-1, new.shape[3]))

    def read(self, layer: int, slots: torch.Tensor) -> list[torch.Tensor]:
        """Return copies of the keys and the values of some slots, (1, heads, tokens, features)."""
        if self.is_fused:
            return [kept.index_select(0, slots).transpose(0, 1)[None] for kept in self.layers[layer]]
        lines = _lines(slots, self.layers[layer][0])
        selected = (kept.view(-1, kept.shape[3]).index_select(0, lines) for kept in self.layers[layer])
        return [tensor.view(1, -1, len(slots), tensor.shape[1]) for tensor in selected]

    def _allocate(self, like: torch.Tensor) -> torch.Tensor:
        _, heads, _, features = like.shape
        shape = (self.pages * PAGE, heads, features) if self.is_fused else (self.pages, heads, PAGE, features)
        tensor = like.new_empty(shape)
        tensor[: PAGE if self.is_fused else self._cleared].zero_()
        return tensor

    def _clear(self, pages: int) -> None:
        """Fill this many first pages with zeros, unless that has been done. Only `PagedAttention` reads whole pages."""
        if pages > self._cleared and not self.is_fused:
            for tensor in chain.from_iterable(self.layers):
                tensor[self._cleared : pages].zero_()
            self._cleared = pages


def missing_pages(slots: Slots, length: int) -> int:
    """Return the number of pages that a row lacks for this number of tokens."""
    return max(0, -((len(slots) - length) // PAGE))


def pages_for(rows: int, length: int) -> int:
    """Return the size of a cache for rows of up to this length. Behind a shared prefix, each begins a new page."""
    return 1 + rows * (-(-length // PAGE) + 1)


def token_bytes(model: Any, device: torch.device) -> int:
    """Return about how many bytes the keys and values of a token take. A CPU keeps them in float32."""
    settings = model.config.get_text_config()
    key_heads = getattr(settings, "num_key_value_heads", None) or getattr(settings, "num_attention_heads", 1)
    numbers = 2 * getattr(settings, "num_hidden_layers", 0) * key_heads * _features(settings)
    return int(numbers * (4 if device.type == "cpu" else model.dtype.itemsize))


def _pages_of(slots: Slots) -> Slots:
    """Return a row's pages. It uses each from the first slot on."""
    return slots[slots % PAGE == 0] // PAGE


def _lines(slots: torch.Tensor, kept: torch.Tensor) -> torch.Tensor:
    """Return where each head has these slots in a tensor of pages, as lines of features. A forward computes it once."""
    heads = kept.shape[1]
    known = vars(slots).setdefault("lines", {})
    if heads not in known:
        first = slots // PAGE * heads * PAGE + slots % PAGE
        known[heads] = (first + torch.arange(heads, device=slots.device)[:, None] * PAGE).view(-1)
    lines: torch.Tensor = known[heads]
    return lines


def _features(settings: Any) -> int:
    """Return the size of the widest head."""
    named = [size for name, size in vars(settings).items() if name.endswith("head_dim") and isinstance(size, int)]
    return max(named, default=getattr(settings, "hidden_size", 0) // getattr(settings, "num_attention_heads", 1))


def _has_fused_attention(model: Any, device: torch.device) -> bool:
    features = _features(model.config.get_text_config())
    like = torch.empty(1, 1, 8, features, dtype=model.dtype, device=device)
    return features % 8 == 0 and has_flash_attention(like, like, like, None)
