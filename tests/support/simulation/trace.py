"""A run on equal machines that are added, and fall silent for good, at given times."""

from __future__ import annotations

from bisect import bisect
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from actors.protocol.messages import Item
from tests.support.simulation.cluster import Machine
from tests.support.simulation.disk import empty_ledger
from tests.support.simulation.faults import Faults
from tests.support.simulation.growth import GrowingProblem, growing
from tests.support.simulation.model import Undisturbed, apply
from tests.support.simulation.simulator import PASS_SECONDS as PASS_SECONDS
from tests.support.simulation.simulator import Simulation
from zoray.ledger.commits import HASH_SIZE, Commit
from zoray.step.records import Kind, Step

_FIRST_PASSES = 4
DEFAULT_CHECK_SHARE = 0.01
_ENDLESS = 10**9


class Change(NamedTuple):
    """A machine is added or taken away, `at` seconds after the start."""

    at: float
    is_added: bool
    machine: str


class TraceSimulation(Simulation):
    """Plays a trace until `end`. Each commit must be the one that a schedule of the same sizes gives without a fault.

    Args:
        passes: Those of a fixed batch, or None for `grow: replicas`.

    Attributes:
        sizes: The number of passes in each committed step.
        spoiled: The committed steps that a replica with wrong numbers has changed.
    """

    problem: GrowingProblem

    def __init__(
        self,
        trace: Sequence[Change],
        end: float,
        passes: int | None = None,
        delay: int = 0,
        join_seconds: float = 5.0,
        shards: int = 1,
        check_share: float = DEFAULT_CHECK_SHARE,
        tick: float = 0.5,
    ) -> None:
        problem = growing(passes or _FIRST_PASSES, max_steps=_ENDLESS, grow=None if passes else "replicas")
        settings = replace(
            problem.settings,
            eval_batches=0,
            save_steps=_ENDLESS,
            check_share=check_share,
            delay=delay,
            is_repeatable=True,
        )
        faults = Faults(len(trace), machines="", longest_start=join_seconds, shards=shards, speeds=(1.0,))
        super().__init__(1, replace(problem, settings=settings), faults)
        self.sizes: list[int] = []
        self.spread = 0.0
        self.tick = tick
        self.shortest_start = join_seconds
        self._end = end
        self.spoiled: set[int] = set()
        self._commits: list[Commit] = []
        for at, is_added, name in trace:
            self.at(at, partial(self.cluster.add, Machine(name, 1)) if is_added else partial(self.silence, name))

    def play(self) -> TraceSimulation:
        return self.run(until=self._end)

    def step_seconds(self, at: float) -> float:
        """Return how long the step took that was in progress at some time."""
        step = bisect(self.times, at)
        return self.times[step] - (self.times[step - 1] if step else 0.0)

    def expect(self) -> Undisturbed:
        """Return the run before its first step. `before_append` extends it, since the sizes are not known yet."""
        return Undisturbed(ledger=empty_ledger(), ends=[len(empty_ledger())])

    def before_append(self, commit: Commit) -> None:
        size = commit.pace.size if commit.pace else self.problem.pacing.first.size
        for kept in (self._commits, self.sizes):  # the run may have gone back
            del kept[commit.step :]
        for kept in (self.expected.weights, self.expected.ends):
            del kept[commit.step + 1 :]
        self.spoiled = {step for step in self.spoiled if step < commit.step}
        if commit.hash != self._scheduled(commit.step, size).hash:
            if not self.wrong:
                self.fail(f"step {commit.step} differs from that of the run with its sizes as a schedule")
            self.spoiled.add(commit.step)
        self._commits.append(commit)
        self.sizes.append(size)
        self.expected.weights.append(apply(self.expected.weights[-1], commit))
        self.expected.ends.append(self.expected.ends[-1] + commit.record_size)

    def _scheduled(self, step: int, size: int) -> Commit:
        last = self._commits[-1] if self._commits else None
        settings = self.problem.paced(grow=None, later_sizes=((step, size),)).settings
        stride, fitted = settings.sized(step, last.pace if last else None, workers=1)
        weight = self.expected.weights[max(0, step - settings.delay)]
        parts = range(len(settings.pacing.first.resized(size).passes))
        results = [self.problem.run(weight, Item(Kind.PASS, step, part), stride.extent) for part in parts]
        previous = last.hash if last else self.expected.ledger[-HASH_SIZE:]
        rate = settings.learning_rate(stride.start)
        known = Step(step, rate, settings.weight_decay, previous, last.method_state if last else (), stride)
        return fitted.committer.commit(known, results).commit


def healthy_and_sick(hours: float) -> tuple[TraceSimulation, TraceSimulation]:
    """Play five healthy machines alone, and beside one that hangs, one that crashes each minute and one with NaN."""
    healthy, sick = (
        TraceSimulation([Change(0.0, True, name) for name in names], 3600 * hours, join_seconds=30.0, tick=1.0)
        for names in ("abcde", "abcdexyz")
    )
    machines = sick.cluster.machines
    sick.at(1.0, lambda: setattr(machines["x"], "defect", "hangs in pass"))
    sick.at(1.0, lambda: setattr(machines["y"], "defect", "gives NaN"))
    for minute in range(1, int(60 * hours)):
        sick.at(60.0 * minute, lambda: [replica.crash() for replica in sick.replicas_on(machines["z"])])
    return healthy.play(), sick.play()
