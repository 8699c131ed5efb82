"""Tokenized examples, and the order in which runs read them.

Every epoch has a permutation of its own, so every example is seen once per epoch, whichever machine runs a batch.
Ledgers depend on that order, so it must never change.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch

from zoray.data.parts.cache import TRANSFERS, Cache
from zoray.data.parts.index import INTEGER, Index, Integers, checked_part, read_file, write_file
from zoray.data.shuffle import ROUNDS, shuffled
from zoray.data.tokens import Example
from zoray.errors import DataError, ResourceError, reason
from zoray.system.deleting import Proof, remove_file
from zoray.system.files import FOLDER_MODE, File, cache_root

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


_CACHE_VERSION = 13
"""Version of the examples that are stored with runs. Increase it whenever the same data give other examples."""

_KEPT_PARTS = 8
"""Number of parts that stay in memory. Of the others, only the wanted examples are read."""

_KEY = 0x5A6F_7261_7902
"""Second half of the shuffle's Philox key, which separates its bits from those of the directions."""

_LARGEST_TABLE = 1 << 20
"""Most examples that are shuffled by sorting."""

_Ids = npt.NDArray[np.int64]


class Examples:
    """Read access to examples, each of which has a list of integers in each column.

    A part is fetched from the run and checked when it is first needed.

    Attributes:
        digest: SHA-256 (hex) of all examples.
        column_names: The names of their columns.
        warnings: What was noticed while they were made.
        variables: Usual variables of the chat template, or None if no example is a chat.
        tokens: The different values in the column `tokens`.
        cut: Number of examples that have lost a part of their text.
    """

    def __init__(self, index: Index, cache: Cache) -> None:
        self._index = index
        self._cache = cache
        self.digest = index.digest
        self.column_names = index.columns
        self.warnings = index.warnings
        self.variables: dict[str, Any] | None = index.variables
        self.tokens = index.tokens
        self.cut = index.cut
        self._token_range = range(min(index.tokens, default=0), max(index.tokens, default=0) + 1)
        self._columns = {name: number for number, name in enumerate(index.columns)}
        self._counts = {name: sum(part.values[n] for part in index.parts) for name, n in self._columns.items()}
        self._firsts = np.cumsum([0, *(part.examples for part in index.parts)])
        self._checked: set[int] = set()
        self._kept: dict[int, Integers] = {}

    def __len__(self) -> int:
        return int(self._firsts[-1])

    def count(self, name: str) -> int:
        """Return how many integers all examples have in a column."""
        return self._counts[name]

    def sizes(self, name: str, examples: _Ids) -> _Ids:
        """Return how many integers some examples have in a column."""
        ids = np.asarray(examples, np.int64)
        sizes = np.zeros(ids.size, np.int64)
        for _, places, starts, ends in self._locate(name, ids.ravel()):
            sizes[places] = ends - starts
        return sizes.reshape(ids.shape)

    def column(self, name: str) -> torch.Tensor:
        """Return the integers of all examples in a column, one after the other, int32. That reads all parts."""
        column = self._columns[name]
        parts = self._index.parts
        self._check(range(len(parts)))
        values = [self._read(number, part.values_at(column), part.values[column]) for number, part in enumerate(parts)]
        return torch.from_numpy(np.concatenate(values))

    def each(self, name: str) -> Iterator[Integers]:
        """Yield the integers of every example in a column. One part is in memory at a time."""
        column = self._columns[name]
        for number, part in enumerate(self._index.parts):
            self._check([number])
            offsets = self._read(number, part.offsets_at(column), part.examples + 1)
            values = self._read(number, part.values_at(column), part.values[column])
            yield from (values[start:end] for start, end in pairwise(offsets.tolist()))

    def lists(self, name: str, examples: Iterable[int]) -> list[torch.Tensor]:
        """Return the integers of some examples in a column, int32."""
        rows = {}
        for number, places, starts, ends in self._locate(name, np.fromiter(map(int, examples), np.int64)):
            for place, start, end in zip(places.tolist(), starts.tolist(), ends.tolist(), strict=True):
                rows[place] = torch.from_numpy(self._read(number, start, end - start))
        return [rows[place] for place in range(len(rows))]

    def integers(self, name: str, examples: Iterable[int]) -> torch.Tensor:
        """Return the integers of some examples in a column, one after the other, int64."""
        return torch.cat(self.lists(name, examples)).long()

    def _locate(self, name: str, ids: _Ids) -> Iterator[tuple[int, _Ids, Integers, Integers]]:
        """Yield each part that has some of the examples, their places in `ids`, and where their values are in it."""
        column = self._columns[name]
        if not len(ids):
            return
        if ids.min() < 0 or ids.max() >= len(self):
            raise IndexError(f"examples {ids.min()} to {ids.max()} of {len(self)}")
        numbers = self._firsts.searchsorted(ids, side="right") - 1
        order = numbers.argsort(kind="stable")
        is_one_part = numbers[order[0]] == numbers[order[-1]]  # the split would take half of the time
        groups = [order] if is_one_part else np.split(order, np.flatnonzero(np.diff(numbers[order])) + 1)
        self._check(int(numbers[places[0]]) for places in groups)
        for places in groups:
            number = int(numbers[places[0]])
            part = self._index.parts[number]
            within = ids[places] - self._firsts[number]
            first = int(within.min())
            offsets = self._read(number, part.offsets_at(column) + first, int(within.max()) - first + 2)
            offsets += part.values_at(column)
            yield number, places, offsets[within - first], offsets[within - first + 1]

    def _read(self, number: int, start: int, count: int) -> Integers:
        """Return a copy of some integers of a part that is checked."""
        if number in self._kept:
            return self._kept[number][start : start + count].copy()
        path = self._cache.folder / self._index.parts[number].name
        try:
            integers = np.fromfile(path, INTEGER, count, offset=INTEGER.itemsize * start)
        except FileNotFoundError:
            integers = None
        if integers is not None and len(integers) == count:
            return integers
        return self._fetch(number)[start : start + count].copy()  # the cache was emptied

    def _check(self, numbers: Iterable[int]) -> None:
        def check(number: int) -> None:
            integers = self._fetch(number)
            if len(self._kept) < _KEPT_PARTS:
                self._kept[number] = integers
            self._checked.add(number)

        new = [number for number in numbers if number not in self._checked]
        if len(new) > 1 and self._cache.run:
            with ThreadPoolExecutor(TRANSFERS) as threads:
                list(threads.map(check, new))
        else:
            list(map(check, new))

    def _fetch(self, number: int) -> Integers:
        """Return a part from the cache, or else from the run.

        Raises:
            DataError: It is damaged or gone. It is deleted, so that the next start makes it again.
            ResourceError: The run's store does not give it out.
        """
        part = self._index.parts[number]
        cache = self._cache
        path = cache.folder / part.name
        where = str(path)
        with _writing(cache):
            integers = checked_part(read_file(path), part, self._index, self._token_range)
            if integers is not None:
                return integers
            remove_file(path, Proof.cached(cache.folder))
        if cache.run:
            name = f"parts/{part.name}"
            where = f"{cache.run.address}/{name}"
            try:
                content = cache.run.fetch(name, part.size + 1)
            except OSError as error:
                what = f"A part of the tokenized data cannot be read: {reason(error)}."
                raise ResourceError(
                    what, where=where, advice="If it is gone, the next start makes it again."
                ) from error
            integers = checked_part(content, part, self._index, self._token_range)
            if integers is not None:
                with _writing(cache):
                    cache.folder.mkdir(mode=cache.mode, parents=True, exist_ok=True)
                    write_file(path, content, cache.mode)
                return integers
            cache.run.remove(name)
        advice = "Delete it if it is still there, and start or resume the run again: it is then made again."
        raise DataError("A part of the tokenized data is damaged.", where=where, advice=advice)


def open_examples(
    fingerprint: str,
    make: Callable[[], Iterable[Example]],
    warnings: Sequence[str] = (),
    cache: Cache | None = None,
) -> Examples:
    """Return the examples of that fingerprint. They are made if neither this machine nor the run has them yet.

    Args:
        warnings: What is stored with them. It may grow while they are made.
        cache: Their cache, if the caller has made it.

    Raises:
        DataError: The cache folder cannot be written, or whatever `make` raises.
    """
    cache = cache or Cache(cache_root() / "tokenized" / fingerprint, FOLDER_MODE)
    with _writing(cache):
        return Examples(cache.open(make, warnings), cache)


@contextmanager
def _writing(cache: Cache) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DataError(
            f"The tokenized data cannot be written: {error}.",
            where=str(cache.folder.parent),
            advice="Set ZORAY_CACHE to a folder with room.",
        ) from error


def fingerprint(files: Iterable[File], tokenizer: PreTrainedTokenizerBase, settings: Mapping[str, Any]) -> str:
    """Return the cache key: a hash of the files (path, size, version), the tokenizer and the task's settings."""
    tokenizer("")  # Removes the truncation and padding of earlier calls from the tokenizer's state.
    backend = getattr(tokenizer, "backend_tokenizer", None)
    state = tokenizer.get_vocab() if backend is None else backend.to_str()
    template = getattr(tokenizer, "chat_template", None)
    names = [type(tokenizer).__name__, tokenizer.special_tokens_map, template]
    described = json.dumps([_CACHE_VERSION, list(files), names, state, dict(settings)])
    return hashlib.sha256(described.encode()).hexdigest()[:32]


def sample_ids(run_seed: int, n_examples: int, batch: int, batch_size: int) -> _Ids:
    """Return the indices of the examples in batch number `batch`, in a run whose batches are equally large."""
    return ids_after(run_seed, n_examples, batch * batch_size, batch_size)


def ids_after(run_seed: int, n_examples: int, first: int, count: int) -> _Ids:
    """Return the indices (count,) of the examples that a run reads after its `first` ones, each below `n_examples`.

    They may span two epochs; only then can they hold an example twice.
    """
    epochs, positions = np.divmod(first + np.arange(count), n_examples)
    parts = [_at(run_seed, n_examples, int(epoch), positions[epochs == epoch]) for epoch in np.unique(epochs)]
    return np.concatenate(parts)


def first_epoch(run_seed: int, n_examples: int, start: int, count: int | None) -> _Ids:
    """Return `count` indices of the first epoch from `start` on, or those up to its end."""
    stop = n_examples if count is None else min(n_examples, start + count)
    return _at(run_seed, n_examples, 0, np.arange(start, stop))


def fixed_sample(n_examples: int, limit: int | None) -> _Ids:
    """Return the indices of at most `limit` examples: random, because files are often sorted, but alike in all runs."""
    return np.sort(first_epoch(0, n_examples, 0, limit))


def _at(run_seed: int, n_examples: int, epoch: int, positions: _Ids) -> _Ids:
    """Return the indices at some positions of an epoch."""
    if n_examples <= _LARGEST_TABLE:
        return permutation(run_seed, n_examples, epoch)[positions]
    return shuffled(_random_words(run_seed, epoch, ROUNDS), n_examples, positions)


@lru_cache(maxsize=2)
def permutation(run_seed: int, n_examples: int, epoch: int) -> _Ids:
    """Return the table of one epoch's order, shape (n_examples,), read-only: the stable order of random words."""
    order = np.argsort(_random_words(run_seed, epoch, n_examples), kind="stable").astype(np.int64, copy=False)
    order.setflags(write=False)
    return order


def _random_words(run_seed: int, epoch: int, count: int) -> npt.NDArray[np.uint64]:
    """Return raw Philox words, because NumPy guarantees only the raw stream never to change."""
    counter = np.array([0, 0, epoch, 0], dtype=np.uint64)
    key = np.array([run_seed, _KEY], dtype=np.uint64)
    return np.random.Philox(counter=counter, key=key).random_raw(count)
