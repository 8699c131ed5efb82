"""Runs whose batch changes, with or without sites, and the schedules that they go through."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, replace

from actors.protocol.attendance import Sites, follow_sites
from actors.protocol.messages import Finish, Item, Payload
from actors.protocol.settings import Settings
from tests.support.simulation.clock import NEVER
from tests.support.simulation.disk import empty_ledger
from tests.support.simulation.faults import Faults, draw
from tests.support.simulation.model import Problem, Undisturbed, apply, spsa
from tests.support.simulation.requirements import InvariantError
from tests.support.simulation.simulator import Simulation
from zoray.ledger.commits import HASH_SIZE, Commit
from zoray.ledger.evaluation import Evaluation
from zoray.schema.batch_schedule import Grow
from zoray.schema.plan import Extent
from zoray.spsa.methods.base import Method
from zoray.spsa.methods.probes import ProbeResult
from zoray.step.codecs.scalars import ScalarCodec
from zoray.step.pacing.pace import Pacing
from zoray.step.records import Kind, PassResult, Step
from zoray.step.step import Committer

MACHINES = "abcdefgh"
"""Enough for eight replicas of two processes at each of two sites."""


class MeasuringCodec(ScalarCodec):
    """Finds some signal in the slopes, so that a step's gain depends on its results."""

    def signal_share(self, combined: list[ProbeResult]) -> float:
        return abs(combined[0].slope) % 0.1


@dataclass(frozen=True)
class GrowingProblem(Problem):
    """Each direction's loss depends on the place of its first example in its site's data."""

    @property
    def pacing(self) -> Pacing:
        return self.settings.pacing

    @property
    def method(self) -> Method:
        committer = self.settings.committer
        return (committer.committer if self.settings.sites else committer).recipe.optimizer.method

    def paced(self, **changes: object) -> GrowingProblem:
        return replace(self, settings=replace(self.settings, pacing=replace(self.pacing, **changes)))

    def run(self, weight: float, item: Item, extent: Extent | None = None) -> Payload:
        if item.kind is not Kind.PASS:
            return super().run(weight, item)
        plan = self.pacing.first.at(extent)
        site, part = divmod(item.part, len(plan.passes))
        first = (extent.first if extent else item.step * plan.examples) + site * 10**6
        each = plan.examples // plan.size
        return PassResult.of([self.probe(weight, item.step, k, first + k * each) for k in plan.passes[part]], 0.5, 1.0)


def growing(
    first: int = 2, width: int = 1, sites: str = "", method: str = "mezo", max_steps: int = 20, **pacing: object
) -> GrowingProblem:
    """Return a run of `first` directions in passes of `width`. Each letter of `sites` is one.

    It is so short that its batch would not grow by itself, so by default it has a `max_batch_size`.
    """
    pacing = {"max_batch_size": 10**6} | pacing
    recipe = replace(spsa(first, width, method).recipe, codec=MeasuringCodec(first))
    settings = Settings(
        max_steps=max_steps,
        committer=Committer(recipe),
        learning_rate=lambda progress: 0.02 / (1 + progress),
        weight_decay=0.1,
        eval_steps=6,
        eval_batches=2,
        save_steps=5,
        pacing=Pacing(recipe.plan, max_steps, **pacing),
    )
    if sites:
        committer = Sites(settings.committer, {site: 1.0 + number for number, site in enumerate(sites)})
        owners = {Kind.PASS: committer.owners, Kind.EVAL: tuple(sites)}
        settings = replace(settings, committer=committer, eval_batches=len(sites), owners=owners)
        settings = replace(settings, sites=tuple(sites), attend=follow_sites)
    return GrowingProblem(settings)


@dataclass
class Paced(Undisturbed):
    """The undisturbed run, with the size of each step, and the steps at which a snapshot is due."""

    sizes: tuple[int, ...] = ()
    saves: tuple[int, ...] = ()


def paced(problem: GrowingProblem) -> Paced:
    """Run one pass after the other. Examples, intervals and the end are counted here, and not by the product."""
    settings = problem.settings
    run = Paced(ledger=empty_ledger(), ends=[len(empty_ledger())])
    last: Commit | None = None
    examples = 0
    before = 0.0
    for step in itertools.count():
        weight = run.weights[-1]
        pace = last.pace if last else None
        progress = pace.progress if pace else step
        is_over = progress >= settings.max_steps
        if step == 0 or is_over or progress // settings.eval_steps > before // settings.eval_steps:
            items = (Item(Kind.EVAL, step, batch) for batch in range(settings.eval_batches))
            run.evaluations[step] = Evaluation.total(problem.run(weight, item) for item in items)
        if progress // settings.save_steps > before // settings.save_steps:
            run.saves += (step,)
        if is_over:
            break
        stride = problem.pacing.stride(step, pace)
        extent = Extent(stride.extent.size, examples)
        committer = settings.committer.at(extent)
        delayed = run.weights[max(0, step - settings.delay)]
        results = [problem.run(delayed, Item(Kind.PASS, step, part), extent) for part in range(len(committer.passes))]
        state = last.method_state if last else ()
        known = Step(
            step, settings.learning_rate(progress), settings.weight_decay, run.ledger[-HASH_SIZE:], state, stride
        )
        last = committer.commit(known, results).commit
        run.weights.append(apply(weight, last))
        run.ledger += last.encode()
        run.ends.append(len(run.ledger))
        run.sizes += (extent.size,)
        examples += problem.pacing.first.at(extent).examples
        before = progress
    if problem.pacing.counts_examples and examples != settings.max_steps * problem.pacing.first.examples:
        raise InvariantError(f"a run that counts examples ends after {examples}")
    return run


class GrowingSimulation(Simulation):
    """A schedule of a `GrowingProblem`. With `grow: replicas`, it must end as the run with its sizes as a schedule.

    Args:
        switch_every: Mean seconds after which the user turns growth on or off.
    """

    problem: GrowingProblem
    expected: Paced

    def __init__(self, seed: int, problem: GrowingProblem, faults: Faults, switch_every: float = NEVER, **more) -> None:
        self.sizes: list[int] = []
        self.follows_replicas = problem.pacing.grow == "replicas"
        super().__init__(seed, problem, faults, **more)
        self.every(switch_every, lambda process: process.scale(grow=self.rng.random() < 0.5), self.coordinators)

    def expect(self) -> Paced:
        if self.follows_replicas:
            return paced(self.problem.paced(grow=None, later_sizes=tuple(enumerate(self.sizes))))
        return paced(self.problem)

    def before_append(self, commit: Commit) -> None:
        size = commit.pace.size if commit.pace else self.problem.pacing.first.size
        self.sizes[commit.step :] = [size]
        if self.follows_replicas and not self.wrong and self.expected.sizes[: commit.step + 1] != tuple(self.sizes):
            self.expected = self.expect()

    def judge(self, finish: Finish) -> None:
        if self.follows_replicas and self.wrong:  # nothing is compared with it before the end
            self.expected = self.expect()
        super().judge(finish)

    def run(self) -> GrowingSimulation:
        super().run()
        is_right = self.disk.durable == self.expected.ledger
        snapshots = self.usable_snapshots() if self.wrong else self.snapshots  # others may be of removed commits
        if is_right and (early := {step for step, *_ in snapshots} - {0, *self.expected.saves}):
            raise InvariantError(f"seed {self.seed}: no snapshot is due at the steps {early}")
        self.happened["snapshots"] += len(self.snapshots) - 1
        self.happened["growths"] += sum(size < later for size, later in itertools.pairwise(self.sizes))
        self.happened["shrinkings"] += sum(size > later for size, later in itertools.pairwise(self.sizes))
        return self


def draw_problem(rng: random.Random, grow: Grow | None) -> GrowingProblem:
    """A random run. Without growth it has a schedule, and with growth it may."""
    pick = rng.choice
    first, width = pick([(2, 1), (3, 1), (4, 2), (5, 2)])
    steps = sorted(rng.sample(range(1, 7), pick([0, 0, 1] if grow else [1, 2, 3])))
    problem = growing(
        first,
        width,
        sites=pick(["", "", "xy"]),
        method=pick(["mezo", "curvature"]),
        max_steps=60 if grow == "noise" else 20,
        later_sizes=tuple((step, rng.randint(1, 9)) for step in steps),
        grow=grow,
        max_batch_size=pick([10**6, 6 * spsa(1).recipe.plan.examples]),
        counts_examples=pick([False, True]),
    )
    return replace(problem, settings=replace(problem.settings, check_share=pick([0.0, 0.3])))


def with_any_faults(seed: int, grow: Grow | None) -> GrowingSimulation:
    """A schedule with random faults, joins and leaves."""
    rng = random.Random(seed)
    _, faults = draw(rng)
    faults = replace(faults, machines=MACHINES, slots=4, max_machines=16, shards=min(2, faults.shards))
    faults = replace(faults, scale_every=rng.choice([NEVER, 80.0, 80.0]))
    switch_every = rng.choice([NEVER, 150.0]) if grow == "replicas" else NEVER
    return GrowingSimulation(seed, draw_problem(rng, grow), faults, switch_every)


def with_wrong_weights(seed: int, grow: Grow | None) -> GrowingSimulation:
    """A schedule in which a replica's weights change by themselves, so that steps are computed again."""
    rng = random.Random(seed)
    problem = draw_problem(rng, grow)
    problem = replace(problem, settings=replace(problem.settings, check_share=0.0))
    faults = Faults(rng.choice([3, 5]), machines=MACHINES, takeover_every=rng.choice([NEVER, 80.0]))
    name = "r0@x" if problem.settings.sites else "r0"
    return GrowingSimulation(seed, problem, faults, corrupt={name: rng.randint(1, 12 if grow == "noise" else 4)})
