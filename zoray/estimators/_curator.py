"""Stands between a private run's data and its passes: all that a pass sends of them comes from `Curator.release`."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property, reduce

import torch

from zoray._privacy.account import Account, Request
from zoray._privacy.accounting import Terms
from zoray._privacy.budget import Budget
from zoray._privacy.clipped_sum import noised_sum
from zoray._privacy.key import read_key
from zoray._privacy.randomness import Secret
from zoray.data._private_rows import PrivateRows
from zoray.data.base import Task
from zoray.forward.batch import Batch
from zoray.ledger._header import RecordedPrivacy
from zoray.methods.passes import PassResult, PassSketches
from zoray.replica import Replica
from zoray.schema import RunConfig, fixed_keys

Vectors = Callable[[list[Batch]], Iterable[torch.Tensor]]
"""Gets the batches of single examples, and yields their vectors in any order, as matrices (examples, size)."""


class Curator(dict[str, torch.Tensor]):
    """A pass gets it in place of a batch, because its sample depends on a secret and on the weights."""

    def __init__(self, config: RunConfig, task: Task, device: str = "cpu") -> None:
        assert config.privacy is not None
        self._config = config
        self._privacy = config.privacy
        self._task = task
        self._device = device

    @cached_property
    def budget(self) -> Budget:
        """Return the budget of the run's key.

        Raises:
            ConfigError: The key does not pay for this run.
            DataError: Epsilon would not hold for these data.
        """
        key = read_key(self._privacy.key, self._config._site)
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
        return self._task._private_rows

    def secret_of(self, replica: Replica) -> Secret:
        """Return the source of a step's sample and noise. Other weights, as after a rollback, get another one."""
        keys = json.dumps(fixed_keys(self._config), sort_keys=True)
        return self.budget.secret.derive("sum", keys, replica._first_digest, replica.step, replica.digest())

    def release(
        self,
        replica: Replica,
        size: int,
        vectors: Vectors,
        encode: Callable[[torch.Tensor], PassResult],
    ) -> PassResult:
        """Return the result of the replica's step, with the epsilon that is spent as its `statistics`.

        Args:
            encode: Rounds the noised mean of the vectors.
        """
        budget = self.budget
        secret = self.secret_of(replica)
        name = secret.name()
        earlier = 0 if self._config._site else replica.step  # a site may have missed steps
        replica.memory.together(lambda: budget.charge(name, earlier))
        content = budget.released(name)
        if replica.memory.total(int(content is None)) or content is None:  # the shards of a replica compute together
            sampled = self._sampled(secret.derive("sample"), vectors)
            noised = noised_sum(sampled, size, self._privacy.clip, budget.terms.multiplier, secret.derive("noise"))
            mean = noised.to(self._device) / (budget.terms.rate * budget.terms.rows)
            content = budget.release(name, _as_bytes(encode(mean)))
        return replace(_from_bytes(content), statistics=(budget.epsilon,))

    def _sampled(self, secret: Secret, vectors: Vectors) -> Iterator[torch.Tensor]:
        """Yield the vectors to clip, as rows of matrices: that of each sampled row, or each sampled unit's mean."""
        rate = self.budget.terms.rate
        if not self._privacy.unit:
            yield from vectors([self._example(index) for index in secret.poisson(self._task.train_size, rate)])
            return
        units = self._task._units
        for number in secret.poisson(len(units), rate):
            sums = (
                matrix.sum(0, keepdim=True) for matrix in vectors([self._example(index) for index in units[number]])
            )
            yield reduce(torch.add, sums) / len(units[number])

    def _example(self, index: int) -> Batch:
        return {name: tensor.to(self._device) for name, tensor in self._task.batch([index]).items()}


def request_of(config: RunConfig, rows: PrivateRows) -> Request:
    """Return what a private run asks of its key."""
    privacy = config.privacy
    assert privacy is not None
    batch_size = config.estimator_rule.distinct_examples
    return Request(
        terms=Terms(privacy.epsilon, privacy.delta, batch_size, config.max_steps, unit=privacy.unit),
        site=config._site,
        sites=sorted(config.sites or ()),
        digest=rows.digest,
        rows=rows.hashes,
        files=rows.files,
        units=rows.units,
        columns=rows.columns,
        has_old_rules=config.data_rules < 4,
    )


def _as_bytes(result: PassResult) -> bytes:
    sketches = result.sketches
    rounded = sketches and [sketches.targets, b64encode(sketches.scales).decode(), b64encode(sketches.slopes).decode()]
    return json.dumps([result.slopes, result.scale, rounded]).encode()


def _from_bytes(content: bytes) -> PassResult:
    """Return the result, with a loss of 0: the true one stays unknown."""
    slopes, scale, rounded = json.loads(content)
    sketches = rounded and PassSketches(rounded[0], b64decode(rounded[1]), b64decode(rounded[2]))
    return PassResult(tuple(slopes), scale, 0.0, sketches=sketches)
