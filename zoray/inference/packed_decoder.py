"""Continuous batching: each forward reads the next token of all running rows, and pieces of new prompts, as one row.

A new row copies the keys and values of its longest known prefix from another row, so a shared prefix is read once. A
row attends together with those of like length, so a long one neither slows the short ones nor pads their memory.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, count

import numpy as np
import torch
from torch.nn import functional

from zoray.inference.generation import Generation, advance
from zoray.inference.network import Network
from zoray.model.forward.attention import Attention, as_one_row, attend, causal_mask, joined
from zoray.system.devices import free_bytes, upload

_CPU_ROWS = 64
_GPU_ROWS = 256
"""Rows that run at a time."""

_CPU_PROMPT_TOKENS = 256
_GPU_PROMPT_TOKENS = 4096
"""Tokens of prompts that a forward reads. The rows that generate wait for them."""

_LEAST_ROOM = 64
"""Tokens for which a row that generates has room at first. It doubles when it is used up."""

_WORTH_WAITING = 8
"""Tokens of a shared prefix for which a row waits until another has read them."""

_MEMORY_SHARE = 1 / 6
"""Share of the free memory for the rows' room. A pool has up to twice its rows' size, and is copied as it grows."""


class _Pool:
    """The keys and values of rows with the same room: two tensors (rows, heads, room, features) for each layer."""

    def __init__(self, room: int, patterns: Sequence[torch.Tensor]) -> None:
        self.room = room
        self.rows: list[_Row] = []
        self.tensors = [pattern.new_empty(0, pattern.shape[1], room, pattern.shape[3]) for pattern in patterns]

    def add(self, row: _Row, source: _Row | None) -> None:
        """Give a row a place, with the first `row.read` keys and values of `source`."""
        place = len(self.rows)
        if place == len(self.tensors[0]):
            self._resize(max(1, 2 * place))
        for number, tensor in enumerate(self.tensors):
            tensor[place, :, row.read :] = 0  # a mask hides no NaN
            if source:
                tensor[place, :, : row.read] = source.pool.tensors[number][source.place, :, : row.read]
        self.rows.append(row)
        row.pool = self
        row.place = place

    def remove(self, place: int) -> None:
        """Move the last row into a place, so that the others need not be copied."""
        last = self.rows.pop()
        if place < len(self.rows):
            for tensor in self.tensors:
                tensor[place] = tensor[last.place]
            self.rows[place] = last
            last.place = place
        if len(self.rows) < len(self.tensors[0]) // 4:
            self._resize(2 * len(self.rows))

    def _resize(self, size: int) -> None:
        for number, old in enumerate(self.tensors):
            self.tensors[number] = old.new_empty(size, *old.shape[1:])
            self.tensors[number][: len(self.rows)] = old[: len(self.rows)]


@dataclass(eq=False)
class _Row:
    """A generation in the cache.

    Attributes:
        start: Its tokens when it came in: the prompt, and what it had generated before it lost its place.
        read: The number of tokens whose keys and values it has.
        pool: One of its own until it has read `start`.
    """

    generation: Generation
    start: np.ndarray[tuple[int], np.dtype[np.int64]]
    read: int
    pool: _Pool
    place: int = 0

    @property
    def is_reading(self) -> bool:
        return self.read < len(self.start)


class PackedDecoder:
    """Generates for rows of up to `network.packed_length` tokens. Its methods run within `network.running()`."""

    def __init__(self, network: Network) -> None:
        self._network = network
        on_cpu = network.device.type == "cpu"
        self._most_rows = _CPU_ROWS if on_cpu else _GPU_ROWS
        self._prompt_tokens = _CPU_PROMPT_TOKENS if on_cpu else _GPU_PROMPT_TOKENS
        self._patterns = self._keys_of_a_token()
        room = _MEMORY_SHARE * free_bytes(network.device) / max(1, sum(one.nbytes for one in self._patterns))
        self._most_room = min(network.processes.from_all(room))
        self.waiting = deque[Generation]()
        self._rows: list[_Row] = []
        self._pools: dict[int, _Pool] = {}

    @property
    def generations(self) -> list[Generation]:
        """Return those that run or wait."""
        return [one for one in (*(row.generation for row in self._rows), *self.waiting) if one.ending is None]

    def forget(self) -> None:
        """Drop all keys and values, also those that ended rows have left for later ones. No row may run."""
        self._rows = []
        self._pools = {}

    def step(self) -> list[Generation]:
        """Run one forward. Return the generations that have become too long for this decoder, and have left it."""
        self._admit()
        running = [row.generation for row in self._rows if row.generation.ending is None]
        too_long = [generation for generation in running if generation.length > self._network.packed_length]
        for row in [row for row in self._rows if row.generation.ending or row.generation in too_long]:
            self._remove(row)
        while len(self._rows) > 1 and self._room() > self._most_room:  # the newest row is read again later
            self.waiting.appendleft(self._rows[-1].generation)
            self._remove(self._rows[-1])
        for row in self._rows:
            if not row.is_reading and row.read == row.pool.room:
                self._move(row)
        if self._rows:
            self._forward()
        return too_long

    def _keys_of_a_token(self) -> list[torch.Tensor]:
        """Return the keys and the values of each layer for one token, which tell their shapes."""
        tensors: list[torch.Tensor] = []

        def attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
            tensors.extend((key, value))
            return attend(query, key, value, scale)

        tokens, positions = upload([self._network.sample[:1], [0]], self._network.device)
        self._network.model(**as_one_row(tokens, positions, attention), use_cache=False)
        return tensors

    def _room(self) -> int:
        return sum(_room_for(row.generation.length) for row in self._rows if row.generation.ending is None)

    def _admit(self) -> None:
        """Take in waiting rows while there is room. Rows that have ended still give their prefixes."""
        running = sum(row.generation.ending is None for row in self._rows)
        room = self._room()
        later: list[Generation] = []
        while self.waiting and running + len(later) < self._most_rows:
            generation = self.waiting[0]
            # Half of the memory is left for the rows to grow.
            if generation.ending is None and running and room + _room_for(generation.length) > self._most_room / 2:
                break
            if self.waiting.popleft().ending:
                continue
            if self._try_to_start(generation):
                running += 1
                room += _room_for(generation.length)
            else:
                later.append(generation)
        self.waiting.extendleft(reversed(later))

    def _try_to_start(self, generation: Generation) -> bool:
        """Start a row with the longest prefix that is known. Return False if a much longer one is still being read."""
        tokens = np.array([*generation.prompt, *generation.tokens])
        known = coming = 0
        source = None
        for row in self._rows:
            shared = _common_length(row.start, tokens[:-1])  # the last token is read, for its logits
            if row.generation.ending is None:
                coming = max(coming, shared)
            if min(shared, row.read) > known:
                known = min(shared, row.read)
                source = row
        if coming - known >= max(_WORTH_WAITING, len(tokens) // 8):
            return False
        row = _Row(generation, tokens, known, _Pool(len(tokens), self._patterns))
        row.pool.add(row, source)
        self._rows.append(row)
        return True

    def _move(self, row: _Row) -> None:
        """Move a row that has no room for its next token into the pool of those that have."""
        room = _room_for(row.read + 1)
        if room not in self._pools:
            self._pools[room] = _Pool(room, self._patterns)
        old, place = row.pool, row.place
        self._pools[room].add(row, row)
        old.remove(place)

    def _remove(self, row: _Row) -> None:
        self._rows.remove(row)
        row.pool.remove(row.place)

    def _forward(self) -> None:
        self._pools = {room: pool for room, pool in self._pools.items() if pool.rows}
        generating = [row for pool in self._pools.values() for row in pool.rows]
        tokens = [row.generation.tokens[-1] for row in generating]
        positions = [row.read for row in generating]
        parts = [(len(pool.rows), _attention_of_pool(pool)) for pool in self._pools.values()]
        pieces = self._pieces()
        for row, size in pieces.items():
            tokens += row.start[row.read : row.read + size].tolist()
            positions += range(row.read, row.read + size)
            parts.append((size, _attention_of_piece(row, size)))
        sizes = [size for size, _ in parts]

        def attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
            inputs = zip(parts, *(torch.split(tensor, sizes, 2) for tensor in (query, key, value)), strict=True)
            return joined([of_part(queries, keys, values, scale) for (_, of_part), queries, keys, values in inputs])

        read = dict.fromkeys(generating, 1) | pieces
        ends = zip(read, accumulate(read.values()), strict=True)
        last_tokens = {row: end - 1 for row, end in ends if row.read + read[row] >= len(row.start)}
        device = self._network.device
        inputs = upload([tokens, positions], device)
        kept = upload(list(last_tokens.values()) or [0], device)
        outputs = self._network.model(
            **as_one_row(inputs[0], inputs[1], attention), use_cache=False, logits_to_keep=kept
        )
        for row, size in read.items():
            row.read += size
        if last_tokens:
            advance([row.generation for row in last_tokens], outputs.logits[0], self._network.agreed)

    def _pieces(self) -> dict[_Row, int]:
        """Return how many tokens of each prompt are read now. Short ones come first, so a long one holds up none."""
        pieces = {}
        left = self._prompt_tokens
        for row in sorted((row for row in self._rows if row.is_reading), key=lambda row: len(row.start) - row.read):
            if left:
                pieces[row] = min(left, len(row.start) - row.read)
                left -= pieces[row]
        return pieces


def _attention_of_pool(pool: _Pool) -> Attention:
    """Return the attention of one new token of each row. Layers are told apart by the order of their calls."""
    rows = len(pool.rows)
    device = pool.tensors[0].device
    places, positions = upload([range(rows), [row.read for row in pool.rows]], device)
    width = 1 + max(row.read for row in pool.rows)
    is_hidden = torch.arange(width, device=device) > positions[:, None, None, None]
    mask = pool.tensors[0].new_zeros(is_hidden.shape).masked_fill_(is_hidden, -math.inf)
    numbers = count(0, 2)

    def attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        number = next(numbers)
        keys, values = pool.tensors[number : number + 2]
        keys[places, :, positions] = key[0].transpose(0, 1)
        values[places, :, positions] = value[0].transpose(0, 1)
        # The heads that share keys are the queries of one row.
        queries = query[0].transpose(0, 1).reshape(rows, key.shape[1], -1, query.shape[3])
        keys, values = (tensor[:rows, :, :width] for tensor in (keys, values))
        outputs = functional.scaled_dot_product_attention(queries, keys, values, attn_mask=mask, scale=scale)
        return torch.reshape(outputs, (1, rows, query.shape[1], -1))

    return attention


def _attention_of_piece(row: _Row, size: int) -> Attention:
    """Return the attention of a prompt's next tokens."""
    start = row.read
    mask = causal_mask(size, start + size, row.pool.tensors[0].device)
    numbers = count(0, 2)

    def attention(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None) -> torch.Tensor:
        number = next(numbers)
        keys, values = (tensor[:, :, : start + size] for tensor in row.pool.tensors[number : number + 2])
        keys[:, :, start:] = key
        values[:, :, start:] = value
        return attend(query, keys, values, scale, mask)

    return attention


def _room_for(tokens: int) -> int:
    return max(_LEAST_ROOM, 1 << (tokens - 1).bit_length())


def _common_length(one: np.ndarray, other: np.ndarray) -> int:
    size = min(len(one), len(other))
    differences = np.flatnonzero(one[:size] != other[:size])
    return int(differences[0]) if len(differences) else size
