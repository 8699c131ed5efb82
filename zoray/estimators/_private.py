"""The estimators of a private run. A step has one pass, which samples, clips and adds noise by itself.

Noise for each of several passes would cost accuracy, and sums without noise must not leave a replica.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from zoray.estimators.backprop import Backprop
from zoray.estimators.two_sided import TwoSided
from zoray.ledger._header import Header
from zoray.losses.likelihood import Likelihood
from zoray.methods.passes import PassResult
from zoray.methods.step import ProbeResult
from zoray.optimizers.base import Plan

if TYPE_CHECKING:
    import torch

    from zoray.data.base import Task
    from zoray.estimators._curator import Curator
    from zoray.forward.batch import Batch
    from zoray.replica import Replica
    from zoray.schema import RunConfig

_ONE_PASS = "a private step has one pass, so further replicas are spares"

_LOWEST_PROBE_RATE = 0.02
"""A tenth of a probe's default, and several times any default of LoRA."""

_PROBE_ROWS = 128


@dataclass(frozen=True)
class PrivateBackprop(Backprop):
    """DP-SGD's gradient (Abadi et al. 2016), for an optimizer on slopes. `pass_size` examples run at a time."""

    more_passes = _ONE_PASS

    @property
    def passes(self) -> list[range]:
        return [range(self.batch_size)]

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        """Find out too whether examples can share a backward pass on this machine."""
        from zoray.backward._per_example import PerExample
        from zoray.models.checks import max_positions

        replica._first_digest = replica.base_digest()
        header = super().prepare(replica, batch) | {"packed": False}
        if self.rows > 1 and type(self.loss) is Likelihood:
            together = PerExample(replica.model, replica.memory, max_positions(replica.model))
            alone = partial(self.for_ledger(cast(Header, header))._alone, replica)
            if together.keeps_rows_apart(replica.sketcher(batch), batch, alone):
                replica._per_example = together
            else:
                logging.getLogger(__name__).warning("with this model and dtype, each example takes a backward pass")
        return header

    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        def encode(mean: torch.Tensor) -> PassResult:
            taps = replica.sketcher({})._new_taps(step, self.ranks, mean.device)
            taps.sketches.copy_(mean * self.batch_size)
            return self.optimizer.encode(replica, step, Plan(self.ranks, self.units), taps, 0.0, self.batch_size)

        curator = cast("Curator", batches[0])
        return curator.release(replica, replica.layout.numel, partial(self.gradients, replica), encode)

    def gradients(self, replica: Replica, examples: Sequence[Batch]) -> Iterator[torch.Tensor]:
        """Yield the gradients of the examples' mean losses, as rows of matrices."""
        from zoray.forward.batch import batch_device

        together = replica._per_example
        if together is None:
            yield from (self._alone(replica, example) for example in examples)
            return
        for batch in together.batches(examples, self.rows):
            sketcher = self._sketcher(replica, batch)
            checkpointing = self.checkpointing and not self._has_room(sketcher, batch)
            run = partial(together.gradients, sketcher, batch, checkpointing)
            yield sketcher._determinism.run(batch_device(batch), run)

    def _alone(self, replica: Replica, example: Batch) -> torch.Tensor:
        loss, taps = self._gradient(replica, replica.step, example)
        return taps.sketches[None] / max(1, loss.targets)


@dataclass(frozen=True)
class PrivateProbe(PrivateBackprop):
    """The same for a linear probe. Its examples are features, and it computes their gradients itself."""

    @classmethod
    def warnings(cls, config: RunConfig) -> list[str]:
        """Warn of a rate that was chosen for LoRA."""
        if config.peak_rate >= _LOWEST_PROBE_RATE:
            return super().warnings(config)
        return [
            f"a private linear probe hardly learns at learning_rate {config.peak_rate:g}: leave that key out, or set "
            "trainable to lora, which such a rate suits"
        ]

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        replica._first_digest = replica.base_digest()
        return Backprop.prepare(self, replica, batch)

    def gradients(self, replica: Replica, examples: Sequence[Batch]) -> Iterator[torch.Tensor]:
        from zoray.forward.batch import join_batches

        probe: Any = replica.model
        rows = 1 if self.rows == 1 else _PROBE_ROWS  # alone, no example changes another's rounding
        for first in range(0, len(examples), rows):
            yield probe._row_gradients(join_batches(examples[first : first + rows]))


@dataclass(frozen=True)
class PrivateSpsa(TwoSided):
    """Measures all directions on one sample, and clips the RMS of each example's slopes (Zhang et al. 2024)."""

    more_passes = _ONE_PASS

    @property
    def passes(self) -> list[range]:
        return [range(self.directions)]

    @property
    def distinct_examples(self) -> int:
        return self.batch_size

    @property
    def rows(self) -> int:
        return min(4, self.batch_size)  # for evaluations and the self-check: a pass runs one example at a time

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        replica._first_digest = replica.base_digest()
        return super().prepare(replica, batch)

    def first_batch(self, task: Task) -> Batch:
        return task.batch(task.first(0, self.rows))

    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        def encode(mean: torch.Tensor) -> PassResult:
            slopes = (mean * math.sqrt(self.directions)).tolist()
            return PassResult.of([ProbeResult(step, k, slope, 0.0) for k, slope in enumerate(slopes)])

        return cast("Curator", batches[0]).release(replica, self.directions, partial(self.gradients, replica), encode)

    def gradients(self, replica: Replica, examples: Sequence[Batch]) -> Iterator[torch.Tensor]:
        """Yield each example's slopes, scaled so that their norm estimates that of its gradient."""
        import torch

        forwards = super().passes
        for example in examples:
            probes = [self.probes(replica, replica.step, part, [example] * len(part)) for part in forwards]
            yield torch.tensor([[probe.slope for part in probes for probe in part]]) / math.sqrt(self.directions)
