"""The record of rows that a causal language model reads as one long row, and the attention that keeps them apart.

Rows form a tree. The completions of a prompt share the prompt, all prompts share the system prompt, and each shared
token is one *node*, which is computed once and attends to its ancestors. Rows that are only packed are a tree that
shares nothing. With the rows "a b c" and "a b d e":

| tensor | values | meaning |
|---|---|---|
| `tokens` | a b c d e | the nodes, as the model reads them |
| `positions` | 0 1 2 2 3 | their places in their rows |
| `query_ends` | 0 3 5 | the nodes that each row adds |
| `keys` | 0 1 2 0 1 3 4 | all nodes of each row |
| `key_ends` | 0 3 7 | each row's part of `keys` |

Not every model allows that, so the self-check tries it (`packing`, `self_check.tree`).
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional

from zoray.model.forward.attention import Attention, as_one_row, attend, causal_mask, joined
from zoray.model.forward.buckets import longest_bound, padded_keys, padded_size
from zoray.system.transfers import upload_all

_SHORT = 32
"""Number of a row's own tokens up to which a call of attention takes longer to start than to run."""

_QUERIES = 256
"""Number of tokens up to which such rows attend together. More would waste work on pairs that are masked."""

_ALIGNED = 8
"""Multiple of tokens at which an adapter's thin products get a GPU's fast kernels."""

Nodes = npt.NDArray[np.int64]


class Branch(NamedTuple):
    """A row's nodes, and the number of those at its end that no earlier row has."""

    path: Nodes
    own: int


class _Call(NamedTuple):
    """A call of attention: its numbers of consecutive queries and of keys, and which sees which."""

    queries: int
    keys: int
    mask: torch.Tensor | None


class Ends(NamedTuple):
    """Where the rows end, for one call of `varlen_attn`. All sizes are those of a bucket.

    Attributes:
        of_queries, of_keys: Offsets, int32 (copies * rows + 1,). The last row of a copy is its padding.
        most_queries, most_keys: Bounds for a row. The kernel would cut a longer one without a word.
    """

    of_queries: torch.Tensor
    of_keys: torch.Tensor
    most_queries: int
    most_keys: int


class PackedRows(NamedTuple):
    """Rows on a device.

    Attributes:
        keys: The nodes that attention reads, or None if those are the nodes in their order.
        parts: How attention tells the rows apart: by their ends in one fused call, or by a call for each.
        copies: Number of times that the model reads all nodes. SPSA runs each copy at a point of its own.
    """

    tokens: torch.Tensor
    positions: torch.Tensor
    keys: torch.Tensor | None
    parts: Ends | list[_Call]
    copies: int = 1

    @property
    def is_fixed(self) -> bool:
        """Return whether all shapes and numbers are those of a bucket, as a CUDA graph needs."""
        return isinstance(self.parts, Ends)

    def inputs(self, attention: Attention | None = None) -> dict[str, Any]:
        """Return the model's inputs. Another `attention` must give the outputs of `attend`."""
        inputs = as_one_row(self.tokens, self.positions, attention or self.attend)
        return inputs | {"input_ids": inputs["input_ids"].expand(self.copies, -1)}

    def attend(self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        """Let each node attend to itself and to its ancestors. The tensors may have up to `copies` of the tree."""
        if isinstance(self.parts, Ends):
            return self._in_one_call(self.parts, query, key, value, scale)
        if len(query) > 1:  # the copies count as further heads
            outputs = self.attend(query.flatten(0, 1)[None], key.flatten(0, 1)[None], value.flatten(0, 1)[None], scale)
            return torch.unflatten(outputs[0], 1, (len(query), -1)).transpose(0, 1)
        calls = self.parts
        queries = torch.split(query, [call.queries for call in calls], 2)
        sizes = [call.keys for call in calls]
        keys, values = (torch.split(self._selected(tensor).transpose(1, 2), sizes, 2) for tensor in (key, value))
        inputs = zip(queries, keys, values, strict=True)
        return joined([attend(*of_call, scale, call.mask) for of_call, call in zip(inputs, calls, strict=True)])

    def _in_one_call(
        self, ends: Ends, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None
    ) -> torch.Tensor:
        count = (len(ends.of_queries) - 1) // self.copies * len(query) + 1
        queries = query.transpose(1, 2).flatten(0, 1)
        keys, values = (self._selected(tensor).flatten(0, 1) for tensor in (key, value))
        if missing := key.shape[3] - value.shape[3]:  # DeepSeek's values are narrower than the kernel allows
            values = functional.pad(values, (0, missing))
        offsets = ends.of_queries[:count], ends.of_keys[:count]
        outputs = _causal_varlen()(queries, keys, values, *offsets, ends.most_queries, ends.most_keys, scale=scale)
        return torch.unflatten(outputs[..., : value.shape[3]], 0, (len(query), -1))

    def _selected(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the keys or values of all rows, (copies, keys, heads, features).

        It is one selection for all rows, or each would have a gradient of the whole tree's size.
        """
        by_token = tensor.transpose(1, 2)
        return by_token if self.keys is None else by_token.index_select(1, self.keys)


class RowTree:
    """The nodes of some rows of tokens, numbered as the model reads them.

    Args:
        shares: Whether rows that begin alike have the same nodes for their shared prefix.
    """

    def __init__(self, rows: Sequence[Sequence[int]], shares: bool = True) -> None:
        self._tokens: list[int] = []
        self._nodes: dict[tuple[int, int], int] = {}
        self._branches = [self._add_to_trie(row) if shares else self._append(row) for row in rows]
        self._shares = len(self._tokens) < sum(map(len, rows))

    def paths(self, width: int) -> torch.Tensor:
        """Return the nodes of each row on the CPU, padded on the right with node 0, (rows, width)."""
        paths = np.zeros((len(self._branches), width), np.int64)
        for row, (path, _) in zip(paths, self._branches, strict=True):
            row[: len(path)] = path
        return torch.from_numpy(paths)

    def on(self, device: torch.device, copies: int = 1) -> PackedRows:
        """Return the record without any padding. Its attention takes a call for each row, or for a few short ones."""
        keys, calls = separate_calls(self._branches, device, joins=self._shares)
        tokens, positions, all_keys = _upload(device, np.array(self._tokens), self._positions(), keys)
        return PackedRows(tokens, positions, all_keys if self._shares else None, calls, copies)

    def in_bucket(self, device: torch.device, copies: int = 1) -> PackedRows:
        """Return the record for a GPU's fused attention. The padding is one more row, whose outputs nothing reads."""
        nodes = len(self._tokens)
        size = padded_size(nodes + self._shares, _ALIGNED // math.gcd(_ALIGNED, copies))
        branches = [branch for branch in self._branches if branch.own]
        empty = [0] * (padded_size(len(self._branches)) - len(branches))
        queries = [*(branch.own for branch in branches), *empty, size - nodes]
        lengths = [*(len(branch.path) for branch in branches), *empty, size - nodes]
        keys = np.concatenate([*(branch.path for branch in branches), np.arange(nodes, size)])
        if self._shares:
            # The padding reads all spare keys, or their gradients would never be written. They are spread over the
            # nodes, because a GPU adds the gradients of equal indices one after the other.
            spare = padded_keys(len(keys)) - len(keys)
            keys = np.concatenate([keys, np.arange(spare) % size])
            lengths[-1] += spare
        padded = [np.pad(values, (0, size - nodes)) for values in (np.array(self._tokens), self._positions())]
        offsets = [np.cumsum([0, *(counts * copies)], dtype=np.int32) for counts in (queries, lengths)]
        tokens, positions, all_keys, of_queries, of_keys = _upload(device, *padded, keys, *offsets)
        most_queries = min(size, longest_bound(max(queries)))
        ends = Ends(of_queries, of_keys, most_queries, len(keys) if self._shares else most_queries)
        return PackedRows(tokens, positions, all_keys if self._shares else None, ends, copies)

    def _positions(self) -> Nodes:
        return np.concatenate([np.arange(len(path) - own, len(path)) for path, own in self._branches])

    def _append(self, tokens: Sequence[int]) -> Branch:
        self._tokens += tokens
        return Branch(np.arange(len(self._tokens) - len(tokens), len(self._tokens)), len(tokens))

    def _add_to_trie(self, tokens: Sequence[int]) -> Branch:
        known = len(self._nodes)
        node = -1
        path = []
        for token in tokens:
            node = self._nodes.setdefault((node, token), len(self._nodes))
            path.append(node)
        own = len(self._nodes) - known
        self._tokens += tokens[len(tokens) - own :]
        return Branch(np.array(path), own)


def separate_calls(branches: Sequence[Branch], device: torch.device, joins: bool) -> tuple[Nodes, list[_Call]]:
    """Return the keys and the calls of attention for some rows. With `joins`, a few short ones share a call."""
    groups = list(_groups(branches)) if joins else [[branch] for branch in branches]
    keys = [np.unique(np.concatenate([path for path, _ in group])) if group[1:] else group[0].path for group in groups]
    calls = [_call(group, nodes, device) for group, nodes in zip(groups, keys, strict=True)]
    return np.concatenate([np.empty(0, np.int64), *keys]), calls


def _call(branches: Sequence[Branch], keys: Nodes, device: torch.device) -> _Call:
    if len(branches) == 1:
        return _Call(branches[0].own, len(keys), causal_mask(branches[0].own, len(keys), device))
    masks = []
    for path, own in branches:
        masks.append(np.zeros((own, len(keys)), bool))
        masks[-1][:, np.searchsorted(keys, path)] = np.tri(own, len(path), len(path) - own, bool)
    mask = np.concatenate(masks)
    return _Call(len(mask), len(keys), *_upload(device, mask))


def _groups(branches: Sequence[Branch]) -> Iterator[list[Branch]]:
    """Yield each long branch alone, and consecutive short ones together."""
    short: list[Branch] = []
    for branch in branches:
        if short and (branch.own > _SHORT or sum(other.own for other in short) >= _QUERIES):
            yield short
            short = []
        if branch.own > _SHORT:
            yield [branch]
        elif branch.own:
            short.append(branch)
    if short:
        yield short


def _upload(device: torch.device, *arrays: npt.NDArray[Any]) -> list[torch.Tensor]:
    return upload_all(list(map(torch.from_numpy, arrays)), device)


@cache
def _causal_varlen() -> Callable[..., torch.Tensor]:
    """Return torch's attention for rows of varying lengths. A row's last query sees all its keys."""
    from torch.nn.attention import varlen

    kernel: Any = varlen.varlen_attn
    grouped = {"enable_gqa": True} if "enable_gqa" in inspect.signature(kernel).parameters else {}  # torch 2.11: always
    return partial(kernel, window_size=(-1, 0), **grouped)
