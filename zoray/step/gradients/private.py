"""The stages of a private run. A step samples once, clips each example, and adds one noise to their sum.

Noise for each of several passes would cost accuracy, and sums without noise must not reach the coordinator. So with
`privacy.parts`, each pass leaves its part of the sum in the key's place and replies only that it is done. A joining
pass then adds the parts and the noise. With one part, the step's only pass does all of it.
"""

from __future__ import annotations

import json
import logging
import math
from abc import abstractmethod
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, NamedTuple, Self, cast

from zoray.errors import NumericsError
from zoray.ledger.header import Prepared
from zoray.schema import RunConfig
from zoray.schema.plan import DirectionPlan
from zoray.spsa.methods.probes import ProbeResult
from zoray.step.codecs.base import Codec, WrappingCodec, is_size
from zoray.step.gradients.backprop import Backprop
from zoray.step.gradients.base import Data, Estimator
from zoray.step.gradients.losses import Likelihood
from zoray.step.gradients.spsa import Spsa
from zoray.step.records import NO_SLOPE, EncodedGradient, Gradient, PassResult, Work
from zoray.step.rollouts.source import Source

if TYPE_CHECKING:
    import torch
    from torch import nn

    from zoray.model.backward.per_example import PerExample
    from zoray.model.forward.batch import Batch
    from zoray.model.forward.loss import RowLosses
    from zoray.model.replica import Replica
    from zoray.privacy.budget import Budget
    from zoray.privacy.parts import Parts
    from zoray.step.batches import Batches
    from zoray.step.gradients.curator import Curator

_PROBE_ROWS = 128

_DONE = PassResult((), 0.0, 0.0)
"""The message of a pass that has computed a part."""


class PrivateSum[Measured](NamedTuple):
    """A sum that is charged to a budget.

    Attributes:
        parts: Its parts in the key's store, and its name there.
        value: The noised gradient, or the bytes that were sent of it when the step ran before.
    """

    budget: Budget
    parts: Parts
    value: Measured | bytes


class Private[Samples, Measured](Estimator[Samples, PrivateSum[Measured] | None]):
    """Clips a vector for each example of a secret sample, and adds noise to their sum. It serves one replica."""

    def __init__(self, inner: Estimator[Samples, Measured], config: RunConfig) -> None:
        self.inner = inner
        self._config = config

    @abstractmethod
    def vectors(self, replica: Replica, source: Source[Samples], examples: Sequence[Batch]) -> Iterator[torch.Tensor]:
        """Yield a vector for each example, in any order, as rows of matrices."""

    @abstractmethod
    def size(self, replica: Replica) -> int:
        """Return the length of such a vector."""

    @abstractmethod
    def of_mean(self, step: int, mean: torch.Tensor) -> Measured:
        """Return the noised mean of the vectors as the inner estimator's result."""

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        self.inner.narrow(model, new)

    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        """Note the data and the base weights, on which every secret depends."""
        from zoray.step.gradients.curator import bind_model

        self._data = cast("Batches", data)
        self._base_digest = replica.base_digest()
        bind_model(self._config, self._base_digest)
        return self.inner.prepare(replica, data, header)

    def for_ledger(self, header: Prepared) -> Self:
        """Follow what was recorded when the run began, and keep what `prepare` has found."""
        self.inner = self.inner.for_ledger(header)
        return self

    @cached_property
    def curator(self) -> Curator:
        """Return the holder of the key and the budget. It needs `prepare`."""
        from zoray.step.gradients.curator import Curator

        return Curator(self._config, self._data.task)

    def measure(self, replica: Replica, work: Work, source: Source[Samples]) -> PrivateSum[Measured] | None:
        """Charge the step's sum, and compute it unless it was sent before. A pass that computes a part returns None."""
        from zoray.step.gradients.curator import Summands

        curator = self.curator
        curator.check_size(replica.step, work.members.stop)
        draw = curator.draw(replica, self._base_digest)
        sent = curator.charge(replica, draw)
        summands = Summands(self._data, partial(self.vectors, replica, source), self.size(replica))
        if draw.parts.count > 1 and work.members:
            curator.store_part(replica, draw, work.part, summands)
            return None
        value = sent or self.of_mean(work.step, curator.noised_mean(replica, draw, summands))
        return PrivateSum(curator.budget, draw.parts, value)

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        return self.inner.evaluate(replica, batch)

    @property
    def has_own_evaluation(self) -> bool:
        return self.inner.has_own_evaluation

    def plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        """Run the first batch, because the sample is secret."""
        return self.inner.plain_pass(replica, [self._data.first()])


class PrivateBackprop[Samples](Private[Samples, Gradient]):
    """DP-SGD's gradient (Abadi et al. 2016).

    Attributes:
        together: What runs several examples in one backward pass, if `prepare` has found that this is possible.
    """

    inner: Backprop[Samples]
    together: PerExample | None = None

    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        """Find out too whether examples can share a backward pass on this machine."""
        from zoray.model.backward.per_example import PerExample
        from zoray.model.forward.self_check.questions import on_all_shards
        from zoray.model.weights.checks import max_positions

        prepared = super().prepare(replica, data, header) | {"packed": False}
        inner = self.inner.for_ledger(header)
        # `PerExample` calls no method of a subclass.
        if self._config.plan.rows > 1 and type(self.inner.loss) is Likelihood:
            together = PerExample(replica.model, replica.memory, max_positions(replica.model))
            alone = partial(gradient_alone, inner, replica, inner.loss.source())
            if on_all_shards(replica.memory, together.keeps_rows_apart(replica.prepared_runner, data.first(), alone)):
                self.together = together
            else:
                logging.getLogger(__name__).warning("with this model and dtype, each example takes a backward pass")
        return prepared

    def vectors(self, replica: Replica, source: Source[Samples], examples: Sequence[Batch]) -> Iterator[torch.Tensor]:
        """Yield the gradients of the examples' mean losses."""
        from zoray.model.forward.batch import batch_device

        inner = self.inner
        if self.together is None:
            yield from (gradient_alone(inner, replica, source, example) for example in examples)
            return
        runner = inner.set_up(replica.prepared_runner)
        for batch in self.together.batches(examples, self._config.plan.rows):
            checkpointing = inner.checkpointing and not inner.has_room(runner, batch)
            run = partial(self.together.gradients, runner, batch, checkpointing)
            yield runner.determinism.run(batch_device(batch), run)

    def size(self, replica: Replica) -> int:
        return replica.layout.numel

    def of_mean(self, step: int, mean: torch.Tensor) -> Gradient:
        """Return the mean as the sum over a batch of the first size, with a loss of 0: the true one stays unknown."""
        return Gradient((mean * self._config.batch_size).float(), 0.0, self._config.batch_size)


def gradient_alone[Samples](
    backprop: Backprop[Samples], replica: Replica, source: Source[Samples], example: Batch
) -> torch.Tensor:
    """Return the gradient of an example's mean loss, (1, weights)."""
    gradient = backprop.gradient(replica, replica.step, source, example)
    return gradient.values[None] / max(1, int(gradient.targets))


class PrivateProbe[Samples](PrivateBackprop[Samples]):
    """The same for a linear probe. Its examples are features, and it computes their gradients itself."""

    def prepare(self, replica: Replica, data: Data, header: Prepared) -> Prepared:
        """Prepare without trying shared backward passes."""
        return Private.prepare(self, replica, data, header)

    def vectors(self, replica: Replica, source: Source[Samples], examples: Sequence[Batch]) -> Iterator[torch.Tensor]:
        from zoray.model.forward.batch import join_batches

        row_gradients = cast("Callable[[Batch], torch.Tensor]", replica.model.row_gradients)
        rows = 1 if self._config.plan.rows == 1 else _PROBE_ROWS  # alone, no example changes another's rounding
        for first in range(0, len(examples), rows):
            yield row_gradients(join_batches(examples[first : first + rows]))


class PrivateSpsa(Private["Batch", list[ProbeResult]]):
    """Measures all directions on one sample, and clips the RMS of each example's slopes (Zhang et al. 2024)."""

    inner: Spsa

    def vectors(self, replica: Replica, source: Source[Batch], examples: Sequence[Batch]) -> Iterator[torch.Tensor]:
        """Yield each example's slopes, scaled so that their norm estimates that of its gradient."""
        import torch

        forwards = DirectionPlan(self.size(replica), self._config.directions_per_pass).passes
        for example in examples:
            probes = [self.inner.probes(replica, replica.step, part, [example] * len(part)) for part in forwards]
            yield torch.tensor([[probe.slope for part in probes for probe in part]]) / math.sqrt(self.size(replica))

    def size(self, replica: Replica) -> int:
        return self.curator.size_at(replica.step)

    def of_mean(self, step: int, mean: torch.Tensor) -> list[ProbeResult]:
        """Return the slopes, with a loss of 0: the true one stays unknown."""
        slopes = (mean * math.sqrt(len(mean))).tolist()
        return [ProbeResult(step, k, slope, 0.0) for k, slope in enumerate(slopes)]


@dataclass(frozen=True)
class PrivateCodec[Measured, Combined](WrappingCodec[PrivateSum[Measured] | None, Combined, Codec[Measured, Combined]]):
    """Records each message in the key's store before it is sent, so that a repeated step releases nothing new."""

    parts: int = 1

    def encode(self, replica: Replica, step: int, measured: PrivateSum[Measured] | None) -> PassResult:
        """Return the message that the key has recorded, with the epsilon that is spent. That of a part is empty."""
        if measured is None:
            return _DONE
        budget, parts, value = measured
        is_first = False
        if not isinstance(value, bytes):
            content = _as_bytes(_require_finite(self.inner.encode(replica, step, value)))
            is_first = budget.released(parts.name) is None  # else the parts of the next step may be there already
            value = budget.release(parts.name, content)
        parts.delete(everything=is_first)
        return replace(_from_bytes(value), epsilon=budget.epsilon)

    def defect(self, result: PassResult, members: range) -> str | None:
        """Require an epsilon too, and nothing of a part."""
        if self.parts > 1 and members:
            is_empty = result.epsilon is None and result.sketches is None and not result.slopes
            return None if is_empty else "a result for a part of a sum"
        has_epsilon = result.epsilon is not None and is_size(result.epsilon)
        return self.inner.defect(result, members or range(members.stop)) if has_epsilon else "no valid epsilon"

    def combine(self, step: int, results: Sequence[PassResult], shares: Sequence[float] = ()) -> Combined:
        """Combine the message of each data set's last pass. They are private already."""
        passes = 1 if self.parts == 1 else self.parts + 1
        return self.inner.combine(step, results[passes - 1 :: passes], shares)

    def signal_share(self, combined: Combined) -> float:
        """Return NaN. Replicas plan the sizes of all steps on that, and a noised sum would measure its own noise."""
        return math.nan


def _require_finite(result: PassResult) -> PassResult:
    """Return the message of a noised sum, which is finite for any data. The key would repeat a faulty one forever."""
    if NO_SLOPE in result.slopes or (result.sketches is not None and not result.sketches.targets):
        advice = "replace this machine, which computes wrongly unless privacy.clip is too large for float32"
        raise NumericsError("The noised sum is not finite.", advice=advice).free_of_data()
    return result


def _as_bytes(result: PassResult) -> bytes:
    """Return the JSON that a key stores: [slopes, scale, null] for SPSA, [[], RMS, rounded gradient] for backprop."""
    sketches = result.sketches
    if sketches is None:
        return json.dumps([result.slopes, result.scale, None]).encode()
    rounded = [sketches.targets, b64encode(sketches.scales).decode(), b64encode(sketches.slopes).decode()]
    return json.dumps([[], result.gradient_rms or 0.0, rounded]).encode()


def _from_bytes(content: bytes) -> PassResult:
    slopes, size, rounded = json.loads(content)
    if rounded is None:
        return PassResult(tuple(slopes), size, 0.0)
    sketches = EncodedGradient(rounded[0], b64decode(rounded[1]), b64decode(rounded[2]))
    return PassResult((), 0.0, 0.0, sketches=sketches, gradient_rms=size)
