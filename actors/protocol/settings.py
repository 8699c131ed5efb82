"""What the state machine knows of a run before its first event: the configuration, and how a step is committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from actors.protocol.member import Member
from actors.protocol.messages import Action, Item
from actors.protocol.tolerance import Tolerance
from zoray.ledger.commits import Pace
from zoray.ledger.evaluation import LOSS, Metric
from zoray.schema.plan import Extent
from zoray.spsa.methods.probes import StepUpdate
from zoray.step.pacing.pace import Pacing, Stride, completes_interval, progress_at
from zoray.step.records import Kind, PassResult, Step


class Commits(Protocol):
    """What the protocol needs of a step's arithmetic. `zoray.step.step.Committer` implements it."""

    def at(self, extent: Extent) -> Commits:
        """Return the committer of a step with this extent. Only a run with `Settings.pacing` asks for one."""

    @property
    def passes(self) -> list[range]:
        """Return the directions or examples of each pass."""

    def runs_alone(self, part: int) -> bool:
        """Return whether a sharded replica must run this pass alone, and not one other pass in each process."""

    def defect(self, part: int, result: PassResult) -> str | None:
        """Describe what is malformed in the message of a pass, or return None."""

    @property
    def adds_early(self) -> bool:
        """Return whether `add_early` does anything."""

    def add_early(self, results: Sequence[PassResult | None]) -> None:
        """Begin to sum the passes that have arrived, while others are still `AWAITED`. The commit stays the same."""

    def commit(self, step: Step, results: Sequence[PassResult | None]) -> StepUpdate:
        """Return the commit of a step. `results` has None for a pass that is left out, as when its site is away."""


@dataclass(frozen=True, slots=True)
class Settings:
    """What the state machine needs of the configuration. Times are in seconds.

    Attributes:
        learning_rate: Function from the run's progress before a step to that step's learning rate.
        eval_batches, eval_unit: Number of items in an evaluation (0 without one), and their name in messages: "batches"
            or "sites".
        snapshot_timeout: Minimum timeout for writing a snapshot. Object stores can be slow.
        keeps_batches: Whether all steps have the same batches, and replicas cache their features, as for a linear
            probe. The replica that has cached a batch, its *reader*, runs it again much faster than any other.
        metric: What the loss stands for in messages, such as a reward.
        check_share: Share of the time that may go into repeating passes to check them.
        sites, site_timeout: Names of the sites, and the longest wait for one that is away. `attend` uses both.
        owners: For passes and for eval items, the owner of each `part`. All other items have the unnamed owner.
        offloads: Whether results are summed and compared in a thread (`Compute`), and not within `transition`.
        attend: Function that takes the work of absent sites out of the step, and puts it back when they return.
            It gets the `State`, the time and the list of actions. Default: one that does nothing.
        pacing: What decides the size of each step. Without it, all steps have the committer's passes.
        saves_results: Whether the last step and every evaluated step get a snapshot, since any of them may be the best.
        delay: Number of steps after the one in progress whose passes may run already.
        trusted_check_share: Share of the time for checks while no guest takes part. None keeps `check_share`.
        is_repeatable: Whether a pass gives the same bits on like machines, and repeating it costs only time.
        results_vary: Whether honest results of a pass may differ beyond any tolerance, as generated text does.
        interim_steps: Steps between the evaluations of a run without `eval_steps` (`zoray.run.interim`).
    """

    max_steps: int
    committer: Commits
    learning_rate: Callable[[float], float]
    weight_decay: float = 0.0
    eval_steps: int | None = None
    eval_batches: int = 0
    save_steps: int | None = None
    snapshot_timeout: float = 0.0
    keeps_batches: bool = False
    metric: Metric = LOSS
    check_share: float = 0.0
    tolerance: Tolerance = field(default_factory=Tolerance)
    sites: tuple[str, ...] = ()
    site_timeout: float | None = None
    owners: dict[Kind, tuple[str, ...]] = field(default_factory=dict)
    offloads: bool = False
    attend: Callable[[Any, float, list[Action]], None] = lambda state, now, actions: None
    eval_unit: str = "batches"
    pacing: Pacing | None = None
    saves_results: bool = False
    delay: int = 0
    trusted_check_share: float | None = None
    is_repeatable: bool = False
    interim_steps: int | None = None
    results_vary: bool = False

    def owner(self, item: Item) -> str:
        """Return the owner whose data an item needs."""
        return self.owners[item.kind][item.part] if item.kind in self.owners else ""

    def may_run(self, member: Member, item: Item) -> bool:
        """Return whether a replica has the data that an item needs."""
        return self.owner(item) in ("", member.owner)

    def evaluates(self, step: int, last: Pace | None = None) -> bool:
        """Return whether the weights at `step` are evaluated: at the start, at the end, and every `eval_steps`.

        Args:
            last: Pace of the previous commit. If the batch size has changed, `eval_steps` counts progress, not steps.
        """
        if self.eval_batches == 0:
            return False
        is_due = self.eval_steps is not None and completes_interval(step, last, self.eval_steps)
        return step == 0 or is_due or progress_at(step, last) >= self.max_steps

    def has_interim(self, step: int, last: Pace | None = None) -> bool:
        """Return whether `interim_steps` asks for an evaluation of the weights at `step`."""
        return self.interim_steps is not None and completes_interval(step, last, self.interim_steps)

    def at(self, extent: Extent) -> Settings:
        """Return the settings of a step with this extent. Each owner has equally many passes in it."""
        committer = self.committer.at(extent)
        owners = dict(self.owners)
        if Kind.PASS in owners:
            names = dict.fromkeys(owners[Kind.PASS])
            owners[Kind.PASS] = tuple(name for name in names for _ in range(len(committer.passes) // len(names)))
        return replace(self, committer=committer, owners=owners)

    def sized(self, step: int, last: Pace | None, workers: int, reached: int = 0) -> tuple[Stride, Settings]:
        """Return a step's size as a `Stride`, and the settings for that size. `Pacing.stride` has the arguments."""
        if self.pacing is None:
            return Stride(start=step), self
        stride = self.pacing.stride(step, last, workers, reached)
        return stride, self.at(stride.extent) if stride.is_recorded and stride.extent.size else self
