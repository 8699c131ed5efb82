"""The order in which examples are read. Ledgers depend on it, so it must never change.

Every epoch is a permutation of its own, so every example is seen once per epoch, whichever machine runs a batch.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import numpy.typing as npt

_KEY = 0x5A6F_7261_7902
"""Second half of the Philox key. It separates these bits from those of the directions."""


def sample_ids(run_seed: int, n_examples: int, batch: int, batch_size: int) -> npt.NDArray[np.int64]:
    """Return the indices (batch_size,) of the examples in the run's batch number `batch`, each below `n_examples`.

    A batch may span two epochs; only then can it hold an example twice.
    """
    epochs, positions = np.divmod(batch * batch_size + np.arange(batch_size), n_examples)
    parts = [permutation(run_seed, n_examples, int(epoch))[positions[epochs == epoch]] for epoch in np.unique(epochs)]
    return np.concatenate(parts)


def fixed_sample(n_examples: int, limit: int | None) -> npt.NDArray[np.int64]:
    """Return the indices of at most `limit` examples.

    They are random, because files are often sorted, but the same in every run.
    """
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
