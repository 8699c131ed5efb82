"""Stands between a private run's data and its passes, which send nothing of them but `Curator.noised_mean`.

The Gaussian mechanism works on integers, so that no rounding lets one example change what the others add.
"""

from __future__ import annotations

import heapq
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial, reduce
from itertools import pairwise
from typing import Any, NamedTuple

import torch

from zoray.data.base import Task
from zoray.data.load import encoding_of
from zoray.data.private_rows import PrivateRows, PrivateSplit
from zoray.ledger.header import RecordedPrivacy
from zoray.model.forward.batch import Batch
from zoray.model.replica import Replica
from zoray.model.weights.adapter_source import adapter_digest
from zoray.privacy.account import Account
from zoray.privacy.accounting import BudgetRequest, BudgetTerms, refusal
from zoray.privacy.binding import bind, digests_of
from zoray.privacy.budget import Budget
from zoray.privacy.key import read_key
from zoray.privacy.parts import Parts
from zoray.privacy.randomness import Integers, Secret
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.step.batches import Batches
from zoray.step.pacing.pace import Pacing

Vectors = Callable[[list[Batch]], Iterable[torch.Tensor]]
"""A function from batches of single examples to their vectors, in any order, as matrices (examples, size)."""

RADIUS = 1 << 22
"""The clip, in units of the public grid."""

_MARGIN = 0.995
"""Margin for float32's rounding: of the clip, and of the other examples that share a backward pass."""


class Summands(NamedTuple):
    """What is added up in a step: a vector of `size` numbers for each example."""

    data: Batches
    vectors: Vectors
    size: int


class Draw(NamedTuple):
    """One release of the mechanism.

    Attributes:
        secret: Source of its sample and its noise. Its name is that of the sum.
        sample_size: Expected size of the sample.
    """

    secret: Secret
    sample_size: int
    parts: Parts


class Curator:
    """Holds the key and the budget of one data set."""

    def __init__(self, config: RunConfig, task: Task[Any]) -> None:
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
        self._rows.check()
        return Budget(account, self._task.digest)

    @property
    def record(self) -> RecordedPrivacy:
        """Return what the ledger's header says of the noise."""
        return {**self.budget.terms.published, "key": self.budget.account.key.secret.name()}

    @property
    def data_name(self) -> str:
        """Return a name of the tokenized data that may be published: without the key, it is a random number."""
        # Equal names for two prompts, or two values of any such key, would show that no row tells them apart.
        return self.budget.secret.derive("data", digests_of(encoding_of(self._config, self._task.tokenizer))).name()

    @property
    def warnings(self) -> list[str]:
        """Return warnings that may be published."""
        return self.budget.warnings

    @property
    def _rows(self) -> PrivateRows:
        split = self._task.train_split
        assert isinstance(split, PrivateSplit)
        return split.audit

    @cached_property
    def _sizes(self) -> list[int]:
        return list(Pacing.of(self._config).sizes_without_signal())

    def size_at(self, step: int) -> int:
        """Return the `batch_size` or `directions` that this replica's configuration gives a step."""
        return self._sizes[min(step, len(self._sizes) - 1)]

    def check_size(self, step: int, size: int) -> None:
        """Raise a `ConfigError` if the coordinator asks for a step of another size than the configuration has."""
        if size != self.size_at(step):
            key = str(self._config.plan.size_key)
            what = f"Step {step} is asked for with {key} {size}, and the budget was planned for {self.size_at(step)}."
            raise refusal(what, where=key, advice="Keep the schedule and the max_steps that the run began with.")

    def draw(self, replica: Replica, base_digest: int) -> Draw:
        """Return the release of the replica's step. Other weights, as after a rollback, get another one."""
        keys = fixed_keys(self._config)
        keys.pop("privacy.parts", None)  # they only divide the work
        written = json.dumps(keys, sort_keys=True)
        # Under another name, a sum that a stored run has paid for would be paid for again.
        inherited = self._config.inherited and self._config.inherited.noise_keys
        run = (inherited or written, base_digest)
        sample_size = self.budget.account.request.terms.size_at(replica.step)
        # Where a run ends decides the size of its last step, and is not always a fixed key.
        resized = () if sample_size == self.budget.terms.batch_size else (sample_size,)
        secret = self.budget.secret.derive("sum", *run, replica.step, replica.digest(), *resized)
        run_name = self.budget.secret.derive("run", *run).name()
        settings = self.budget.secret.derive("settings", written).name()
        parts = Parts(self.budget.account.files, secret.name(), run_name, settings, replica.step, self._privacy.parts)
        return Draw(secret, sample_size, parts)

    def charge(self, replica: Replica, draw: Draw) -> bytes | None:
        """Pay for the sum of the replica's step, once. Return what was sent of it, or None if it must be computed."""
        budget = self.budget
        name = draw.secret.name()
        earlier = 0 if self._config.site else replica.step  # a site may have missed steps
        replica.memory.together(lambda: budget.charge(name, earlier, draw.sample_size))
        content = budget.released(name)
        return None if replica.memory.total(int(content is None)) else content  # the shards compute together

    def store_part(self, replica: Replica, draw: Draw, part: int, summands: Summands) -> None:
        """Compute a part of a sum that is charged, and leave it in the key's place, unless that has no need of it."""
        memory = replica.memory
        if memory.total(int(memory.together(partial(draw.parts.begin, part)))):
            total = self._part(self._sample(draw)[part], summands)
            memory.together(lambda: draw.parts.put(part, total.numpy()) if memory.rank == 0 else None)

    def noised_mean(self, replica: Replica, draw: Draw, summands: Summands) -> torch.Tensor:
        """Return the noised sum of a Poisson sample's clipped vectors, divided by the sample's expected size."""
        terms = self.budget.terms
        totals = self._totals(replica, draw, summands)
        noised = with_noise(totals, summands.size, self._privacy.clip, terms.multiplier, draw.secret.derive("noise"))
        return noised.to(summands.data.device) / (terms.rate_of(draw.sample_size) * terms.rows)

    def _totals(self, replica: Replica, draw: Draw, summands: Summands) -> Iterator[torch.Tensor]:
        """Yield the clipped sum of each part: as it is stored, or else computed here."""
        memory = replica.memory
        for part, members in enumerate(self._sample(draw)):
            stored = memory.together(partial(draw.parts.read, part, summands.size))
            if memory.total(int(stored is None)):
                yield self._part(members, summands)
            else:
                yield torch.tensor(stored)

    def _sample(self, draw: Draw) -> list[Integers]:
        """Return the sampled rows or units of each part."""
        task = self._task
        rate = self.budget.terms.rate_of(draw.sample_size)
        secret = draw.secret.derive("sample")
        if self._privacy.unit:
            members = secret.poisson(len(task.units), rate)
            lengths = [int(task.lengths(task.units[number]).sum()) for number in members]
        else:
            members = secret.poisson(task.train_size, rate)
            lengths = task.lengths(members).tolist()
        return [members[hand] for hand in dealt(lengths, draw.parts.count)]

    def _part(self, members: Integers, summands: Summands) -> torch.Tensor:
        return clipped_sum(self._vectors(members, summands.data, summands.vectors), summands.size, self._privacy.clip)

    def _vectors(self, members: Integers, data: Batches, vectors: Vectors) -> Iterator[torch.Tensor]:
        """Yield the vectors to clip, as rows of matrices: that of each of these rows, or the mean of each unit."""
        if not self._privacy.unit:
            yield from vectors([data.example(index) for index in members])
            return
        units = self._task.units
        for number in members:
            sums = (matrix.sum(0, keepdim=True) for matrix in vectors([data.example(index) for index in units[number]]))
            yield reduce(torch.add, sums) / len(units[number])


def bind_model(config: RunConfig, base_digest: int) -> None:
    """Bind a site's key to the first weights, and to the seed of the first batch, before the self-check runs on it."""
    assert config.privacy is not None
    if config.site:
        values = {"the first weights (model, dtype or trainable)": base_digest, "seed": config.seed}
        if config.adapter_keys:  # its scales are no weights
            values["from_adapter"] = int(adapter_digest(config.adapter_keys), 16)
        bind(read_key(config.privacy.key, config.site), config.site, "model", values)


def request_of(config: RunConfig, rows: PrivateRows) -> BudgetRequest:
    """Return what a private run asks of its key."""
    return BudgetRequest(
        terms=terms_of(config),
        site=config.site,
        sites=sorted(config.sites or ()),
        digest=rows.digest,
        rows=rows.hashes,
        files=rows.files,
        units=rows.units,
        columns=rows.columns,
    )


def terms_of(config: RunConfig) -> BudgetTerms:
    """Return the terms that a private run needs, without the count and the noise. Its run file alone decides them."""
    privacy = config.privacy
    assert privacy is not None
    plan = config.plan
    sizes = list(Pacing.of(config).sizes_without_signal())  # no step measures it, so no data change them
    samples = {size: plan.resized(size).distinct_examples for size in set(sizes)}
    by_step = [samples[size] for size in sizes]
    later = tuple((step, size) for step, (before, size) in enumerate(pairwise(by_step), 1) if size != before)
    return BudgetTerms(privacy.epsilon, privacy.delta, by_step[0], len(by_step), unit=privacy.unit, later_sizes=later)


def dealt(lengths: Sequence[int], parts: int) -> list[list[int]]:
    """Deal the places of a sample to parts with nearly equal sums of lengths, the longest first.

    So the parts end together, and their times tell little that the time of the whole does not.
    """
    hands: list[list[int]] = [[] for _ in range(parts)]
    loads = [(0, part) for part in range(parts)]
    for place in sorted(range(len(lengths)), key=lambda place: -lengths[place]):
        load, part = loads[0]
        hands[part].append(place)
        heapq.heapreplace(loads, (load + lengths[place], part))
    return [sorted(hand) for hand in hands]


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


def with_noise(
    totals: Iterable[torch.Tensor], size: int, clip: float, multiplier: float, secret: Secret
) -> torch.Tensor:
    """Add up results of `clipped_sum` and noise of `multiplier` clips. Return float32, in the vectors' own units.

    A thread draws the noise while the totals are computed or read: for millions of weights it takes seconds.
    """
    with ThreadPoolExecutor(1, "noise") as thread:
        noise = thread.submit(secret.gaussian, size, multiplier * RADIUS)
        total = reduce(torch.add, totals, torch.zeros(size, dtype=torch.int64))
    return (total + torch.from_numpy(noise.result())).float() * (clip / RADIUS)
