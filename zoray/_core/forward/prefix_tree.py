"""Runs rows with a shared prefix as a tree, so that a causal language model computes each shared token once.

The completions of a prompt share the prompt, all prompts share the system prompt, and samples often share their first
words. The tree's tokens go through the model as one row, and each attends to its ancestors. Not every model allows
that, so `follows_trees` tries it.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional

from zoray._core.devices import device_failed
from zoray._core.forward import packing
from zoray._core.forward.batch import Batch
from zoray._core.forward.model_loss import ModelLoss
from zoray._core.memory.process_group import peer_failed

_QUERIES = 256
"""Number of new tokens up to which rows attend together. More would waste work on pairs that are masked."""


class _Chunk(NamedTuple):
    """Consecutive new tokens, all nodes that any of them sees, and which sees which: bool (tokens, nodes)."""

    nodes: torch.Tensor | slice
    mask: torch.Tensor


class PrefixTree:
    """A trie of token sequences, so that a shared prefix is computed once.

    Args:
        keeps_keys: Whether to keep a KV cache, so that the tree can grow again after a forward.

    Attributes:
        paths: Nodes of each row. They are numbered in the order in which the model reads them.
    """

    def __init__(self, device: torch.device, keeps_keys: bool = False) -> None:
        self.paths: dict[int, npt.NDArray[np.int64]] = {}
        self._device = device
        self._nodes: dict[tuple[int, int], int] = {}
        self._earlier = 0
        self._chunks: list[_Chunk] = []
        self._caches: list[torch.Tensor] | None = [] if keeps_keys else None
        self._layer = 0
        packing.extend_attention(_attention)

    @property
    def cached_layers(self) -> int:
        """Return the number of layers that keep their keys and values here."""
        return len(self._caches or ()) // 2

    def grow(self, tokens: Mapping[int, Sequence[int]]) -> dict[str, Any]:
        """Append tokens to rows, and return the model's inputs for those that are new nodes."""
        # Rows share only nodes that are new together: the outputs of earlier ones are gone.
        self._earlier = self._size
        self._nodes = {}
        ids: list[int] = []
        positions: list[int] = []
        groups: list[dict[int, int]] = [{}]
        for row, appended in tokens.items():
            new = self._append(row, appended)
            if not new:
                continue
            ids += appended[-new:]
            positions += range(len(self.paths[row]))[-new:]
            if sum(groups[-1].values()) >= _QUERIES:
                groups.append({})
            groups[-1][row] = new
        self._chunks = [self._chunk(group) for group in groups]
        self._layer = 0
        return {
            "input_ids": torch.tensor([ids], device=self._device),
            "position_ids": torch.tensor([positions], device=self._device),
            # transformers takes a mask of four dimensions as it is, and does not make one of all pairs of tokens.
            "attention_mask": torch.ones(1, 1, 1, 1, dtype=torch.bool, device=self._device),
            "prefix_tree": self,
        }

    def next_logits(self, model: Any, tokens: Mapping[int, Sequence[int]]) -> tuple[torch.Tensor, list[int]]:
        """Append tokens to rows. Return the logits after each different row, and which of them each row has."""
        inputs = self.grow(tokens)
        ends, which = np.unique([self.paths[row][-1] - self._earlier for row in tokens], return_inverse=True)
        logits = model(**inputs, use_cache=False, logits_to_keep=torch.from_numpy(ends).to(self._device)).logits
        return logits[0], which.tolist()

    def attend(self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        """Return attention's output (1, tokens, heads, features), for inputs (1, heads, tokens, features)."""
        dtype = torch.float32 if query.device.type == "cpu" else query.dtype  # the CPU's 16-bit kernel is far slower
        key, value = (self._with_earlier(tensor.to(dtype)) for tensor in (key, value))
        heads = query.shape[1]
        outputs = []
        parts = torch.split(query.to(dtype), [len(chunk.mask) for chunk in self._chunks], 2)
        for part, (nodes, mask) in zip(parts, self._chunks, strict=True):
            # Heads that share keys become further queries of one head, so that the keys need not be copied.
            folded = part.reshape(1, key.shape[1], -1, part.shape[3])
            output = functional.scaled_dot_product_attention(
                folded, key[:, :, nodes], value[:, :, nodes], mask.repeat(heads // key.shape[1], 1), scale=scale
            )
            outputs.append(output.reshape(1, heads, len(mask), -1).transpose(1, 2))
        return torch.cat(outputs, 1).to(query.dtype).contiguous()

    def _append(self, row: int, tokens: Sequence[int]) -> int:
        """Lengthen a row's path, and return how many nodes at its end are new."""
        path = self.paths.get(row, np.zeros(0, np.int64))
        node = int(path[-1]) if len(path) else -1
        known = len(self._nodes)
        nodes = []
        for token in tokens:
            node = self._nodes.setdefault((node, token), self._size)
            nodes.append(node)
        self.paths[row] = np.append(path, nodes)
        return len(self._nodes) - known

    @property
    def _size(self) -> int:
        return self._earlier + len(self._nodes)

    def _chunk(self, new_tokens: Mapping[int, int]) -> _Chunk:
        nodes = np.unique(np.concatenate([self.paths[row] for row in new_tokens]))
        takes_all = 2 * len(nodes) > nodes[-1]  # masking a few is cheaper than copying the others
        if takes_all:
            nodes = np.arange(nodes[-1] + 1)
        masks = []
        for row, new in new_tokens.items():
            path = self.paths[row]
            masks.append(np.zeros((new, len(nodes)), bool))
            masks[-1][:, np.searchsorted(nodes, path)] = np.tri(new, len(path), len(path) - new, bool)
        mask = torch.from_numpy(np.concatenate(masks)).to(self._device)
        return _Chunk(slice(len(nodes)) if takes_all else torch.from_numpy(nodes).to(self._device), mask)

    def _with_earlier(self, new: torch.Tensor) -> torch.Tensor:
        """Return a layer's keys or values for all nodes. Layers are told apart by the order of their calls."""
        if self._caches is None:
            return new
        if self._layer == len(self._caches):
            self._caches.append(new[:, :, :0])
        kept = self._caches[self._layer]
        if kept.shape[2] < self._size:
            room = self._size + self._size // 4 - kept.shape[2]
            kept = self._caches[self._layer] = functional.pad(kept, (0, 0, 0, room))
        kept[:, :, self._earlier : self._size] = new
        self._layer += 1
        return kept


class TreeLoss(ModelLoss):
    """A `ModelLoss` whose model reads the rows as a tree. They must be padded on the right."""

    def run(self, batch: Batch, with_labels: bool = False) -> Any:
        """Return the model's output at each token of the padded batch. That of padding means nothing."""
        tokens = batch["input_ids"]
        if with_labels or not packing.can_pack_length(self.model, tokens.shape[1], tokens.numel()):
            return super().run(batch, with_labels)
        # Nothing follows a row's last token, so the model need not read it.
        lengths = (batch["attention_mask"].sum(1) - 1).clamp(min=1).tolist()
        tree = PrefixTree(tokens.device)
        inputs = tree.grow({row: ids[: lengths[row]] for row, ids in enumerate(tokens.tolist())})
        nodes = np.stack([np.pad(path, (0, tokens.shape[1] - len(path))) for path in tree.paths.values()])
        return functional.embedding(torch.from_numpy(nodes).to(tokens.device), self.logits(super().run(inputs))[0])


def follows_trees(model: Any, batch: Batch) -> bool:
    """Return whether a row gets the logits in a growing tree that it gets alone."""
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    if not {"position_ids", "logits_to_keep"} <= inspect.signature(base.forward).parameters.keys():
        return False
    if not packing.has_only_attention(model):
        return False
    text = batch["input_ids"][0].repeat(8)[:8]  # on made-up tokens, a model can magnify rounding errors
    *start, last = text.tolist()
    alone = model(input_ids=text[None], use_cache=False).logits[0, -1]
    tree = PrefixTree(text.device, keeps_keys=True)
    try:
        tree.next_logits(model, {0: start[:3] + [token // 2 for token in start], 1: start})
        logits, which = tree.next_logits(model, {0: start[:1], 1: [last]})
    except Exception as error:  # whatever a model may do with inputs that it does not expect
        if device_failed(error) or peer_failed(error):
            raise
        return False
    layers = getattr(model.config.get_text_config(), "num_hidden_layers", math.inf)
    all_attend = tree.cached_layers >= layers  # in 16 bits, rounding could hide what another kind of layer carries
    return all_attend and packing.differ_by_rounding(logits[which[1]], alone, model.dtype)


def _attention(plain: Callable[..., Any], *args: Any, prefix_tree: PrefixTree | None = None, **kwargs: Any) -> Any:
    if prefix_tree is None:
        return plain(*args, **kwargs)
    _, query, key, value = packing.unmasked_inputs(args, kwargs)
    return prefix_tree.attend(query, key, value, kwargs.get("scaling")), None
