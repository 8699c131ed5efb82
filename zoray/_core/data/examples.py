"""The cache of tokenized examples, and the order in which runs read them.

The cache is one memory-mapped file, made once and shared by all replicas of a machine.

Every epoch has a permutation of its own, so every example is seen once per epoch, whichever machine runs a batch.
Ledgers depend on that order, so it must never change.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import torch
from filelock import FileLock
from safetensors import safe_open

from zoray._core.data.prompting import VARIABLES, VariableCounts
from zoray._core.data.tokens import Example
from zoray._core.system.files import File, cache_root
from zoray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


_CACHE_VERSION = 11
"""Version of the cached examples. Increase it whenever the same data give other examples."""

_BUFFER = 1 << 18
"""Number of a column's integers that are kept in memory while examples are written."""

_KEY = 0x5A6F_7261_7902
"""Second half of the shuffle's Philox key, which separates its bits from those of the directions."""


class Examples:
    """Read access to a file of examples. Processes that open the same file share its memory.

    A column is ragged: the tensor `NAME` has the integers of all examples, and `/NAME` the offset of each example.

    Attributes:
        digest: SHA-256 (hex) of all examples.
        warnings: What was noticed while they were made.
        variables: Usual variables of the chat template, or None if no example is a chat.
    """

    def __init__(self, path: Path) -> None:
        with safe_open(path, framework="pt") as file:
            tensors: dict[str, torch.Tensor] = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
            self.digest: str = file.metadata()["digest"]
            self.warnings: list[str] = json.loads(file.metadata()["warnings"])
            self.variables: dict[str, Any] | None = json.loads(file.metadata().get(VARIABLES, "null"))
        self._offsets = {name[1:]: tensor for name, tensor in tensors.items() if name[0] == "/"}
        self._values = {name: tensors[name] for name in self._offsets}

    def __len__(self) -> int:
        return len(next(iter(self._offsets.values()))) - 1

    def sizes(self, name: str, examples: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return how many integers some examples have in a column."""
        offsets: npt.NDArray[np.int64] = self._offsets[name].numpy()
        return offsets[examples + 1] - offsets[examples]

    def column(self, name: str) -> torch.Tensor:
        """Return the integers of all examples in a column, one after the other, int32."""
        return self._values[name]

    def lists(self, name: str, examples: Iterable[int]) -> list[torch.Tensor]:
        """Return the integers of some examples in a column, int32."""
        values = self._values[name]
        offsets = self._offsets[name]
        return [values[offsets[i] : offsets[i + 1]] for i in examples]

    def integers(self, name: str, examples: Iterable[int]) -> torch.Tensor:
        """Return the integers of some examples in a column, one after the other, int64."""
        return torch.cat(self.lists(name, examples)).long()


def open_examples(
    fingerprint: str,
    make: Callable[[], Iterable[Example]],
    warnings: Sequence[str] = (),
    folder: str = "tokenized",
    mode: int = 0o777,
) -> Examples:
    """Return the examples of that fingerprint. They are made if this machine does not have them yet.

    `warnings` may grow while they are made, and is stored with them. They are cached in `folder`, with the
    permissions `mode`.

    Raises:
        DataError: The cache folder cannot be written, or whatever `make` raises.
    """
    path = cache_root() / folder / f"{fingerprint}.safetensors"
    try:
        path.parent.mkdir(mode=mode, parents=True, exist_ok=True)
        with FileLock(path.with_suffix(".lock")):
            if not path.exists():
                _write(path, make(), warnings, mode & 0o666)
            return Examples(path)
    except OSError as error:
        raise DataError(
            f"The tokenized data cannot be written: {error}.",
            where=str(path.parent),
            advice="Set ZORAY_CACHE to a folder with room.",
        ) from error


def fingerprint(files: Iterable[File], tokenizer: PreTrainedTokenizerBase, settings: Mapping[str, Any]) -> str:
    """Return the cache key: a hash of the files (path, size, version), the tokenizer and the task's settings."""
    tokenizer("")  # Removes the truncation and padding of earlier calls from the tokenizer's state.
    backend = getattr(tokenizer, "backend_tokenizer", None)
    state = tokenizer.get_vocab() if backend is None else backend.to_str()
    sources = [(file.path, file.size, file.version) for file in files]
    template = getattr(tokenizer, "chat_template", None)
    names = [type(tokenizer).__name__, tokenizer.special_tokens_map, template]
    described = json.dumps([_CACHE_VERSION, sources, names, state, dict(settings)])
    return hashlib.sha256(described.encode()).hexdigest()[:32]


class _ColumnWriter:
    """Buffers the values of one column and the offsets of its examples, and writes them to two files."""

    def __init__(self, values_file: IO[bytes], offsets_file: IO[bytes]) -> None:
        self.values_file = values_file
        self.offsets_file = offsets_file
        self._values = array("i")
        self._offsets = array("q", [0])
        self._written = 0

    def add(self, integers: Sequence[int]) -> None:
        self._values.extend(integers)
        self._offsets.append(self._written + len(self._values))
        if len(self._values) + len(self._offsets) > _BUFFER:
            self.flush()

    def flush(self) -> None:
        self._written += len(self._values)
        self.values_file.write(self._values)
        self.offsets_file.write(self._offsets)
        del self._values[:]
        del self._offsets[:]


def _write(path: Path, examples: Iterable[Example], warnings: Sequence[str], mode: int) -> None:
    """Write a safetensors file in a stream: the library would need all of it in memory."""
    with ExitStack() as stack:

        def temporary_file() -> IO[bytes]:
            return stack.enter_context(TemporaryFile(dir=path.parent))

        columns: dict[str, _ColumnWriter] = {}
        variables = VariableCounts()
        for example in examples:
            for name, integers in example.items():
                if name == VARIABLES:
                    variables.add(integers)
                    continue
                if name not in columns:
                    columns[name] = _ColumnWriter(temporary_file(), temporary_file())
                columns[name].add(integers)
        digest = hashlib.sha256()
        for column in columns.values():
            column.flush()
            for file in (column.values_file, column.offsets_file):
                file.seek(0)
                while block := file.read(_BUFFER):
                    digest.update(block)
        metadata = {"digest": digest.hexdigest(), "warnings": json.dumps(list(warnings))}
        metadata[VARIABLES] = json.dumps(variables.usual())
        # The wider integers come first, so that all are aligned.
        parts = [(f"/{name}", column.offsets_file, 8) for name, column in columns.items()]
        parts += [(name, column.values_file, 4) for name, column in columns.items()]
        header: dict[str, Any] = {"__metadata__": metadata}
        start = 0
        for name, file, width in parts:
            size = file.tell()
            header[name] = {"dtype": f"I{8 * width}", "shape": [size // width], "data_offsets": [start, start + size]}
            start += size
        text = json.dumps(header).encode()
        text += b" " * (-len(text) % 8)
        # Renamed when it is complete, so that a process that is killed leaves no file that looks like one.
        temporary = path.with_suffix(".tmp")
        temporary.touch(mode)
        with temporary.open("wb") as output:
            output.write(len(text).to_bytes(8, "little") + text)
            for _, file, _ in parts:
                file.seek(0)
                shutil.copyfileobj(file, output)
    os.replace(temporary, path)


def sample_ids(run_seed: int, n_examples: int, batch: int, batch_size: int) -> npt.NDArray[np.int64]:
    """Return the indices of the examples in batch number `batch`, in a run whose batches are equally large."""
    return ids_after(run_seed, n_examples, batch * batch_size, batch_size)


def ids_after(run_seed: int, n_examples: int, first: int, count: int) -> npt.NDArray[np.int64]:
    """Return the indices (count,) of the examples that a run reads after its `first` ones, each below `n_examples`.

    They may span two epochs; only then can they hold an example twice.
    """
    epochs, positions = np.divmod(first + np.arange(count), n_examples)
    parts = [permutation(run_seed, n_examples, int(epoch))[positions[epochs == epoch]] for epoch in np.unique(epochs)]
    return np.concatenate(parts)


def fixed_sample(n_examples: int, limit: int | None) -> npt.NDArray[np.int64]:
    """Return the indices of at most `limit` examples: random, because files are often sorted, but alike in all runs."""
    return np.sort(permutation(0, n_examples, 0)[:limit])


@lru_cache(maxsize=2)
def permutation(run_seed: int, n_examples: int, epoch: int) -> npt.NDArray[np.int64]:
    """Return the order of one epoch, shape (n_examples,), read-only.

    It is the stable order of raw Philox words, because NumPy guarantees only the raw stream never to change.
    """
    counter = np.array([0, 0, epoch, 0], dtype=np.uint64)
    key = np.array([run_seed, _KEY], dtype=np.uint64)
    words = np.random.Philox(counter=counter, key=key).random_raw(n_examples)
    order = np.argsort(words, kind="stable").astype(np.int64, copy=False)
    order.setflags(write=False)
    return order
