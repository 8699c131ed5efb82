"""Continuous batching: each forward reads the next token of all running rows, and pieces of new prompts.

A new row shares the slots of its longest known prefix, so a shared prefix is read once. With a GPU's fused attention,
a token is one replay, with its draw. The host then queues a *stretch* of tokens, and only after it looks for rows that
have ended. Stretches and buckets follow from the rows alone, so a completion does not depend on whether it is replayed.
"""

from __future__ import annotations

import math
from bisect import bisect, insort
from collections import deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zoray.generation.cache import NO_SLOTS, Cache, Slots, missing_pages
from zoray.generation.completion import Generation
from zoray.generation.forward import PADDING, Inputs, Span, lay_out, logits_of
from zoray.generation.sampler import Agreed, Drawn, Draws, agree, draw, hand_over
from zoray.model.forward.buckets import padded_rows
from zoray.model.forward.shared_prefixes import common_length
from zoray.system.graphs import Graphs

STRETCH = 8
"""Most tokens that a GPU generates before the host reads them."""


class Limits(NamedTuple):
    """What runs at a time. In training, that follows from the batch, so that samples do not depend on the machine.

    Attributes:
        pages: The pages of the cache that rows may have. They must be enough for one row of `length`.
        prompt_tokens: Tokens of prompts that a forward reads. The rows that generate wait for them.
        length: Tokens beyond which a row leaves the decoder.
    """

    rows: float = math.inf
    prompt_tokens: float = math.inf
    pages: int = 0
    length: float = math.inf


@dataclass(eq=False)
class _Row:
    """A generation in the cache. Its last token is unread, and in a slot of its own.

    Attributes:
        start: Its tokens when it came in: the prompt, and what it had generated before it lost its place.
        read: The number of its first tokens whose slots are known to be written.
        is_continued: Whether it has ended, and another row has its further slots.
    """

    generation: Generation
    lane: int
    start: list[int]
    slots: Slots
    read: int = 0
    is_continued: bool = False

    @property
    def is_running(self) -> bool:
        return self.generation.ending is None

    @property
    def is_reading(self) -> bool:
        return self.read < len(self.start) - 1


type _Known = tuple[int, list[int], _Row]
"""A row with its lane and its tokens."""


@dataclass
class _Stretch:
    """Tokens that some rows generate one after the other. None stands for a row of padding."""

    rows: list[_Row | None]
    length: int
    drawn: list[Drawn] = field(default_factory=list)


class PackedDecoder:
    """Generates for a model that `self_check.follows_trees`. Call it without gradients.

    Args:
        cache: A cache that no other decoder uses meanwhile.
        graphs: The graphs that belong to the cache.
        agreed: For processes that generate the same rows together.
        lanes: The number of rows that each forward must have, or 0.
        has_turns: Whether rows that have ended stay in the cache until new ones come, which continue them.

    Attributes:
        waiting: Generations that have not begun, each with its lane.
    """

    def __init__(
        self,
        model: Any,
        cache: Cache,
        graphs: Graphs,
        limits: Limits,
        agreed: Agreed | None = None,
        lanes: int = 0,
        has_turns: bool = False,
    ) -> None:
        self._model = model
        self._cache = cache
        self.graphs = graphs
        self._limits = limits
        self._agreed = agreed
        self.lanes = lanes
        self._has_turns = has_turns
        self.waiting = deque[tuple[Generation, int]]()
        self.forget()

    @property
    def generations(self) -> list[Generation]:
        """Return those that run or wait."""
        known = (*(row.generation for row in self._rows), *(generation for generation, _ in self.waiting))
        return [generation for generation in known if generation.ending is None]

    def forget(self) -> None:
        """Drop all rows, also those that have ended and left their prefixes for later ones. None may run."""
        self._rows: list[_Row] = []
        self._stretch: _Stretch | None = None
        self._cache.release_all()

    def step(self) -> list[Generation]:
        """Run one forward if any row runs. Return the generations that have become too long, and have left."""
        too_long = []
        if self._stretch is None:
            too_long = self._schedule()
            running = [row for row in self._rows if row.is_running]
            if any(row.is_reading for row in running):
                self._read_prompts(running)
            elif running:
                self._stretch = self._new_stretch(running)
        if self._stretch is not None:
            self._continue(self._stretch)
        return too_long

    def idle(self) -> None:
        """Take part in a forward of the replica's other processes, which gather weights from this one."""
        inputs = lay_out(self._cache, [PADDING] * max(1, self.lanes), Draws(), bool(self.lanes))
        logits_of(self._model, self._cache, inputs)

    def _schedule(self) -> list[Generation]:
        """Let rows come and go, and give all that run the slots of a stretch."""
        has_new = self._admit()
        too_long = [row for row in self._rows if row.is_running and row.generation.length > self._limits.length]
        for row in too_long + [row for row in self._rows if not row.is_running and (has_new or not self._has_turns)]:
            self._remove(row)
        running = [row for row in self._rows if row.is_running]
        ahead = STRETCH - 1 if self._cache.is_fused else 0
        while self._pages_for(running, ahead) > self._limits.pages:
            newest = running.pop()  # it is read again later
            self.waiting.appendleft((newest.generation, newest.lane))
            self._remove(newest)
        for row in running:
            row.slots = self._cache.extended(row.slots, _length_after(row, ahead))
        left = [row.generation for row in too_long]
        if self.waiting and not running:  # rows that have ended are in the way, or a row's pages had gaps
            self.forget()
            return left + self._schedule()
        return left

    def _pages_for(self, rows: list[_Row], ahead: int) -> int:
        return self._cache.used_pages + sum(missing_pages(row.slots, _length_after(row, ahead)) for row in rows)

    def _admit(self) -> bool:
        """Take in waiting rows while there is room, and return whether there were any."""
        running = sum(row.is_running for row in self._rows)
        if not self.waiting or running >= self._limits.rows:
            return False
        known = sorted(((row.lane, _tokens_of(row.generation), row) for row in self._rows), key=_by_tokens)
        before = len(self._rows)
        growth = sum(missing_pages(row.slots, _length_after(row, math.inf)) for row in self._rows if row.is_running)
        while self.waiting and running < self._limits.rows:
            generation, lane = self.waiting[0]
            if generation.ending is None:
                tokens = _tokens_of(generation)
                shared = self._slots_of_prefix(known, lane, tokens)
                needed = missing_pages(shared, len(tokens))
                growth += missing_pages(shared, len(tokens) + generation.tokens_left - 1) - needed
                # Up to half of the cache is left for the rows to grow.
                room = self._limits.pages - self._cache.used_pages - min(growth, self._limits.pages // 2)
                if self._rows and needed > room:
                    break
                slots = self._cache.extended(self._cache.shared(shared), len(tokens))
                self._rows.append(_Row(generation, lane, tokens, slots))
                insort(known, (lane, tokens, self._rows[-1]), key=_by_tokens)
                running += 1
            self.waiting.popleft()
        return len(self._rows) > before

    def _slots_of_prefix(self, known: list[_Known], lane: int, tokens: list[int]) -> Slots:
        """Return the slots of the longest prefix that a row of the lane has. Among sorted rows, a neighbor has it.

        The next turn of a row that has ended also gets the rest of that row's last page, and so leaves no gap.
        """
        place = bisect(known, (lane, tokens), key=_by_tokens)
        neighbors = [(other, row) for own, other, row in known[max(0, place - 1) : place + 1] if own == lane]
        if not neighbors:
            return NO_SLOTS
        lengths = [common_length(other[:-1], tokens[:-1]) for other, _ in neighbors]
        length = max(lengths)
        other, row = neighbors[lengths.index(length)]
        slots = row.slots
        if row.is_running or length < len(other) - 1 or row.is_continued:
            return slots[:length]
        row.is_continued = True
        self._cache.is_written[slots[length:]] = False
        return slots

    def _remove(self, row: _Row) -> None:
        self._rows.remove(row)
        self._cache.release(row.slots)

    def _read_prompts(self, running: list[_Row]) -> None:
        """Read pieces of prompts beside the others' next tokens. Short ones come first, so a long one holds up none."""
        spans = {row: _next_token(row, 0) for row in running if not row.is_reading}
        left = self._limits.prompt_tokens
        is_written = self._cache.is_written
        for row in sorted((row for row in running if row.is_reading), key=lambda row: len(row.start) - row.read):
            # Another row may have read their shared prefix, or read it in this forward.
            first = row.read + int(is_written[row.slots[row.read : len(row.start) - 1]].sum())
            row.read = int(min(len(row.start), first + left))
            if row.read > first:
                spans[row] = Span(row.start[first : row.read], row.slots[: row.read], row.read == len(row.start))
                is_written[row.slots[first : row.read]] = True
                left -= row.read - first
        rows = self._seated(sorted(spans, key=lambda row: len(spans[row].tokens) > 1))
        ordered = [spans[row] if row else PADDING for row in rows]
        drawing = [row.generation if row else None for row, span in zip(rows, ordered, strict=True) if span.draws]
        inputs = lay_out(self._cache, ordered, Draws.of(drawing), bool(self.lanes))
        drawn = agree(self._token(inputs), self._agreed)
        hand_over(drawing, [drawn] if drawing else [])

    def _new_stretch(self, running: list[_Row]) -> _Stretch:
        """Return a stretch in which no row goes beyond its most tokens, and so none beyond the model's context."""
        rows = self._seated(running)
        if not self._cache.is_fused:
            return _Stretch(rows, 1)
        left = (min(row.generation.tokens_left, self._limits.length + 1 - row.generation.length) for row in running)
        padding = [None] * (0 if self.lanes else padded_rows(len(rows)) - len(rows))
        return _Stretch([*rows, *padding], int(min(STRETCH, *left)))

    def _continue(self, stretch: _Stretch) -> None:
        ahead = len(stretch.drawn)
        generations = [row.generation if row else None for row in stretch.rows]
        spans = [_next_token(row, ahead) if row else PADDING for row in stretch.rows]
        inputs = lay_out(self._cache, spans, Draws.of(generations, ahead), bool(self.lanes))
        if ahead:
            inputs = inputs._replace(tokens=stretch.drawn[-1].tokens)
        drawn = self.graphs.run("token" if self._cache.is_fused else None, self._token, inputs)
        stretch.drawn.append(agree(drawn, self._agreed))
        if len(stretch.drawn) == stretch.length:
            self._stretch = None
            hand_over(generations, stretch.drawn)

    def _token(self, inputs: Inputs) -> Drawn:
        return draw(logits_of(self._model, self._cache, inputs), inputs.draws)

    def _seated(self, rows: list[_Row]) -> list[_Row | None]:
        by_lane = {row.lane: row for row in rows}
        return [by_lane.get(lane) for lane in range(self.lanes)] if self.lanes else list(rows)


def _next_token(row: _Row, ahead: int) -> Span:
    """Return the span of a row's last token, or of the one `ahead` tokens later, which only the device knows yet."""
    generation = row.generation
    return Span((generation.tokens or generation.prompt)[-1:], row.slots[: generation.length + ahead])


def _length_after(row: _Row, ahead: float) -> int:
    """Return the number of a row's slots that this number of further tokens would fill. Its very last is not read."""
    return row.generation.length + int(min(ahead, row.generation.tokens_left - 1))


def _tokens_of(generation: Generation) -> list[int]:
    return [*generation.prompt, *generation.tokens]


def _by_tokens(entry: _Known) -> tuple[int, list[int]]:
    return entry[0], entry[1]
