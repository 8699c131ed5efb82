"""One forward on the cache: it reads the next tokens of some rows, and returns the logits behind them.

The model reads them as one long row, with training's record of rows (`PackedRows`), whose keys are here the cache's
slots. SPSA runs each row of a batch at weights of its own, so there each keeps its *lane*, and is padded on the left.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, takewhile
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch.utils._pytree import tree_flatten, tree_unflatten

from zoray.generation.cache import Cache, Slots
from zoray.generation.paged_attention import PagedAttention
from zoray.generation.sampler import Draws
from zoray.model.forward.attention import Attention, as_one_row, joined
from zoray.model.forward.buckets import padded_keys
from zoray.model.forward.packed_rows import Branch, Ends, PackedRows, separate_calls
from zoray.system.transfers import upload_all

_FEWEST_QUERIES = 2
"""Least bound of a row's queries. With 1, flash attention may split a row's keys, by the number of rows."""

_FEWEST_PAGED = 3
"""Rows at and above which `PagedAttention` is faster than a copy of each row's keys."""

_KEYS_PER_ROW = 256
"""Least keys of a bucket, for each of its rows. Copying them costs less than another capture."""


class Span(NamedTuple):
    """A row's tokens in a forward.

    Attributes:
        path: The slots of all the row's tokens up to the last of these.
        draws: Whether the logits behind them are wanted.
    """

    tokens: Sequence[int]
    path: Slots
    draws: bool = True


PADDING = Span([0], np.zeros(1, np.int64))


class Inputs(NamedTuple):
    """A forward's record on the device. With fused attention and one token for each row, its shapes are a bucket's.

    Attributes:
        positions: Each token's place in its row. It comes first, and so tells `Graphs` one forward from another.
        slots: Where the tokens' keys and values go.
        kept: The tokens whose logits are wanted, or None for the last of each span.
        lanes, width: The number of lanes, or 0; and the most tokens of a span.
        places: With lanes of several tokens, where each token is among theirs.
        paged: The attention of the first rows, if they read one token each.
        keys, parts: What the other rows attend to, and how (`PackedRows`).
    """

    positions: torch.Tensor
    tokens: torch.Tensor
    slots: torch.Tensor
    kept: torch.Tensor | None
    lanes: int
    width: int
    places: torch.Tensor | None
    draws: Draws
    keys: torch.Tensor
    parts: Any
    paged: PagedAttention | None


def lay_out(cache: Cache, spans: Sequence[Span], draws: Draws, has_lanes: bool) -> Inputs:
    """Return the record of a forward. With fused attention, that takes one upload."""
    sizes = np.array([len(span.tokens) for span in spans])
    lengths = np.array([len(span.path) for span in spans])
    ends = np.cumsum(sizes)
    width = int(sizes.max())
    positions = np.arange(ends[-1]) + (lengths - ends).repeat(sizes)
    tokens = np.array([token for span in spans for token in span.tokens])
    slots = np.concatenate([span.path[-len(span.tokens) :] for span in spans])
    cache.is_written[slots] = True
    wanted = [span.draws for span in spans]
    kept = places = paged = None
    if has_lanes and width > 1:
        places = positions + (np.arange(1, len(spans) + 1) * width - lengths).repeat(sizes)
    elif width > 1 or not all(wanted):
        kept = (ends[wanted] if any(wanted) else ends[:1]) - 1
    if cache.is_fused:
        keys = np.concatenate([span.path for span in spans])
        if width == 1:
            keys = np.pad(keys, (0, max(padded_keys(len(keys)), _KEYS_PER_ROW * len(spans)) - len(keys)))
        offsets = (torch.from_numpy(np.cumsum([0, *counts], dtype=np.int32)) for counts in (sizes, lengths))
        parts: Any = Ends(next(offsets), next(offsets), max(width, _FEWEST_QUERIES), len(keys))
    else:
        single = [span.path for span in takewhile(lambda span: len(span.tokens) == 1, spans)]
        paged = PagedAttention(single, cache.device) if len(single) >= _FEWEST_PAGED else None
        others = spans[paged.rows if paged else 0 :]
        branches = [Branch(span.path, len(span.tokens)) for span in others]
        keys, parts = separate_calls(branches, cache.device, joins=False)  # a mask would not hide another row's NaN
    fields: Any = positions, tokens, slots, kept, has_lanes * len(spans), width, places, draws, keys
    if cache.is_fused:
        return Inputs._make(uploaded((*fields, parts, None), cache.device))
    return Inputs._make([*uploaded(fields, cache.device), parts, paged])


def logits_of(model: Any, cache: Cache, inputs: Inputs) -> torch.Tensor:
    """Run a forward, and return the logits that its spans want. Layers are told apart by the order of their calls."""
    layers = count()
    rows = PackedRows(inputs.tokens, inputs.positions, None, inputs.parts)

    def attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        layer = next(layers)
        cache.write(layer, inputs.slots, key, value)
        outputs = []
        if inputs.paged:
            outputs.append(inputs.paged(query[:, :, : inputs.paged.rows], cache.layers[layer], scale))
            query = query[:, :, inputs.paged.rows :]
        if query.shape[2]:
            keys, values = cache.read(layer, inputs.keys)
            outputs.append(rows.attend(query, keys, values, scale))
        return joined(outputs)

    if inputs.lanes:
        return _in_lanes(model, inputs, attention)
    kept = 0 if inputs.kept is None else inputs.kept
    logits: torch.Tensor = model(**rows.inputs(attention), use_cache=False, logits_to_keep=kept).logits[0]
    return logits


def _in_lanes(model: Any, inputs: Inputs, attention: Attention) -> torch.Tensor:
    """Run the model on a row for each span. Only attention sees the tokens as one row."""
    places = inputs.places

    def padded(values: torch.Tensor) -> torch.Tensor:
        if places is None:
            return values[:, None]
        spread = values.new_zeros(inputs.lanes * inputs.width, *values.shape[1:]).index_copy_(0, places, values)
        return torch.unflatten(spread, 0, (inputs.lanes, inputs.width))

    def packed(tensor: torch.Tensor) -> torch.Tensor:
        by_token = tensor.transpose(1, 2).flatten(0, 1)
        return (by_token if places is None else by_token.index_select(0, places)).transpose(0, 1)[None]

    def of_lanes(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        return padded(attention(packed(query), packed(key), packed(value), scale)[0])

    rows = {"input_ids": padded(inputs.tokens), "position_ids": padded(inputs.positions)}
    arguments = as_one_row(inputs.tokens, inputs.positions, of_lanes) | rows
    logits: torch.Tensor = model(**arguments, use_cache=False, logits_to_keep=1).logits[:, 0]
    return logits


def uploaded[T](values: T, device: torch.device) -> T:
    """Return nested values with all their arrays and tensors on a device, from one transfer."""
    leaves, structure = tree_flatten(values)
    leaves = [torch.from_numpy(leaf) if isinstance(leaf, np.ndarray) else leaf for leaf in leaves]
    numbers = [number for number, leaf in enumerate(leaves) if isinstance(leaf, torch.Tensor)]
    if not numbers:
        return values
    for number, tensor in zip(numbers, upload_all([leaves[number] for number in numbers], device), strict=True):
        leaves[number] = tensor
    return cast(T, tree_unflatten(leaves, structure))
