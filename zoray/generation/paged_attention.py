"""The attention of one new token for each of many rows, where there is no fused kernel: on a CPU, a T4, or in float32.

Copying each row's keys together would take twice as long as attending. So each page attends where it is, with the
queries of the rows that read it, and a row's pages are then weighted by their shares of its softmax. The work is in
proportion to the rows' tokens, whatever their lengths.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import numpy as np
import torch
from torch.nn import functional

from zoray.generation import PAGE
from zoray.generation.cache import Slots
from zoray.system.transfers import upload_all

_SEATS = 8
"""Most rows that read a shared page in one product."""


class _Products(NamedTuple):
    """Some pages, each with the same number of *seats* for rows.

    Attributes:
        pages: Their numbers, or None for the cache's first ones, which need no copy.
        size: The number of pages.
        first: The number of seats of earlier products.
    """

    pages: torch.Tensor | None
    size: int
    seats: int
    first: int

    def of(self, kept: torch.Tensor) -> torch.Tensor:
        """Return the keys or values, (pages * heads, PAGE, features). Scores need float32: Qwen2's exceed 1000."""
        return (kept[: self.size] if self.pages is None else kept.index_select(0, self.pages)).flatten(0, 1).float()

    def multiply(self, left: torch.Tensor, right: torch.Tensor, out: torch.Tensor) -> None:
        """Multiply its seats in a tensor (all seats * heads, queries, n) by a matrix for each page and head."""
        heads = len(right) // self.size
        own = slice(self.first * heads, (self.first + self.size * self.seats) * heads)
        factor, product = (tensor[own].view(len(right), -1, tensor.shape[2]) for tensor in (left, out))
        torch.bmm(factor, right, out=product)


class _Routes(NamedTuple):
    """How queries get to the seats and back, in a layer with some numbers of heads.

    Attributes:
        to_seats: For each head of each seat, that of a row.
        is_hidden: Which of its page's slots it does not see, (seats * heads, 1, PAGE).
        to_rows: For each query of each row, its places in its pages, (rows * heads of queries, most pages).
        padding: The term that hides the padding of `to_rows`.
    """

    to_seats: torch.Tensor
    is_hidden: torch.Tensor
    to_rows: torch.Tensor
    padding: torch.Tensor


class PagedAttention:
    """Attends for one forward. A *read* is one row's use of one page.

    Args:
        paths: The slots of each row, with that of its new token.
    """

    def __init__(self, paths: Sequence[Slots], device: torch.device) -> None:
        self.rows = len(paths)
        self._device = device
        slots = np.concatenate(paths)
        starts = np.flatnonzero(slots % PAGE == 0)
        pages = slots[starts] // PAGE
        self._rows = np.cumsum([len(path) for path in paths]).searchsorted(starts, "right")
        self._sizes = np.diff(starts, append=len(slots))
        self._products: list[_Products] = []
        self._places = np.empty((4, len(pages)), np.int64)  # of each read: its products' first, seats; its page, seat
        readers = np.bincount(pages)[pages]
        self._seat_alone(np.flatnonzero(readers == 1), pages)
        self._seat_together(np.flatnonzero(readers > 1), pages, min(_SEATS, int(readers.max())))
        self._routes: dict[tuple[int, int], _Routes] = {}

    def __call__(self, query: torch.Tensor, kept: Sequence[torch.Tensor], scale: float | None) -> torch.Tensor:
        """Return the output (1, rows, heads, features) for queries (1, heads, rows, features) and a layer's cache."""
        keys, values = kept
        _, query_heads, rows, features = query.shape
        # The heads that share keys are the queries of one product.
        heads, group = keys.shape[1], query_heads // keys.shape[1]
        if (heads, group) not in self._routes:
            self._routes[heads, group] = self._find_routes(heads, group)
        to_seats, is_hidden, to_rows, padding = self._routes[heads, group]
        queries = query.transpose(1, 2).reshape(-1, group, features).float() * (scale or features**-0.5)
        queries = queries.index_select(0, to_seats)
        scores = queries.new_empty(len(queries), group, PAGE)
        for part in self._products:
            part.multiply(queries, part.of(keys).mT, scores)
        weights = scores.masked_fill_(is_hidden, -math.inf).softmax(2)
        log_sums = scores.amax(2) - weights.amax(2).log_()  # `logsumexp` is slow on hidden scores
        outputs = queries.new_empty(len(queries), group, values.shape[3])
        for part in self._products:
            part.multiply(weights, part.of(values), outputs)
        shares = log_sums.take(to_rows).add_(padding).softmax(1)
        joined = functional.embedding_bag(to_rows, outputs.flatten(0, 1), mode="sum", per_sample_weights=shares)
        return joined.view(1, rows, query_heads, -1).to(query.dtype)

    def _seat_alone(self, reads: Slots, pages: Slots) -> None:
        """Seat the reads of pages that no other row reads. Unless they are few, the pages between them compute too."""
        if len(reads) and pages[reads].max() < 2 * len(reads):
            self._add(None, 1, reads, pages[reads], 0)
        elif len(reads):
            self._add(pages[reads], 1, reads, np.arange(len(reads)), 0)

    def _seat_together(self, reads: Slots, pages: Slots, seats: int) -> None:
        if len(reads):
            reads = reads[np.argsort(pages[reads], kind="stable")]
            ordered = pages[reads]
            seat = (np.arange(len(reads)) - ordered.searchsorted(ordered)) % seats
            self._add(ordered[seat == 0], seats, reads, np.cumsum(seat == 0) - 1, seat)

    def _add(self, pages: Slots | None, seats: int, reads: Slots, places: Slots, seat: Slots | int) -> None:
        first = sum(part.size * part.seats for part in self._products)
        (uploaded,) = [None] if pages is None else upload_all([torch.from_numpy(pages)], self._device)
        self._products.append(_Products(uploaded, int(places.max()) + 1, seats, first))
        self._places[:, reads] = np.broadcast_arrays(first, seats, places, seat)

    def _find_routes(self, heads: int, group: int) -> _Routes:
        first, seats, page, seat = self._places[:, :, None]
        places = first * heads + (page * heads + np.arange(heads)) * seats + seat  # (reads, heads)
        count = heads * sum(part.size * part.seats for part in self._products)
        to_seats = np.zeros(count, np.int64)
        to_seats[places] = self._rows[:, None] * heads + np.arange(heads)
        sizes = np.ones(count, np.int64)
        sizes[places] = self._sizes[:, None]
        of_rows = np.bincount(self._rows)
        columns = np.arange(of_rows.max())
        is_read = columns < of_rows[:, None]
        reads = (np.cumsum(of_rows) - of_rows)[:, None] + columns * is_read  # (rows, most pages)
        to_rows = places[reads].transpose(0, 2, 1)[:, :, None] * group + np.arange(group)[:, None]
        padding = np.where(is_read, np.float32(0), -np.inf).repeat(heads * group, 0)
        arrays = to_seats, _hidden_slots()[sizes, None], to_rows.reshape(padding.shape), padding
        return _Routes(*upload_all([torch.from_numpy(np.ascontiguousarray(array)) for array in arrays], self._device))


@cache
def _hidden_slots() -> np.ndarray[tuple[int, int], np.dtype[np.bool]]:
    """Return, for each number of slots that a row has in a page, which ones it has not."""
    return ~np.tri(PAGE + 1, PAGE, -1, bool)
