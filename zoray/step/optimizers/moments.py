"""The state of AdamW or another `SlopeOptimizer` on a replica: the moments, and how a commit changes the weights.

Before a gradient is quantized, each entry is divided by its *usual size*: a per-weight gradient scale, about sqrt(v).
Decoding multiplies by the same scale. Every process of a sharded replica keeps all moments, because each runs passes of
its own and needs all scales. With a delay of d, the gradient of step t uses the scales from the start of step t - d:
a replica may not have the later commits when it runs the pass.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, ClassVar, NamedTuple, Protocol

import numpy as np

from zoray.errors import LedgerError
from zoray.ledger.commits import HASH_SIZE, SLOPE_BLOCK, Commit, RoundedSlopes, float32, make_commit
from zoray.shards.optimizer_state import OptimizerState
from zoray.spsa.update import exact
from zoray.step.codecs.rounding import Rounding
from zoray.step.codecs.slopes import committed_gradient

if TYPE_CHECKING:
    import torch

    from zoray.shards.base import WeightStore
    from zoray.spsa.directions import Layout, ParamSpec
    from zoray.spsa.update.reference import Shard


_WORKING_BYTES = 36
"""Bytes of a step's temporary tensors, for each weight of a chunk."""

_CPU_CHUNK = 1 << 18
"""Number of weights that a step updates at a time on a CPU, few enough to stay in its cache."""

_GPU_CHUNK = 1 << 23
"""Number of weights that a step updates at a time on a GPU. With fewer, a kernel takes less time than its launch."""

_KEPT_SIZES = 1 << 23
"""Number of trained weights up to which their gradient scales are cached for all passes of a step, at 4 bytes each."""


class Rule(Protocol):
    """What `Moments` needs of an optimizer. `zoray.SlopeOptimizer` implements it, and describes each member."""

    moments: ClassVar[tuple[str, ...]]

    @property
    def bits(self) -> int: ...

    @property
    def max_grad_norm(self) -> float: ...

    @property
    def seed(self) -> int: ...

    def direction(self, gradient: torch.Tensor, moments: dict[str, torch.Tensor], count: int) -> torch.Tensor: ...

    def usual_size(self, moments: dict[str, torch.Tensor]) -> torch.Tensor | None: ...

    def repeated_share(self, steps: int) -> float: ...

    def __hash__(self) -> int: ...


class _Window(NamedTuple):
    """One chunk of the trained weights, and how to copy it between the parameters and a contiguous buffer.

    Attributes:
        chunk: The chunk's range of blocks.
        blocks: The buffer, (blocks, 128). All chunks share its memory.
        views: Flat views of the buffer, one for each entry of `parts`.
        parts: The pieces of parameters, or of their gradients, that lie in this chunk.
    """

    chunk: slice
    blocks: torch.Tensor
    views: list[torch.Tensor]
    parts: list[torch.Tensor]


class Moments(OptimizerState):
    """The state of a `SlopeOptimizer` in one process. It holds the moments, and applies commits to the weights.

    Each moment is one float32 matrix (blocks, 128) for all trained weights, so a step takes a few kernels however many
    parameters there are. Each parameter starts a new block, and its last block is padded with zeros. Parameters share
    no block, because quantization noise spreads over a block, and their gradients can differ by orders of magnitude.

    Args:
        in_chunks: Whether a step processes one *chunk* of blocks at a time. That bounds its temporary tensors, and
            changes no bit.
    """

    def __init__(self, rule: Rule, layout: Layout, device: str, *, in_chunks: bool) -> None:
        self._rule = rule
        self._device = device
        self._specs = layout.specs
        self._counts = [math.ceil(spec.numel / SLOPE_BLOCK) for spec in layout.specs]
        firsts = accumulate(self._counts, initial=0)
        self._starts = {spec.name: first * SLOPE_BLOCK for spec, first in zip(layout.specs, firsts, strict=False)}
        blocks = sum(self._counts)
        size = (_CPU_CHUNK if device == "cpu" else _GPU_CHUNK) // SLOPE_BLOCK if in_chunks else blocks
        self._chunks = [slice(first, min(first + size, blocks)) for first in range(0, blocks, size)]
        self.moments = {name: self._zeros(blocks) for name in rule.moments}
        # As in transformers' Trainer, biases and norms have no weight decay.
        self._decays = self._mask(lambda spec: len(spec.shape) > 1)
        self._sizes: dict[int, torch.Tensor | float] = {}
        self._earlier_sizes: list[torch.Tensor] = []  # with a delay; the latest first
        self._in_16_bits = {
            name: self._mask(lambda spec: spec.dtype == name)  # noqa: B023 (called at once)
            for name in {spec.dtype for spec in layout.specs} - {"float32"}
        }

    @property
    def fingerprint(self) -> str:
        """Return a digest (hex) of a few trial steps on this machine's CPU. It changes if the arithmetic does."""
        return f"{trial_digest(self._rule, 'cpu'):016x}"

    def set_delay(self, delay: int) -> float:
        self._earlier_sizes = [self._write_sizes(self._zeros(len(self._decays))) for _ in range(delay)]
        # One step further than the delay, as Nesterov's momentum looks: that damps the swings from old gradients.
        return self._rule.repeated_share(delay + 1)

    @property
    def earlier(self) -> dict[str, torch.Tensor]:
        return {f"usual size@-{back}": sizes for back, sizes in enumerate(self._earlier_sizes, 1)}

    def normalized_chunks(self, gradient: torch.Tensor) -> Iterator[torch.Tensor]:
        """Yield a flat gradient in chunks of shape (blocks, 128), with each entry divided by its gradient scale."""
        import torch

        if len(gradient) == len(self._decays) * SLOPE_BLOCK:
            for chunk in self._chunks:
                yield gradient.view(-1, SLOPE_BLOCK)[chunk].to(self._device) / self._units(chunk, self.steps_back)
            return
        parts = torch.split(gradient, [spec.numel for spec in self._specs])
        buffer = self._zeros(self._chunks[0].stop)
        for window in self._windows(buffer, zip(self._starts.values(), parts, strict=True)):
            if window.chunk.start:
                buffer.zero_()
            torch._foreach_copy_(window.views, window.parts)
            yield window.blocks / self._units(window.chunk, self.steps_back)

    def check(self, commits: Sequence[Commit]) -> None:
        """Do nothing: `gradient` checks each commit when it is applied."""

    def apply(self, commits: Sequence[Commit], memory: WeightStore) -> None:
        self.update(commits, list(memory.shards()))

    def update(self, commits: Sequence[Commit], shards: Sequence[Shard]) -> None:
        """Apply consecutive commits: update all moments, and the weights in these shards.

        Raises:
            LedgerError: A commit is of another optimizer or model.
        """
        places = ((self._starts[shard.spec.name] + shard.start, shard.values) for shard in shards)
        windows = self._windows(self._zeros(self._chunks[0].stop), places)
        for commit in commits:
            if commit.applied:
                self._step(windows, commit)
            else:
                self._keep_sizes()
        if len(self._chunks) == 1 and not self._earlier_sizes:
            self._usual_sizes(self._chunks[0])  # or the next pass would have to launch these kernels

    def load(self, moments: Mapping[str, torch.Tensor]) -> None:
        super().load(moments)
        self._sizes.clear()

    def gradient(self, commit: Commit) -> torch.Tensor:
        """Decode the gradient of a commit, (blocks, 128). It must be the next commit, because the scales change."""
        import torch

        slopes = commit.slopes
        if slopes is None or slopes.bits != self._rule.bits or len(slopes.scales) != len(self._decays):
            raise LedgerError(f"the commit of step {commit.step} belongs to another optimizer or another adapter")
        gradient = torch.empty(len(self._decays), SLOPE_BLOCK, device=self._device)
        parts = committed_gradient(slopes, self._rule.seed, commit.step, gradient.device, self._chunks)
        for chunk, part in zip(self._chunks, parts, strict=True):
            torch.mul(part, self._units(chunk, len(self._earlier_sizes)), out=gradient[chunk])
        return gradient

    def _step(self, windows: Sequence[_Window], commit: Commit) -> None:
        import torch

        from zoray.spsa.update.rounding import rounding_key, stochastic_round

        rule = self._rule
        gradient = self.gradient(commit)
        if commit.pace is not None:
            # A larger batch divides the gradient's squared norm by `gain`. Undo that, so that the moments and the
            # clipping threshold still fit the gradient.
            gradient *= float32(math.sqrt(commit.pace.gain))
        if rule.max_grad_norm:
            gradient *= min(1.0, rule.max_grad_norm / (exact.norm(gradient) + 1e-6))
        self._keep_sizes()
        self._sizes.clear()
        key = rounding_key(rule.seed, commit.step, "")
        for chunk, weights, views, parts in windows:
            direction = self._direction(chunk, gradient[chunk], int(commit.method_state[0]))
            if not parts:  # other processes hold these weights
                continue
            torch._foreach_copy_(views, parts)
            if commit.decay != 1:
                weights.mul_(torch.where(self._decays[chunk], commit.decay, 1.0))
            weights.sub_(direction * commit.eta)
            for dtype, mask in self._in_16_bits.items():
                rounded = stochastic_round(weights, getattr(torch, dtype), key, chunk.start * SLOPE_BLOCK)
                torch.where(mask[chunk], rounded.float(), weights, out=weights)
            torch._foreach_copy_(parts, views)

    def _direction(self, chunk: slice, gradient: torch.Tensor, count: int) -> torch.Tensor:
        """Update the moments of a chunk, and return its direction.

        The optimizer may assign new tensors to its dict of moments, so these are copied back.
        """
        if len(self._chunks) == 1:
            return self._rule.direction(gradient, self.moments, count)
        moments = self._moments_of(chunk)
        direction = self._rule.direction(gradient, moments, count)
        for name, values in moments.items():
            self.moments[name][chunk] = values
        return direction

    def _moments_of(self, chunk: slice) -> dict[str, torch.Tensor]:
        return self.moments if len(self._chunks) == 1 else {name: whole[chunk] for name, whole in self.moments.items()}

    def _units(self, chunk: slice, back: int) -> torch.Tensor | float:
        """Return a chunk's gradient scales as they were `back` commits ago."""
        return self._earlier_sizes[back - 1][chunk] if back else self._usual_sizes(chunk)

    def _keep_sizes(self) -> None:
        """With a delay, store this step's per-weight gradient scales, and drop the oldest."""
        if self._earlier_sizes:
            self._earlier_sizes.insert(0, self._write_sizes(self._earlier_sizes.pop()))

    def _write_sizes(self, blocks: torch.Tensor) -> torch.Tensor:
        for chunk in self._chunks:
            blocks[chunk] = self._usual_sizes(chunk)
        return blocks

    def _usual_sizes(self, chunk: slice) -> torch.Tensor | float:
        if chunk.start in self._sizes:
            return self._sizes[chunk.start]
        given = self._rule.usual_size(self._moments_of(chunk))
        # Dividing by 2^-24 puts typical gradients in the middle of the range that a block's scale byte covers.
        sizes = 2.0**-24 if given is None else given
        if len(self._chunks) == 1 or len(self._decays) * SLOPE_BLOCK <= _KEPT_SIZES:
            self._sizes[chunk.start] = sizes
        return sizes

    def _windows(self, buffer: torch.Tensor, places: Iterable[tuple[int, torch.Tensor]]) -> list[_Window]:
        """Return a `_Window` for each chunk.

        Args:
            buffer: The memory that all chunks share, (blocks, 128). It must not be a view.
            places: Flat tensors, each with the index of its first element among all padded weights.
        """
        size = buffer.numel()
        windows = [_Window(chunk, buffer[: chunk.stop - chunk.start], [], []) for chunk in self._chunks]
        for start, values in places:
            done = 0
            length = values.numel()
            while done < length:
                index, offset = divmod(start + done, size)
                count = min(length - done, size - offset)
                windows[index].views.append(buffer.as_strided((count,), (1,), offset))  # `narrow` takes twice as long
                windows[index].parts.append(values if count == length else values.narrow(0, done, count))
                done += count
        return windows

    def _zeros(self, blocks: int) -> torch.Tensor:
        import torch

        return torch.zeros(blocks, SLOPE_BLOCK, device=self._device)

    def _mask(self, chosen: Callable[[ParamSpec], bool]) -> torch.Tensor:
        """Return which blocks belong to the chosen parameters, shape (blocks, 1)."""
        import torch

        flags = torch.tensor([chosen(spec) for spec in self._specs])
        return flags.repeat_interleave(torch.tensor(self._counts))[:, None].to(self._device)


def working_bytes(weights: int, in_chunks: bool) -> int:
    """Return the bytes of a step's temporary tensors on a CPU, and of the cached gradient scales."""
    at_once = min(weights, _CPU_CHUNK) if in_chunks else weights
    return _WORKING_BYTES * at_once + (4 * weights if weights <= _KEPT_SIZES else 0)


@lru_cache
def trial_digest(rule: Rule, device: str) -> int:
    """Return a digest of weights and moments after a few steps on made-up slopes, in every dtype.

    Ledgers record it, so the trial must never change.
    """
    import torch

    from zoray.spsa.directions import make_layout
    from zoray.spsa.update.digest import moments_digest
    from zoray.spsa.update.reference import Shard

    dtypes = (torch.float32, torch.bfloat16, torch.float16)
    weights = {str(dtype): torch.full((32, SLOPE_BLOCK), 0.01, dtype=dtype, device=device) for dtype in dtypes}
    layout = make_layout(weights)
    shards = [Shard(spec, weights[spec.name].view(-1)) for spec in layout.specs]
    state = Moments(rule, layout, device, in_chunks=False)
    blocks = layout.numel // SLOPE_BLOCK
    for step in range(4):
        random = np.random.Philox(key=step).random_raw(Rounding(rule.bits).total_bytes(layout.numel)).astype(np.uint8)
        slopes = RoundedSlopes(rule.bits, (random[:blocks] % 160).tobytes(), random[blocks:].tobytes())
        commit = make_commit(step, float32(1e-3), float32(0.999), 1.0, (), bytes(HASH_SIZE), [step + 1], slopes=slopes)
        state.update([commit], shards)
    return moments_digest(state.moments | weights) % 2**64
