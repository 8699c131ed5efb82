"""Stands between a private run's data and its passes, which send nothing of them but `Curator.noised_mean`.

The Gaussian mechanism works on integers, so that no rounding lets one example change what the others add.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, reduce

import torch

from zoray._core.batches import Batches
from zoray._core.data.base import Task
from zoray._core.data.private_rows import PrivateRows, PrivateSplit
from zoray._core.forward.batch import Batch
from zoray._core.ledger.header import RecordedPrivacy
from zoray._core.privacy.account import Account
from zoray._core.privacy.accounting import Request, Terms
from zoray._core.privacy.budget import Budget
from zoray._core.privacy.key import read_key
from zoray._core.privacy.randomness import Secret
from zoray._core.replica import Replica
from zoray._core.schema import RunConfig
from zoray._core.schema.fixed import fixed_keys

Vectors = Callable[[list[Batch]], Iterable[torch.Tensor]]
"""A function from batches of single examples to their vectors, in any order, as matrices (examples, size)."""

RADIUS = 1 << 22
"""The clip, in units of the public grid."""

_MARGIN = 0.995
"""Margin for float32's rounding: of the clip, and of the other examples that share a backward pass."""


class Curator:
    """Holds the key and the budget of one data set."""

    def __init__(self, config: RunConfig, task: Task) -> None:
        assert config.privacy is not None
        self._config = config
        self._privacy = config.privacy
        self._task = task

    @cached_property
    def budget(self) -> Budget:
        """Return the budget of the run's key.

        Raises:
            ConfigError: The key does not pay for this run.
            DataError: Epsilon would not hold for these data.
        """
        key = read_key(self._privacy.key, self._config.site)
        account = Account(key, request_of(self._config, self._rows))
        if not account.has_old_run:
            self._rows.check()
        return Budget(account, self._task.digest)

    @property
    def record(self) -> RecordedPrivacy:
        """Return what the ledger's header says of the noise."""
        return {**self.budget.terms.published, "key": self.budget.account.key.secret.name()}

    @property
    def data_name(self) -> str:
        """Return a name of the tokenized data that may be published: without the key, it is a random number."""
        budget = self.budget
        if budget.account.has_old_run:
            return budget.secret.name()
        # Equal names for two values of these keys would show that no row is changed by them.
        return budget.secret.derive("data", self._config.task.max_length, self._config.data_rules).name()

    @property
    def warnings(self) -> list[str]:
        """Return warnings that may be published. Only a run of release 0.3.0 goes on despite a fault of its data."""
        return [*self.budget.warnings, *(fault.what for fault in self._rows.faults)]

    @property
    def _rows(self) -> PrivateRows:
        split = self._task.train_split
        assert isinstance(split, PrivateSplit)
        return split.audit

    def secret_of(self, replica: Replica, base_digest: int) -> Secret:
        """Return the source of a step's sample and noise. Other weights, as after a rollback, get another one."""
        keys = json.dumps(fixed_keys(self._config), sort_keys=True)
        return self.budget.secret.derive("sum", keys, base_digest, replica.step, replica.digest())

    def charge(self, replica: Replica, secret: Secret) -> bytes | None:
        """Pay for the sum of the replica's step, once. Return what was sent of it, or None if it must be computed."""
        budget = self.budget
        name = secret.name()
        earlier = 0 if self._config.site else replica.step  # a site may have missed steps
        replica.memory.together(lambda: budget.charge(name, earlier))
        content = budget.released(name)
        return None if replica.memory.total(int(content is None)) else content  # the shards compute together

    def noised_mean(self, secret: Secret, data: Batches, size: int, vectors: Vectors) -> torch.Tensor:
        """Return the noised sum of a Poisson sample's clipped vectors, divided by the sample's expected size."""
        terms = self.budget.terms
        sampled = self._sampled(secret.derive("sample"), data, vectors)
        noised = noised_sum(sampled, size, self._privacy.clip, terms.multiplier, secret.derive("noise"))
        return noised.to(data.device) / (terms.rate * terms.rows)

    def _sampled(self, secret: Secret, data: Batches, vectors: Vectors) -> Iterator[torch.Tensor]:
        """Yield the vectors to clip, as rows of matrices: that of each sampled row, or each sampled unit's mean."""
        rate = self.budget.terms.rate
        if not self._privacy.unit:
            yield from vectors([data.example(index) for index in secret.poisson(self._task.train_size, rate)])
            return
        units = self._task.units
        for number in secret.poisson(len(units), rate):
            sums = (matrix.sum(0, keepdim=True) for matrix in vectors([data.example(index) for index in units[number]]))
            yield reduce(torch.add, sums) / len(units[number])


def request_of(config: RunConfig, rows: PrivateRows) -> Request:
    """Return what a private run asks of its key."""
    privacy = config.privacy
    assert privacy is not None
    batch_size = config.plan.distinct_examples
    return Request(
        terms=Terms(privacy.epsilon, privacy.delta, batch_size, config.max_steps, unit=privacy.unit),
        site=config.site,
        sites=sorted(config.sites or ()),
        digest=rows.digest,
        rows=rows.hashes,
        files=rows.files,
        units=rows.units,
        columns=rows.columns,
        has_old_rules=config.data_rules < 4,
    )


def clipped_sum(vectors: Iterable[torch.Tensor], size: int, clip: float) -> torch.Tensor:
    """Add the rows of float32 matrices (examples, size) on the grid. None adds more than `RADIUS` in norm.

    A row that is not finite adds nothing. The result is int64, on the CPU.
    """
    total = torch.zeros(size, dtype=torch.int64)
    for matrix in vectors:
        total = total.to(matrix.device)
        for vector in matrix:
            norm = torch.linalg.vector_norm(vector, dtype=torch.float64)
            if norm.isfinite():
                total += (vector * (_MARGIN * RADIUS / max(clip, float(norm)))).int()  # rounds toward zero
    return total.cpu()


def noised_sum(
    vectors: Iterable[torch.Tensor], size: int, clip: float, multiplier: float, secret: Secret
) -> torch.Tensor:
    """Return a `clipped_sum` plus noise of `multiplier` clips, as float32 in the vectors' own units.

    A thread draws the noise while the vectors are computed: for millions of weights it takes seconds.
    """
    with ThreadPoolExecutor(1, "noise") as thread:
        noise = thread.submit(secret.gaussian, size, multiplier * RADIUS)
        total = clipped_sum(vectors, size, clip)
    return (total + torch.from_numpy(noise.result())).float() * (clip / RADIUS)
