"""Runs rows with a shared prefix as a tree, so that a causal language model computes each shared token once.

The completions of a prompt share the prompt, all prompts share the system prompt, and samples often share their first
words. The tree's tokens go through the model as one row, and each attends to its ancestors. Not every model allows
that, so `self_check.tree` tries it, or for sampled completions `rollouts.row_cache.follows_trees`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch.nn import functional

from zoray.model.forward.attention import Attention, as_one_row, attend, causal_mask, joined
from zoray.model.forward.batch import Batch
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.packing import can_pack_length, reads_plain_text
from zoray.model.forward.shared_prefixes import saved_tokens
from zoray.system.transfers import on_host, upload_all

_SHORT = 32
"""Number of a row's own tokens up to which a call of attention takes longer to start than to run."""

_QUERIES = 256
"""Number of tokens up to which such rows attend together. More would waste work on pairs that are masked."""

Nodes = npt.NDArray[np.int64]


class _Branch(NamedTuple):
    """A row's nodes, and the number of those at its end that no earlier row has."""

    path: Nodes
    own: int


class _Call(NamedTuple):
    """A call of attention: a number of consecutive nodes, all nodes that any of them sees, and which sees which."""

    queries: int
    keys: Nodes
    mask: torch.Tensor | None


class PrefixTree:
    """A trie of token sequences, with nodes numbered as the model reads them. `ends` has each row's last node."""

    def __init__(self, rows: Sequence[Sequence[int]], device: torch.device) -> None:
        self._device = device
        self._nodes: dict[tuple[int, int], int] = {}
        self._branches = [self._add(row) for row in rows]
        self._calls = list(map(self._call, _groups(self._branches)))
        (self._keys,) = self._upload(np.concatenate([call.keys for call in self._calls]))
        self.ends = [int(branch.path[-1]) for branch in self._branches]

    def inputs(self, attention: Attention | None = None) -> dict[str, Any]:
        """Return the model's inputs. Another `attention` must give the outputs of `attend`."""
        positions = [np.arange(len(path) - own, len(path)) for path, own in self._branches]
        tokens, places = self._upload(np.array([token for _, token in self._nodes]), np.concatenate(positions))
        return as_one_row(tokens, places, attention or self.attend)

    def paths(self, width: int) -> torch.Tensor:
        """Return the nodes of each row, padded on the right with node 0, (rows, width)."""
        padded = [np.pad(path, (0, width - len(path))) for path, _ in self._branches]
        return self._upload(np.stack(padded))[0]

    def attend(self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        """Let each node attend to itself and to its ancestors. The tensors may have several copies of the tree."""
        if len(query) > 1:  # the copies count as further heads
            outputs = self.attend(query.flatten(0, 1)[None], key.flatten(0, 1)[None], value.flatten(0, 1)[None], scale)
            return torch.unflatten(outputs[0], 1, (len(query), -1)).transpose(0, 1)

        def by_call(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
            # One selection for all calls, or each would have a gradient of the whole tree's size.
            selected = tensor[0].transpose(0, 1).index_select(0, self._keys).transpose(0, 1)[None]
            return torch.split(selected, [len(call.keys) for call in self._calls], 2)

        queries = torch.split(query, [call.queries for call in self._calls], 2)
        inputs = zip(queries, by_call(key), by_call(value), strict=True)
        return joined([attend(*of_call, scale, call.mask) for of_call, call in zip(inputs, self._calls, strict=True)])

    def _add(self, tokens: Sequence[int]) -> _Branch:
        known = len(self._nodes)
        node = -1
        path = []
        for token in tokens:
            node = self._nodes.setdefault((node, token), len(self._nodes))
            path.append(node)
        return _Branch(np.array(path), len(self._nodes) - known)

    def _call(self, branches: Sequence[_Branch]) -> _Call:
        if len(branches) == 1:
            path, own = branches[0]
            return _Call(own, path, causal_mask(own, len(path), self._device))
        keys = np.unique(np.concatenate([branch.path for branch in branches]))
        masks = []
        for path, own in branches:
            masks.append(np.zeros((own, len(keys)), bool))
            masks[-1][:, np.searchsorted(keys, path)] = np.tri(own, len(path), len(path) - own, bool)
        mask = np.concatenate(masks)
        return _Call(len(mask), keys, *self._upload(mask))

    def _upload(self, *arrays: npt.NDArray[Any]) -> list[torch.Tensor]:
        return upload_all(list(map(torch.from_numpy, arrays)), self._device)


def _groups(branches: Sequence[_Branch]) -> Iterator[list[_Branch]]:
    """Yield each long branch alone, and consecutive short ones together."""
    short: list[_Branch] = []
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


class TreeLoss(ModelLoss):
    """A `ModelLoss` whose model reads the rows as a tree. They must be padded on the right.

    Attributes:
        copies: Number of times that a batch repeats its rows. The model gets a row for each copy of their tree, which
            SPSA runs at a point of its own.
    """

    copies = 1

    def run(self, batch: Batch, with_labels: bool = False) -> Any:
        """Return the model's output at each token of the padded batch. That of padding means nothing."""
        tokens = batch["input_ids"]
        if with_labels or not can_pack_length(self.model, tokens.shape[1], tokens.numel() // self.copies):
            return super().run(batch, with_labels)
        tree = PrefixTree(_read_tokens(batch)[: len(tokens) // self.copies], tokens.device)
        inputs = tree.inputs()
        inputs["input_ids"] = inputs["input_ids"].expand(self.copies, -1)
        outputs = self.logits(super().run(inputs))
        nodes = tree.paths(tokens.shape[1])
        if self.copies > 1:
            nodes = torch.cat([nodes + copy * outputs.shape[1] for copy in range(self.copies)])
        return functional.embedding(nodes, outputs.flatten(0, 1))


def saved_share(losses: object, batch: Batch) -> float:
    """Return the share of a batch's tokens that a tree does not compute again, or 0 if the batch is not run as one."""
    if not (isinstance(losses, ModelLoss) and reads_plain_text(losses, batch)):
        return 0.0
    mask = on_host(batch["attention_mask"])
    if len(mask) == 1 or not can_pack_length(losses.model, mask.shape[1], mask.numel()):
        return 0.0
    rows = _read_tokens(batch)
    saved = saved_tokens(rows)
    is_padded_on_the_right = saved and not (mask[:, 1:] > mask[:, :-1]).any()
    return saved / sum(map(len, rows)) if is_padded_on_the_right else 0.0


def tree_if_it_pays(losses: object, batch: Batch, copies: int = 1) -> TreeLoss | None:
    """Return the loss that runs `copies` of this batch as trees, or None. The model must be able to follow a tree."""
    if not saved_share(losses, batch):
        return None
    assert isinstance(losses, ModelLoss)
    tree = TreeLoss(losses.model, losses.shifted, losses.head)
    tree.checkpointing = losses.checkpointing
    tree.copies = copies
    return tree


def _read_tokens(batch: Batch) -> list[list[int]]:
    """Return each row's tokens without its last one. Nothing follows that, so the model need not read it."""
    lengths = (on_host(batch["attention_mask"]).sum(1) - 1).clamp(min=1).tolist()
    return [ids[:length] for ids, length in zip(on_host(batch["input_ids"]).tolist(), lengths, strict=True)]
