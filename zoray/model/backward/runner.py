"""Runs one forward and one backward pass on a batch, and collects the gradient. The weights do not change.

Gradients do not go to `parameter.grad`. Each trained parameter has a *tap* (`backward.taps`), which accumulates the
*sketch* of its gradient: a low-rank projection for Muon, or the whole gradient for AdamW.

With activation checkpointing, the forward keeps only the input of each block. The backward pass runs the block again,
and only then needs its weights. So streamed and sharded weights come one block at a time, in both directions.
`Headroom` decides whether a pass can go without checkpointing, and `Determinism` makes it repeatable on GPUs. There, a
replica replays its passes (`forward.replayed`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from copy import copy
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils._pytree import tree_map
from torch.utils.checkpoint import checkpoint

from zoray.errors import ModelError, reason, shorten
from zoray.ledger.commits import Ranks
from zoray.model.backward.determinism import Determinism
from zoray.model.backward.fused import FusedLayers
from zoray.model.backward.headroom import Headroom
from zoray.model.backward.store_check import check_store
from zoray.model.backward.taps import TappedLinear, Taps, tapped_parameters, unpack_on_device
from zoray.model.forward.batch import Batch, batch_device
from zoray.model.forward.kernels import Kernels
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.modules import is_linear, replaced_forwards
from zoray.model.forward.objective import Losses, Objective
from zoray.model.forward.packing import PackedLoss, keeps_rows_apart, saved_share
from zoray.model.forward.replayed import losses_within, replayed
from zoray.model.forward.self_check.questions import answer
from zoray.model.forward.self_check.tree import ask_tree
from zoray.model.forward.self_check.trials import is_hardware_error
from zoray.shards.base import WeightStore, WholeWeights
from zoray.shards.blocks import parameters_by_block
from zoray.spsa.directions import Directions, SketchLayout
from zoray.system.capture import is_capturing
from zoray.system.devices import keep_freed_memory
from zoray.system.graphs import Graphs

_USE_SPSA = "choose another model. Or use `estimator: spsa` with `trainable: calibrated`, which needs no backward pass"


class _Part(NamedTuple):
    """A transformer block, or the rest of the model: its modules with parameters, and those that no other uses."""

    modules: list[nn.Module]
    parameters: list[nn.Parameter]


class BackwardRunner:
    """Runs the backward passes of a replica.

    Attributes:
        device: Device of the replica's batches and gradients.
        fused: Whether LoRA layers get a faster forward.
        packed: Whether the rows of a batch are packed into one sequence. `can_pack` must have allowed it.
        as_tree: Whether packed rows always compute a shared prefix once.
        shares_prefixes: Whether rows do so where it pays. `can_follow_trees` must have allowed it.
        kernels, graphs: What the replica uses on a GPU.
    """

    device = torch.device("cpu")
    fused = False
    packed = False
    as_tree = False
    shares_prefixes = False

    def __init__(
        self, model: nn.Module, memory: WeightStore, losses: Callable[[Batch], RowLosses], objective: Objective
    ) -> None:
        self._model = model
        self._memory = memory
        self._losses = losses
        self._objective = objective
        self._blocks, self._rest = _parts(model)
        self._modules = _to_tap(model.modules())
        self._fused_layers = FusedLayers(model)
        self._layout_of: tuple[Directions, tuple[Ranks, ...]] | None = None
        self._signs_of: int | None = None
        self._signs = torch.empty(0)
        self._gradient: torch.Tensor | None = None
        self.determinism = Determinism()
        self.kernels = Kernels()
        self.graphs = Graphs()

    @cached_property
    def headroom(self) -> Headroom:
        """Return the estimate of whether a pass needs checkpointing."""
        return Headroom(self._model, self.fused and all(map(self._fused_layers.is_lean, self._blocks)))

    def can_pack(self, batch: Batch, follows_trees: Callable[[nn.Module, Batch], bool]) -> bool:
        """Test whether the model gives the same outputs for packed rows as for padded ones.

        Args:
            follows_trees: The test to use with `as_tree`, where packed rows share a prefix.
        """
        if self.as_tree:
            with self.inference():
                is_causal = isinstance(self._losses, ModelLoss) and self._losses.shifted
                return is_causal and follows_trees(self._model, batch)
        with self._running(None, checkpointing=False):
            return keeps_rows_apart(self._losses, batch, self._memory)

    def can_follow_trees(self, batch: Batch) -> bool:
        """Test whether the model gives the same outputs for rows in a tree as for separate ones."""
        with self._running(None, checkpointing=False):
            return bool(answer(self._memory, ask_tree(self._losses, batch, self._memory))[0])

    def saved_share(self, batch: Batch) -> float:
        """Return the share of a batch's tokens that `shares_prefixes` does not compute again."""
        return saved_share(self._losses, batch) if self.shares_prefixes else 0.0

    def pass_bytes(self, batch: Batch, checkpointing: bool) -> int:
        """Return an upper estimate of the activations of a batch's pass, in a shard that does not run the head."""
        has_all_logits = not isinstance(self._losses, ModelLoss) or self._losses.head is None
        return self.headroom.below_head(batch, checkpointing, has_all_logits)

    def backward(
        self, step: int, batch: Batch, ranks: Sequence[Ranks], checkpointing: bool = True
    ) -> tuple[RowLosses, Taps]:
        """Backpropagate the summed loss of a batch. Return the rows' losses, and the taps with the gradient.

        Args:
            ranks: Shape of each trained parameter's sketch, in the order of the layout. (0, 0) skips the parameter.
            checkpointing: Whether to use activation checkpointing. It changes no bit. Streamed weights need it.
        """

        def run() -> tuple[RowLosses, Taps]:
            with self.recording(step, batch_device(batch), ranks, checkpointing) as (forward, taps):
                losses = forward(batch)
                taps.backward(losses.sums.sum())
            return RowLosses(losses.sums.detach(), losses.counts), taps

        return self.determinism.run(batch_device(batch), run)

    @contextmanager
    def recording(
        self, step: int, device: torch.device, ranks: Sequence[Ranks], checkpointing: bool
    ) -> Iterator[tuple[Callable[[Batch], RowLosses], Taps]]:
        """Set the model up for a backward pass, and yield (forward, taps).

        `forward(batch)` returns the examples' losses. Call `taps.backward(loss)` before the context ends.
        """
        self.graphs.note_eager_work()
        taps = self.new_taps(step, ranks, device)
        with self._backpropagating(taps, checkpointing):
            yield (lambda batch: self._of_examples(self._way(batch, checkpointing, self.kernels)(batch), batch)), taps

    def can_replay(self, ranks: Sequence[Ranks]) -> bool:
        """Return whether `replay` can take the place of `recording`. A sketch's random bases change each step."""
        is_known = isinstance(self._losses, ModelLoss) and self._objective.reads_only_answers
        return self.graphs.is_on and is_known and not self._layout_for(ranks).basis_bytes

    def replay[Samples, T](
        self,
        step: int,
        ranks: Sequence[Ranks],
        checkpointing: bool,
        work: Callable[[Callable[[Batch], RowLosses], Taps, Samples], T],
        samples: Samples,
        batch: Batch,
    ) -> T:
        """Return `work(forward, taps, samples)` as within `recording`, with the same bits. A graph does it if it can.

        Args:
            work: Function that calls `forward` once, and reads only the `Objective.answers` of the batch.
            batch: The rows among the samples.
        """
        if self._gradient is None:
            self._gradient = torch.empty(self._layout_for(ranks).entries, device=self.device)

        def on_device(forward: Losses, answers: Batch, others: Any) -> T:
            # All graphs write to one buffer. An eager pass must not: its result is not copied.
            taps = self.new_taps(step, ranks, self.device, self._gradient if is_capturing() else None)
            own = tree_map(lambda leaf: answers if leaf is ... else leaf, others)
            with self._backpropagating(taps, checkpointing):
                return work(lambda _: self._of_examples(forward(), answers), taps, own)

        others = tree_map(lambda part: ... if part is batch else part, samples, is_leaf=lambda part: part is batch)
        way = self._way(batch, checkpointing, self.kernels)
        with self._memory.forwards():
            return replayed(self.graphs, (self, "pass", checkpointing), way, self._objective, batch, on_device, others)

    @contextmanager
    def _backpropagating(self, taps: Taps, checkpointing: bool) -> Iterator[None]:
        if taps.sketches.is_cpu and not checkpointing:
            keep_freed_memory()
        saving = nullcontext() if checkpointing else self._memory.without_checkpointing()
        running = self._running(taps, checkpointing, self.kernels)
        with torch.enable_grad(), running, saving, self._memory.backpropagating(taps):
            yield

    def losses(self, batch: Batch) -> RowLosses:
        """Return the losses of a batch's rows, computed as in training but without gradients."""
        running = partial(self._running, None, False, self.kernels)
        with self._memory.forwards():
            return losses_within(running, self.graphs, (self, "losses"), self._way(batch, False, self.kernels), batch)

    def evaluate(self, batch: Batch) -> RowLosses:
        """Return the losses of an eval batch, with the same packing and fused adapters as in training."""
        with torch.no_grad(), self._memory.forwards():
            return self._objective.evaluate(self._model, batch, partial(self.losses, batch))

    def check(self, batch: Batch, ranks: Sequence[Ranks], checkpointing: bool = True) -> None:
        """Try a backward pass, and warn of trained parameters that it does not reach.

        Raises:
            ModelError: The model has no backward pass, or its gradient is wrong with streamed or sharded weights.
        """
        try:
            _, taps = self.backward(0, batch, ranks, checkpointing)
        except (RuntimeError, TypeError) as error:
            if is_hardware_error(error):
                raise
            what = f"The model cannot be backpropagated: {reason(error)}."
            raise ModelError(what, where="estimator", advice=_USE_SPSA) from error
        check_store(self._model, self._memory, taps, lambda: self.backward(0, batch, ranks, checkpointing)[1])
        missed = [tap.spec.name for tap in taps.values() if not tap.reached]
        if missed:
            text = "the first example gives no gradient for %d of the trained parameters: %s"
            logging.getLogger(__name__).warning(text, len(missed), shorten(missed))

    @contextmanager
    def inference(self) -> Iterator[Callable[[Batch], RowLosses]]:
        """Yield a function from a batch to its rows' losses, packed and fused as in training but without gradients.

        The model also samples in this context.
        """
        with torch.no_grad(), self._running(None, checkpointing=False):
            yield lambda batch: self._way(batch, False, Kernels())(batch)

    @property
    def merged_bytes(self) -> int:
        """Return the size of the weights with merged adapters that `merged` keeps."""
        return self._fused_layers.merged_bytes if self.fused else 0

    @contextmanager
    def merged(self, is_whole: bool) -> Iterator[None]:
        """Within the context, run with the adapters merged into the weights, which makes decoding faster.

        Enter it within `inference` and the weight store's `whole`.

        Args:
            is_whole: Whether all weights are on the device, so that the merged copy can be kept between forwards.
        """
        forwards = self._fused_layers.merged_forwards(keep=is_whole) if self.fused else {}
        # inference_mode lowers the overhead of each operation on a CPU. Streamed and sharded stores cannot use it: the
        # buffers that they allocate in it could not be reused outside.
        is_plain = forwards and is_whole and self.device.type == "cpu" and isinstance(self._memory, WholeWeights)
        with replaced_forwards(forwards), torch.inference_mode() if is_plain else nullcontext():
            yield

    def _way(self, batch: Batch, checkpointing: bool, kernels: Kernels) -> Callable[[Batch], RowLosses]:
        """Return the function that runs the model on a batch."""
        plain = self._losses
        if not isinstance(plain, ModelLoss):
            return plain
        shares = (self.packed and self.as_tree) or self.saved_share(batch) > 0
        way = PackedLoss.of(plain, shares) if self.packed or shares else copy(plain)
        way.checkpointing = checkpointing
        way.kernels = kernels.names
        return way

    def _of_examples(self, losses: RowLosses, batch: Batch) -> RowLosses:
        return self._objective.weighted(self._objective.by_example(losses, batch), batch)

    @contextmanager
    def _running(self, taps: Taps | None, checkpointing: bool, kernels: Kernels | None = None) -> Iterator[None]:
        """Let the model run block by block, with its gradients going to the taps if there are any."""
        with (
            self._memory.forwards(),
            self._entered(self._rest, taps),
            self._fused_layers.adapters(taps) if self.fused else nullcontext(),
            replaced_forwards(self._forwards(taps, checkpointing)),
            kernels.running() if kernels else nullcontext(),
        ):
            yield

    @contextmanager
    def _entered(self, part: _Part, taps: Taps | None) -> Iterator[None]:
        empties = self._memory.empties_parameters
        tapping = nullcontext() if taps is None else tapped_parameters(self._unfused(part.modules), taps, empties)
        with self._memory.held(part.parameters), tapping:
            yield

    def _unfused(self, modules: list[nn.Module]) -> list[nn.Module]:
        inside = self._fused_layers.inside if self.fused else ()
        return [module for module in modules if module not in inside]

    def _layout_for(self, ranks: Sequence[Ranks]) -> SketchLayout:
        directions = self._memory.directions
        if self._layout_of != (directions, tuple(ranks)):
            self._layout = SketchLayout(directions, ranks)
            self._layout_of = directions, tuple(ranks)
            self._signs_of = None
        return self._layout

    def new_taps(
        self, step: int, ranks: Sequence[Ranks], device: torch.device, buffer: torch.Tensor | None = None
    ) -> Taps:
        """Return taps with zeroed sketches. The sketches' random bases are unpacked once for all passes of a step."""
        layout = self._layout_for(ranks)
        if self._signs_of != step:
            # A CPU keeps the signs as int8 and casts them at each use. On a GPU, each cast would be a kernel launch.
            dtype = torch.int8 if device.type == "cpu" else self._memory.directions.layout.main_dtype
            self._signs = unpack_on_device(layout.packed_bases(step), device, dtype)
            self._signs_of = step
        return Taps(layout, self._memory.parameters, self._signs, buffer)

    def _forwards(self, taps: Taps | None, checkpointing: bool) -> dict[nn.Module, Callable[..., Any]]:
        """Return what linear layers and blocks run in place of their own forward."""
        forwards = dict(self._fused_layers.frozen) if self.fused else {}
        for module in self._unfused(self._modules):
            weight = module._parameters.get("weight")
            if taps is not None and weight is not None and weight in taps and is_linear(module):
                forwards[module] = TappedLinear(module, taps[weight], taps)

        def run(part: _Part, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
            with self._entered(part, taps):
                return forward(*args, **kwargs)

        def run_block(part: _Part, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if taps is None or not checkpointing:
                return run(part, forward, args, kwargs)
            return checkpoint(
                partial(run, part, forward),
                args,
                kwargs,
                use_reentrant=False,
                preserve_rng_state=False,
                context_fn=lambda: (taps.before_recomputation(), nullcontext()),
            )

        for block, part in self._blocks.items():
            forwards[block] = partial(run_block, part, forwards.get(block, block.forward))
        return forwards


def _parts(model: nn.Module) -> tuple[dict[nn.Module, _Part], _Part]:
    """Return the model's blocks and the rest: embeddings, the head, and parameters that blocks share."""
    of_blocks, rest = parameters_by_block(model)
    parts = {block: _Part(_to_tap(block.modules()), parameters) for block, parameters in of_blocks.items()}
    inside = {module for part in parts.values() for module in part.modules}
    return parts, _Part([module for module in _to_tap(model.modules()) if module not in inside], rest)


def _to_tap(modules: Iterable[nn.Module]) -> list[nn.Module]:
    """Return the modules that `tapped_parameters` looks at: those with parameters, and `peft`'s wrappers of one."""
    return [module for module in modules if module._parameters or hasattr(type(module), "get_param")]
