"""The bytes that a step moves, and what they ask of Ray's object store and of those that sum."""

from __future__ import annotations

import math
from dataclasses import dataclass

from actors.transport.reducer_shares import MESSAGES_IN_SUM, REDUCER_MESSAGES, most_reducers
from launch.policy import policy_of
from zoray.schema import RunConfig
from zoray.step.codecs.slopes import SlopeCodec
from zoray.step.loading.memory_plan import commit_bytes
from zoray.step.loading.shapes import BYTES_PER_NUMBER, Shapes, parameter_bytes
from zoray.step.pacing.pace import Pacing
from zoray.step.recipe import make_recipe

LEAST_STORE = 100 << 20
"""Bytes of Ray's object store on a node, unless the messages need more."""

MANY_REPLICAS = 64
"""The replicas that a run is prepared for if nothing limits its batch."""

START_SWEEPS = 8
JOIN_SWEEPS = 2
"""Usual sweeps over a sharded model before its first pass: in a run's first replica, and in one that joins."""

_REDUCER_PROCESS = 150 << 20
"""Bytes of a reducer's process before its first job."""

_ROBUST_BYTES = 12 << 20
"""Temporary arrays of a robust mean in eight threads, for each pass."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """Each process is sent the last commit, and each pass replies with about as many bytes.

    The coordinator's machine has room for all passes even if reducers share them, since it stands in for those.

    Attributes:
        message: Bytes of a commit.
        messages: Passes of the largest step, or the processes of all replicas if those are more.
        has_running_sum: Whether the coordinator adds passes as they arrive.
        rounds: Passes of a step that each process keeps for the reducers, or 0 if the sum is never split.
        delay: The run's delay, which is the number of later steps whose passes may wait.
    """

    message: int
    messages: int
    has_running_sum: bool = False
    rounds: int = 0
    delay: int = 0

    @classmethod
    def of(cls, config: RunConfig, shapes: Shapes | None = None, replicas: int | None = None) -> Traffic:
        """Return the traffic of a run. The model's shapes are read if they are needed and not given.

        Args:
            replicas: Most replicas that the run can have, or None if nothing but its batch limits them.
        """
        replicas = replicas or max(config.replicas, MANY_REPLICAS if config.grow else 0)
        messages = policy_of(config).replica_groups() * max(most_passes(config) or 0, replicas * config.memory.shards)
        message = commit_bytes(config, shapes)
        codec = make_recipe(config).codec
        is_split = isinstance(codec, SlopeCodec) and most_reducers(message, messages) > 0
        rounds = math.ceil(len(config.passes) / (config.replicas * config.memory.lanes))
        is_split &= not config.sites  # their machines have no reducers
        return cls(message, messages, codec.adds_early, min(rounds, REDUCER_MESSAGES) * is_split, config.delay)

    @property
    def step(self) -> int:
        """Return the bytes of a step, in both directions."""
        return 2 * self.messages * self.message

    @property
    def store(self) -> int:
        """Return the bytes of the object store on the coordinator's node."""
        return max(LEAST_STORE, self.step)

    @property
    def coordinator(self) -> int:
        """Return the bytes that the coordinator holds besides its libraries and the object store."""
        return self.step + self.has_running_sum * MESSAGES_IN_SUM * self.message

    def store_for(self, processes: int) -> int:
        """Return the bytes of another node's object store: two commits and two replies for each of its processes."""
        return max(LEAST_STORE, 4 * processes * self.message)

    def store_with_reducer(self, processes: int) -> int:
        """Return the same on a cluster: the commits, the passes of all open steps, and a step's slices for the sum."""
        return max(self.store_for(processes), (2 + self.delay) * (1 + self.rounds * processes) * self.message)

    def reducer(self, processes: int) -> int:
        """Return the most bytes that the reducer of a machine holds for its processes, or 0 if it has no reducer."""
        if not self.rounds:
            return 0
        held = min(REDUCER_MESSAGES * processes, self.messages + MESSAGES_IN_SUM) * self.message
        return _REDUCER_PROCESS + held + (0 if self.has_running_sum else self.messages * _ROBUST_BYTES)


def gathered_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return about how many bytes of weights all shards receive inside their replicas, in a step of the first size.

    In a sweep over the blocks, each shard receives the parts of the others. With SPSA, one sweep serves all passes of
    a replica, if memory allows. With backprop, each round of passes takes two. Generation is not counted.
    """
    if config.trainable_rule.is_linear_probe:  # its steps read cached features
        return 0
    shards = config.memory.shards
    rounds = math.ceil(len(config.passes) / shards)
    sweeps = min(rounds, config.replicas) if config.estimator == "spsa" else 2 * rounds
    return policy_of(config).replica_groups() * sweeps * sweep_bytes(config, shapes)


def sweep_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of weights that the shards of one replica receive from each other in one sweep."""
    weights = sum(parameter_bytes(config.model_keys, shapes, BYTES_PER_NUMBER[config.dtype]).values())
    return (config.memory.lanes - 1) * weights


def most_passes(config: RunConfig) -> int | None:
    """Return the passes of the largest step that the run file allows, or None if its growth has no limit."""
    plans = [config.plan, *(config.plan.resized(size) for _, size in config.later_sizes)]
    scheduled = max(sum(map(bool, plan.passes)) for plan in plans)  # a pass without examples only waits for the others
    if not config.grow:
        return scheduled
    if config.max_batch_size is None:
        return None
    return max(scheduled, Pacing.of(config).largest_size // config.plan.pass_width)
