"""The KV cache of sampling: a prompt's keys and values exist once, and each row has its own behind them.

A token attends to its prompt and to its own row, so its time grows with the number of rows and not with their square.
The host never waits for the device here.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch.nn import functional

from zoray.errors import reason
from zoray.model.forward.attention import as_one_row
from zoray.model.forward.batch import Batch
from zoray.model.forward.packed_rows import RowTree
from zoray.model.forward.packing import (
    OTHER_LAYERS,
    OTHER_OUTPUTS,
    differ_by_rounding,
    has_only_attention,
    refuse_packing,
)
from zoray.model.forward.self_check.questions import on_all_shards
from zoray.shards.process_group import peer_failed, processes_of
from zoray.system.devices import device_failed, upload

_FIRST_ROOM = 16
"""Number of a row's own tokens for which there is room at first. It doubles when it is used up."""


class _Layer(NamedTuple):
    """A layer's keys and values.

    Attributes:
        of_prompts: Tensors (prompts * heads, tokens, features).
        of_rows: Tensors (rows, heads, room for tokens, features).
    """

    of_prompts: list[torch.Tensor]
    of_rows: list[torch.Tensor]


class _Routes(NamedTuple):
    """How the queries of rows meet their prompts, in a layer with some number of heads of keys.

    Each head of a prompt has a slot for each of its rows. The slots of rows that have ended compute something unused.

    Attributes:
        to_slots: For each slot, its place among the heads of all rows.
        to_rows: For each head of each row, its slot.
        padding: Term that hides the padding of prompts, (prompts * heads, 1, tokens).
    """

    to_slots: torch.Tensor
    to_rows: torch.Tensor
    padding: torch.Tensor


class RowCache:
    """Lets a model continue prompts, a token at a time. Call `read_prompts` first.

    Args:
        prompts: Tokens of each row's prompt. Equal ones are read and kept once.
        longest: Most tokens that a row will be given.

    Attributes:
        rows: Numbers of the rows that go on, in the order of the logits.
    """

    def __init__(self, model: Any, prompts: Sequence[Sequence[int]], longest: int, device: torch.device) -> None:
        self.rows = list(range(len(prompts)))
        self._model = model
        self._longest = longest
        self._device = device
        groups: dict[tuple[int, ...], list[int]] = {}
        for row, prompt in enumerate(prompts):
            groups.setdefault(tuple(prompt), []).append(row)
        self._prompts = list(groups)
        self._slots = max(map(len, groups.values()))
        self._seats = {
            row: (prompt, slot) for prompt, rows in enumerate(groups.values()) for slot, row in enumerate(rows)
        }
        self._lengths = upload([len(prompt) for prompt in self._prompts], device)
        self._routes: dict[int, _Routes] = {}
        self._layers: list[_Layer] = []
        self._layer = 0
        self._tokens = 0

    @property
    def layers(self) -> int:
        """Return the number of layers that keep their keys and values here."""
        return len(self._layers)

    def read_prompts(self) -> torch.Tensor:
        """Return the logits of each row's first token."""
        tree = RowTree(self._prompts)
        packed = tree.on(self._device)
        paths = tree.paths(max(map(len, self._prompts))).to(self._device, non_blocking=True)

        def attend(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
            of_prompts = [tensor[0][:, paths].transpose(0, 1).contiguous().flatten(0, 1) for tensor in (key, value)]
            of_rows = [tensor.new_empty(len(self.rows), tensor.shape[1], 0, tensor.shape[3]) for tensor in (key, value)]
            self._layers.append(_Layer(of_prompts, of_rows))
            return packed.attend(query, key, value, scale)

        ends = upload(tree.ends, self._device)
        logits: torch.Tensor = self._model(**packed.inputs(attend), use_cache=False, logits_to_keep=ends).logits[0]
        return logits.index_select(0, upload([self._seats[row][0] for row in self.rows], self._device))

    def read(self, tokens: Mapping[int, int]) -> torch.Tensor:
        """Give rows their next token, and return the logits of the one after it. All other rows end."""
        if len(tokens) < len(self.rows):
            self._keep(tokens.keys())
        positions = [self._length(row) for row in self.rows]
        inputs = upload([[tokens[row] for row in self.rows], positions], self._device)
        self._tokens += 1
        self._layer = 0
        logits: torch.Tensor = self._model(**as_one_row(inputs[0], inputs[1], self._attend), use_cache=False).logits
        return logits[0]

    def _length(self, row: int) -> int:
        """Return the number of tokens that the model has read of a row, with its prompt."""
        return len(self._prompts[self._seats[row][0]]) + self._tokens

    def _keep(self, rows: Collection[int]) -> None:
        """Move the last rows into the places of those that have ended, so that the others need not be copied."""
        count = len(rows)
        holes = [place for place, row in enumerate(self.rows[:count]) if row not in rows]
        movers = [place for place, row in enumerate(self.rows) if place >= count and row in rows]
        for hole, mover in zip(holes, movers, strict=True):
            self.rows[hole] = self.rows[mover]
        del self.rows[count:]
        self._routes = {}
        targets, sources = upload([holes, movers], self._device)
        for layer in self._layers:
            for number, tensor in enumerate(layer.of_rows):
                if holes:
                    tensor.index_copy_(0, targets, tensor.index_select(0, sources))
                layer.of_rows[number] = tensor[:count]

    def _attend(self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        """Attend with one token of each row. Layers are told apart by the order of their calls."""
        layer = self._layers[self._layer]
        self._layer += 1
        own_keys = self._append(layer, 0, key)
        own_values = self._append(layer, 1, value)
        keys, values = layer.of_prompts
        to_slots, to_rows, padding = self._routes_of(key)
        _, heads, rows, features = query.shape
        group = heads // key.shape[1]

        def by_prompt(tensor: torch.Tensor) -> torch.Tensor:
            return tensor.index_select(0, to_slots).view(keys.shape[0], -1, tensor.shape[2])

        def by_row(tensor: torch.Tensor) -> torch.Tensor:
            return tensor.view(-1, group, tensor.shape[2]).index_select(0, to_rows)

        # The heads that share keys are the queries of one product.
        queries = query.transpose(1, 2).reshape(-1, group, features)
        # Scores are float32, as in fused kernels: Qwen2's exceed 1000, where bfloat16 has steps of 8. `out_dtype` would
        # save the copies of the keys, but torch does not have it on every device.
        queries = queries.float() * (features**-0.5 if scale is None else scale)
        prompt_scores = by_row(torch.baddbmm(padding, by_prompt(queries), keys.float().mT))
        scores = torch.cat([prompt_scores, self._own_scores(queries, own_keys.float())], 2)
        of_prompt, of_row = scores.softmax(2).to(values.dtype).split_with_sizes([keys.shape[1], self._tokens], 2)
        outputs = torch.baddbmm(by_row(torch.bmm(by_prompt(of_prompt), values)), of_row, own_values)
        return outputs.view(1, rows, heads, -1)

    def _own_scores(self, queries: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
        """Return the scores of each row's own tokens, (rows * heads of keys, queries of each, tokens)."""
        return torch.bmm(queries, keys.mT)

    def _append(self, layer: _Layer, number: int, new: torch.Tensor) -> torch.Tensor:
        """Keep the new keys or values, and return those of all the rows' tokens, (rows * heads, tokens, features)."""
        kept = layer.of_rows[number]
        if kept.shape[2] < self._tokens:
            room = min(self._longest, max(_FIRST_ROOM, 2 * kept.shape[2]))
            kept = layer.of_rows[number] = functional.pad(kept, (0, 0, 0, room - kept.shape[2]))
        kept.narrow(2, self._tokens - 1, 1).copy_(new.transpose(0, 2))
        return kept.narrow(2, 0, self._tokens).flatten(0, 1)

    def _routes_of(self, key: torch.Tensor) -> _Routes:
        heads = key.shape[1]
        if heads not in self._routes:
            seats = (self._seats[row] for row in self.rows)
            to_rows = [(prompt * heads + head) * self._slots + slot for prompt, slot in seats for head in range(heads)]
            to_slots = [0] * (len(self._prompts) * heads * self._slots)
            for place, slot in enumerate(to_rows):
                to_slots[slot] = place
            columns = torch.arange(max(map(len, self._prompts)), device=self._device)
            is_padding = (columns >= self._lengths[:, None, None]).repeat_interleave(heads, 0)
            padding = key.new_zeros(is_padding.shape, dtype=torch.float32).masked_fill_(is_padding, -math.inf)
            self._routes[heads] = _Routes(upload(to_slots, self._device), upload(to_rows, self._device), padding)
        return self._routes[heads]


def follows_trees(model: Any, batch: Batch) -> bool:
    """Return whether a row gets the logits in a tree and its cache that it gets alone. Warn if not."""
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    if not {"position_ids", "logits_to_keep"} <= inspect.signature(base.forward).parameters.keys():
        return refuse_packing(model, "its forward does not take position_ids and logits_to_keep")
    if not has_only_attention(model):
        return refuse_packing(model, OTHER_LAYERS)
    text = batch["input_ids"][0].repeat(8)[:8]  # on made-up tokens, a model can magnify rounding errors
    *start, last = text.tolist()
    alone = model(input_ids=text[None], use_cache=False).logits[0, -1]
    cache = RowCache(model, [start[:3] + [token // 2 for token in start], start], 1, text.device)
    try:
        cache.read_prompts()
        logits = cache.read({0: start[0], 1: last})
    except Exception as error:  # whatever a model may do with inputs that it does not expect
        if device_failed(error) or peer_failed(error):
            raise
        return refuse_packing(model, f"the self-check has failed: {reason(error)}")
    layers = getattr(model.config.get_text_config(), "num_hidden_layers", math.inf)
    processes = processes_of(model)
    if sum(processes.with_others([cache.layers])) < layers:  # rounding could hide what another kind of layer carries
        return refuse_packing(model, "not all of its layers use the `sdpa` attention of transformers")
    is_equal = differ_by_rounding(logits[1], alone, model.dtype)
    return on_all_shards(processes, is_equal) or refuse_packing(model, OTHER_OUTPUTS)
