"""A replica: one copy of the model, which runs passes (micro-batches) and applies commits (optimizer steps)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

import torch
from torch import nn

from zoray.errors import NumericsError
from zoray.ledger.commits import Commit, float32
from zoray.ledger.header import Header
from zoray.model.backward.runner import BackwardRunner
from zoray.model.forward.batch import Batch, batch_device
from zoray.model.forward.loss import LossFunction, RowLosses
from zoray.model.forward.objective import Objective
from zoray.model.forward.prober import Losses, Prober
from zoray.model.forward.self_check import SelfCheck
from zoray.model.forward.self_check.probers import MakeProber as MakeProber
from zoray.model.forward.self_check.probers import Probers
from zoray.model.forward.slots import Point
from zoray.model.gpu_path import GpuPath
from zoray.model.weights.digests import base_digest, digests_by_owner
from zoray.shards.base import Reader, Resident, WeightStore
from zoray.shards.history import WeightHistory
from zoray.shards.optimizer_state import OptimizerState
from zoray.shards.turns import alone
from zoray.spsa.directions import Directions, make_layout, trainable_parameters
from zoray.spsa.methods.probes import MeanLoss, ProbeResult, one_sided_probe, two_sided_probe
from zoray.spsa.update.digest import moments_digest, tensor_digest
from zoray.spsa.update.reference import Shard
from zoray.system.transfers import are_equal


class Replica:
    """One copy of a model's weights, which measures slopes and applies commits.

    Replicas that apply the same commits have the same weights, bit for bit. A *slope* is a projected gradient: the
    derivative of the loss along a seeded direction.

    Args:
        model: Any module. Its parameters that require a gradient are trained in place, and must be float32, bfloat16 or
            float16. It is put in eval mode.
        run_seed: Seed of the directions and of stochastic rounding, below 2^64. Default: 0.
        loss: Function from (model, batch) to `RowLosses`. Default: None, for the model's loss on the batch's `labels`.
        objective: What to minimize and evaluate in place of the loss, such as a reward. Default: None.
        memory: Factory of the weight store, which keeps the weights whole, streamed or sharded. With shards, all
            processes must call the same methods in the same order; only a probe's direction and batch may differ.
            Default: all weights stay on their device.
        engine: Factory of a run's inference server, which runs the model in place of this process. Default: None.
        optimizer: `make_state` of the optimizer whose commits the replica applies. Default: None, for SPSA and `Muon`.
        delay: Number of steps by which passes may run ahead of the commits (the run file's `delay`). The replica then
            also keeps the trained weights of its last steps. Default: 0.

    Attributes:
        step: Number of commits applied. Within `predicted`, the step of the pass.
        self_check: The result of `run_self_check`, or None before the first probe.
        incomplete_update: Whether an update or a load failed halfway, and left a mix of old and new weights.

    Raises:
        ModelError: The model has nothing to train, or a parameter that cannot be trained.

    Example:
        One replica measures four slopes. Another applies only the commit, and gets the same weights:

        >>> import copy
        >>> replica = zoray.Replica(model)
        >>> follower = zoray.Replica(copy.deepcopy(model))
        >>> probes = [replica.probe(0, direction, batch, epsilon=1e-3) for direction in range(4)]
        >>> commit = zoray.commit(0, probes, learning_rate=1e-4)
        >>> replica.apply(commit)
        >>> replica.digest() == follower.digest()
        False
        >>> follower.apply(commit)
        >>> replica.digest() == follower.digest()
        True
    """

    has_base = True
    """Whether the model has its frozen weights too. Without them, the replica can only apply commits."""

    def __init__(
        self,
        model: nn.Module,
        run_seed: int = 0,
        *,
        loss: LossFunction | None = None,
        objective: Objective | None = None,
        memory: Callable[[nn.Module, Directions], WeightStore] = Resident,
        engine: MakeProber | None = None,
        optimizer: Callable[[WeightStore], OptimizerState | None] | None = None,
        delay: int = 0,
    ) -> None:
        self.model = model.eval()
        self.layout = make_layout(trainable_parameters(model))
        self.directions = Directions(self.layout, run_seed)
        self.memory = memory(model, self.directions)
        self.optimizer = (optimizer(self.memory) if optimizer else None) or OptimizerState()
        self.delay = delay
        self._history = WeightHistory(self.memory, delay, self.optimizer.set_delay(delay) if delay else 0.0)
        self._is_predicted = False
        self.step = 0
        self.incomplete_update = False
        self.probers = Probers(self.model, self.directions, self.memory, objective or Objective(), loss, engine)
        self.shares_prefixes = False  # whether `losses` and `evaluate` run rows as a tree where that pays
        self.gpu_path = GpuPath(self.model, self.memory)
        self._runner: BackwardRunner | None = None
        self._center: tuple[Batch, MeanLoss] | None = None
        self._last_center: dict[int, tuple[Batch, MeanLoss] | None] = {}  # with a delay: `_center` by step

    @property
    def objective(self) -> Objective:
        """Return what the replica minimizes and evaluates. Setting another one discards the self-check."""
        return self.probers.objective

    @objective.setter
    def objective(self, objective: Objective) -> None:
        self.probers = replace(self.probers, objective=objective)

    @property
    def self_check(self) -> SelfCheck | None:
        """Return the result of `run_self_check`, or None before the first probe."""
        return self.probers.result

    def run_self_check(self, batch: Batch, *, perturbed: Collection[str] | None = None) -> SelfCheck:
        """Try the faster ways to run perturbed forwards on a batch, and keep those that give the right losses.

        The main one is to run several directions in one forward. The first probe calls this. In a run, every replica
        calls it with the run's first batch.

        Args:
            perturbed: Names of the trained parameters that directions perturb. Default: None, for all.
        """
        return self.probers.check(batch, perturbed)

    def adopt_self_check(self, header: Header) -> None:
        """Follow the self-check in a ledger's header, even if this replica's own had another result.

        The self-check compares losses to decide whether directions can share a forward. Their last bits depend on the
        device, so two replicas can decide differently. All replicas of a run must use the same way.

        Raises:
            RunError: The run's directions share a forward, and this replica cannot run the model like that.
        """
        if self.probers.adopt(header["identity"]["proof"].get("by_row")):
            self._forget_centers()

    def probe(
        self,
        step: int,
        direction: int,
        batch: Batch,
        epsilon: float,
        *,
        one_sided: bool = False,
        curvature: bool = False,
    ) -> ProbeResult:
        """Measure the slope of the loss L along one random direction z. The weights theta do not change.

        The slope is (L(theta + epsilon z) - L(theta - epsilon z)) / (2 epsilon).

        Args:
            step: Number of the step. With `direction`, it seeds z.
            direction: Number of the direction in the step, from 0.
            batch: Inputs of the model, with `labels`.
            epsilon: Size of the perturbation. Each entry of z is 1 or -1, so each weight moves by epsilon.
            one_sided: Whether to compare theta + epsilon z with theta, not with theta - epsilon z. Default: False.
            curvature: Whether to also measure the second derivative along z, with one more loss. Default: False.
        """
        return self.run_pass(step, [direction], [batch], epsilon, one_sided=one_sided, curvature=curvature)[0]

    def run_pass(
        self,
        step: int,
        directions: Sequence[int],
        batches: Sequence[Batch],
        epsilon: float,
        *,
        one_sided: bool = False,
        curvature: bool = False,
    ) -> list[ProbeResult]:
        """Measure the slopes along several directions, in one forward if the model allows it.

        Each direction has a batch of its own. `one_sided` compares with the loss at the unperturbed weights, and
        needs equal batches. `curvature` also measures the second derivative, along the first direction only.
        """
        if one_sided:
            return one_sided_probes(self, step, directions, batches, epsilon)
        return two_sided_probes(self, step, directions, batches, epsilon, curvature)

    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the loss at each point, on that point's batch.

        A point is ((step, direction), sign), and stands for the weights theta + sign * epsilon * z.
        """
        self._require_complete()
        prober = self._set_up(self.probers.perturbed(batches[0]))
        with self.memory.forwards():
            return prober.losses(points, batches, epsilon)

    def center_loss(self, batch: Batch) -> MeanLoss:
        """Return the loss at the unperturbed weights. It is cached, so that all directions on a batch share it."""
        with alone():
            if self._center is None or not _same_batch(self._center[0], batch):
                self._center = dict(batch), self.losses([((self.step, 0), 0)], [batch], 0.0)[0]
            return self._center[1]

    def backward_runner(self, batch: Batch, losses: Losses | None = None) -> BackwardRunner:
        """Return the object that runs backward passes. The first call creates it.

        Args:
            batch: Batch with which the first call finds out how the model computes its loss.
            losses: The model's loss function, if it is known already. Default: None.
        """
        if losses is not None:
            self.probers.use_losses(losses)
        plain = self._unperturbed(batch)
        if self._runner is None:
            self._runner = BackwardRunner(self.model, self.memory, plain.run, self.objective)
            self._runner.device = batch_device(batch)
        return self.prepared_runner

    @property
    def prepared_runner(self) -> BackwardRunner:
        """Return the object that runs backward passes, after `backward_runner` has made it."""
        self._require_complete()
        assert self._runner is not None
        self._runner.kernels = self.gpu_path.kernels
        self._runner.graphs = self.gpu_path.graphs
        return self._runner

    def loss_function(self, batch: Batch) -> Losses:
        """Return the function from a batch to its `RowLosses` that passes use. Call that within `memory.forwards()`."""
        return self._unperturbed(batch).run

    def use_loss_function(self, losses: Losses) -> None:
        """Take the model's `loss_function`, which is known already, and so save the forwards that find it."""
        if self.probers.engine is None:  # an engine's prober has its own
            self.probers.use_losses(losses)

    def evaluate(self, batch: Batch) -> RowLosses:
        """Return the losses of a batch's rows at the current weights, without gradients."""
        prober = self._set_up(self._unperturbed(batch))
        with self.memory.forwards():
            return prober.evaluate(batch)

    @contextmanager
    def predicted(self, step: int) -> Iterator[None]:
        """Within the context, give the model the weights at which the passes of `step` run.

        Without a delay, these are the current weights, and nothing happens. With a delay, they are extrapolated from
        the commits before `step - delay` (`shards.history`). So a pass has the same result on a replica at any step
        from `step - delay` to `step`.

        Raises:
            NumericsError: The replica's step is outside that range, or its processes were given different steps.
        """
        if not self.delay or self._is_predicted:  # an estimator may run another's pass within its own
            yield
            return
        held = self.step
        back = self._steps_back(step)
        predicted, committed = self._history.prediction(back)
        try:
            self._is_predicted = True
            self.step = step
            self.optimizer.steps_back = back
            self._center = self._last_center.get(step)
            self._history.write(predicted)
            yield
        finally:
            self.incomplete_update = True
            self._is_predicted = False
            self.step = held
            self.optimizer.steps_back = 0
            self._last_center = {step: self._center}
            self._center = None
            self._history.write(committed)
            self.incomplete_update = False

    def apply(self, commits: Commit | Sequence[Commit]) -> None:
        """Apply one commit, or consecutive commits, to the weights. Commits that are already applied are skipped.

        Raises:
            NumericsError: A commit is missing, or an earlier update failed halfway.
        """
        given = [commits] if isinstance(commits, Commit) else commits
        missing = [commit for commit in given if commit.step >= self.step]
        steps = [commit.step for commit in missing]
        if steps != list(range(self.step, self.step + len(missing))):
            what = f"The replica is at step {self.step} and was given the commits of steps {steps}."
            raise NumericsError(what, advice="give it every commit, in order")
        self._require_complete()
        self.optimizer.check(missing)
        self._forget_centers()
        at_once = max(0, len(missing) - len(self._history))
        try:
            if at_once:
                self.optimizer.apply(missing[:at_once], self.memory)
            for commit in missing[at_once:]:
                self._history.keep()
                self.optimizer.apply([commit], self.memory)
        except BaseException:
            self.incomplete_update = bool(missing)
            raise
        self.step += len(missing)

    @property
    def moments(self) -> Mapping[str, torch.Tensor]:
        """Return the optimizer's moments by name. Only a `SlopeOptimizer`, such as `AdamW`, has any."""
        return self.optimizer.moments | self.optimizer.earlier if self.delay else self.optimizer.moments

    def shards(self) -> list[Shard]:
        """Return the weights that this process saves in a snapshot (checkpoint).

        These are its shards of the trained weights, and with a delay also those of the last steps.
        """
        return [*self.memory.shards(), *self._history.shards()]

    def digest(self) -> int:
        """Return a 64-bit checksum of the trained weights and the optimizer's moments, to compare replicas."""
        self._require_complete()
        earlier = sum(tensor_digest(shard.spec.name, shard.values, shard.start) for shard in self._history.shards())
        return self.total_digest(self.memory.digest() + earlier, self.moments)

    def total_digest(self, of_shards: int, moments: Mapping[str, torch.Tensor]) -> int:
        """Return the digest of the whole replica, given `of_shards`, the digest of this process's weights.

        Every process has a copy of the moments. Equal copies count once, and a copy that differs changes the result.
        """
        if self.memory.runs_jointly:
            return self._total(0, of_shards + moments_digest(moments))
        return self._total(of_shards, moments_digest(moments))

    def _total(self, of_part: int, of_copy: int) -> int:
        of_first_rank = self.memory.total(of_copy if self.memory.rank == 0 else 0)
        return (self.memory.total(of_part + of_copy - of_first_rank) + of_first_rank) % 2**64

    def base_digest(self, by_index: bool = True) -> int:
        """Return a checksum of all current parameters and persistent buffers, trained or frozen.

        Args:
            by_index: Whether to hash the index of each weight. A ledger's header has the faster checksum without that.
        """
        memory = self.memory
        memory.free_copies()
        if not memory.runs_jointly:
            return memory.total(base_digest(self.model, by_index))
        by_owner = digests_by_owner(self.model, memory, by_index)
        return self._total(by_owner[memory.rank], by_owner[None])

    def load(self, read: Reader, step: int, moments: Mapping[str, torch.Tensor] | None = None) -> None:
        """Replace the weights and the optimizer's moments with those of a snapshot (checkpoint) of `step`."""
        self.incomplete_update = True
        self._forget_centers()
        self.memory.load(read)
        self._history.load(read)
        self.optimizer.load(moments or {})
        self.step = step
        self.incomplete_update = False

    def _steps_back(self, step: int) -> int:
        """Return how many of the replica's latest commits the passes of `step` must ignore, in a run with a delay."""
        self._require_complete()
        memory = self.memory
        # Each process predicts its own part, so the gathered weights would be a mix of the steps.
        if memory.total(int(memory.total(step) != memory.size * step)):
            what = "The processes of a sharded replica were given passes of different steps at the same time."
            raise NumericsError(what, where="delay", advice="give all of them the same step")
        needed = max(0, step - self.delay)
        if not needed <= self.step <= step:
            what = f"The replica is at step {self.step}, and a pass of step {step} needs one from {needed} to {step}."
            raise NumericsError(what, where="delay", advice="give it the commits up to one of these steps")
        return self.step - needed

    def _forget_centers(self) -> None:
        self._center = None
        self._last_center = {}

    def _set_up(self, prober: Prober) -> Prober:
        prober.shares_prefixes = self.shares_prefixes
        prober.kernels = self.gpu_path.kernels
        prober.graphs = self.gpu_path.graphs
        return prober

    def _unperturbed(self, batch: Batch) -> Prober:
        self._require_complete()
        return self.probers.unperturbed(batch)

    def _require_complete(self) -> None:
        if self.incomplete_update:
            what = "An update of this replica failed halfway, and its weights are those of no step."
            raise NumericsError(what, advice="make a new replica, or load a snapshot")


def two_sided_probes(
    replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch], epsilon: float, curvature: bool
) -> list[ProbeResult]:
    """Return the slope along each direction on its batch; with `curvature`, also the curvature along the first one."""
    addresses = [(step, direction) for direction in directions]
    points = [(address, sign) for address in addresses for sign in (1, -1)]
    batch_of_point = [batch for batch in batches for _ in (1, -1)]
    if curvature:
        # A sign of 0 gives L(theta) through the same kernels as the other two losses, so their rounding errors cancel.
        points.append((addresses[0], 0))
        batch_of_point.append(batches[0])
    losses = replica.losses(points, batch_of_point, epsilon)
    pairs = zip(addresses, losses[::2], losses[1::2], strict=False)
    probes = [two_sided_probe(*address, plus, minus, epsilon) for address, plus, minus in pairs]
    if curvature:
        second_difference = losses[0].loss + losses[1].loss - 2 * losses[-1].loss
        probes[0] = replace(probes[0], curvature=float32(second_difference / epsilon**2))
    return probes


def one_sided_probes(
    replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch], epsilon: float
) -> list[ProbeResult]:
    """Return (L(theta + epsilon z) - L(theta)) / epsilon for each direction z. All batches must be equal."""
    plus = replica.losses([((step, direction), 1) for direction in directions], batches, epsilon)
    center = replica.center_loss(batches[0])
    return [
        one_sided_probe(step, direction, loss, center, epsilon)
        for direction, loss in zip(directions, plus, strict=True)
    ]


def _same_batch(one: Batch, other: Batch) -> bool:
    return one.keys() == other.keys() and all(are_equal(one[name], tensor) for name, tensor in other.items())
