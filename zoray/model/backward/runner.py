"""Runs one forward and one backward pass on a batch, and collects the gradient. The weights do not change.

Gradients do not go to `parameter.grad`. Each trained parameter has a *tap* (`backward.taps`), which accumulates the
*sketch* of its gradient: a low-rank projection for Muon, or the whole gradient for AdamW.

With activation checkpointing, the forward keeps only the input of each block. The backward pass runs the block again,
and only then needs its weights. So streamed and sharded weights come one block at a time, in both directions.
`Headroom` decides whether a pass can go without checkpointing, and `Determinism` makes it repeatable on GPUs.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from functools import cached_property, partial
from typing import Any, NamedTuple, TypeVar

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from zoray.errors import ModelError, reason, shorten
from zoray.ledger.commits import Ranks
from zoray.model.backward.fused import FusedLayers
from zoray.model.backward.store_check import check_store
from zoray.model.backward.taps import TappedLinear, Taps, tapped_parameters, unpack_on_device
from zoray.model.forward.batch import Batch, batch_device
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.modules import is_linear, replaced_forwards
from zoray.model.forward.objective import Objective
from zoray.model.forward.packed_weights import formats_of
from zoray.model.forward.packing import PackedLoss, keeps_rows_apart
from zoray.model.forward.prefix_tree import TreeLoss, saved_share, tree_if_it_pays
from zoray.model.forward.query_blocks import IN_BLOCKS, WHOLE_ROW
from zoray.model.forward.self_check.questions import answer
from zoray.model.forward.self_check.tree import ask_tree
from zoray.shards.base import Resident, WeightStore
from zoray.shards.blocks import listed_modules, parameters_by_block
from zoray.shards.process_group import peer_failed
from zoray.shards.turns import own_state
from zoray.spsa.directions import Directions, SketchLayout, shape_of
from zoray.system.devices import device_failed, free_bytes, keep_freed_memory

_KEPT_PER_FEATURE = 2
"""Upper estimate of the values that autograd saves per token, for each input and output feature of a block's layers."""

_USE_SPSA = "choose another model. Or use `estimator: spsa` with `trainable: calibrated`, which needs no backward pass"

_T = TypeVar("_T")
_REFUSAL = " does not have a deterministic implementation"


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
        self._layout_of: tuple[Directions, tuple[Ranks, ...]] | None = None
        self._signs_of: int | None = None
        self._signs = torch.empty(0)
        self.determinism = Determinism()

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
        if device.type == "cpu" and not checkpointing:
            keep_freed_memory()
        taps = self.new_taps(step, ranks, device)
        losses_of = self._loss_function(checkpointing)
        saving = nullcontext() if checkpointing else self._memory.without_checkpointing()
        objective = self._objective
        with torch.enable_grad(), self._running(taps, checkpointing), saving, self._memory.backpropagating(taps):
            yield (lambda batch: objective.weighted(objective.by_example(losses_of(batch), batch), batch)), taps

    def evaluate(self, batch: Batch) -> RowLosses:
        """Return the losses of an eval batch, with the same packing and fused adapters as in training."""

        def losses() -> RowLosses:
            with self._running(None, checkpointing=False):
                return self._loss_function(checkpointing=False)(batch)

        with torch.no_grad(), self._memory.forwards():
            return self._objective.evaluate(self._model, batch, losses)

    def check(self, batch: Batch, ranks: Sequence[Ranks], checkpointing: bool = True) -> None:
        """Try a backward pass, and warn of trained parameters that it does not reach.

        Raises:
            ModelError: The model has no backward pass, or its gradient is wrong with streamed or sharded weights.
        """
        try:
            _, taps = self.backward(0, batch, ranks, checkpointing)
        except (RuntimeError, TypeError) as error:
            if device_failed(error) or peer_failed(error):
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
        """Yield a function from a batch to its rows' losses, packed and fused as in training but without gradients."""
        with torch.no_grad(), self._running(None, checkpointing=False):
            yield self._loss_function(checkpointing=False)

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
        is_plain = forwards and is_whole and self.device.type == "cpu" and isinstance(self._memory, Resident)
        with replaced_forwards(forwards), torch.inference_mode() if is_plain else nullcontext():
            yield

    def _loss_function(self, checkpointing: bool) -> Callable[[Batch], RowLosses]:
        plain = self._losses
        if not isinstance(plain, ModelLoss):
            return plain
        packing = TreeLoss if self.as_tree else PackedLoss
        losses = packing(plain.model, plain.shifted, plain.head) if self.packed else copy(plain)
        losses.checkpointing = checkpointing
        if not self.shares_prefixes:
            return losses
        return lambda batch: (tree_if_it_pays(losses, batch) or losses)(batch)

    @contextmanager
    def _running(self, taps: Taps | None, checkpointing: bool) -> Iterator[None]:
        """Let the model run block by block, with its gradients going to the taps if there are any."""
        with (
            self._memory.forwards(),
            self._entered(self._rest, taps),
            replaced_forwards(self._forwards(taps, checkpointing)),
        ):
            yield

    @contextmanager
    def _entered(self, part: _Part, taps: Taps | None) -> Iterator[None]:
        empties = self._memory.empties_parameters
        tapping = nullcontext() if taps is None else tapped_parameters(self._unfused(part.modules), taps, empties)
        with self._memory.held(part.parameters), tapping:
            yield

    @cached_property
    def _fused_layers(self) -> FusedLayers:
        return FusedLayers(self._model)

    def _unfused(self, modules: list[nn.Module]) -> list[nn.Module]:
        inside = self._fused_layers.inside if self.fused else ()
        return [module for module in modules if module not in inside]

    def new_taps(self, step: int, ranks: Sequence[Ranks], device: torch.device) -> Taps:
        """Return taps with zeroed sketches. The sketches' random bases are unpacked once for all passes of a step."""
        directions = self._memory.directions
        if self._layout_of != (directions, tuple(ranks)):
            self._layout = SketchLayout(directions, ranks)
            self._layout_of = directions, tuple(ranks)
            self._signs_of = None
        layout = self._layout
        if self._signs_of != step:
            # A CPU keeps the signs as int8 and casts them at each use. On a GPU, each cast would be a kernel launch.
            dtype = torch.int8 if device.type == "cpu" else directions.layout.main_dtype
            self._signs = unpack_on_device(layout.packed_bases(step), device, dtype)
            self._signs_of = step
        return Taps(layout, self._memory.parameters, self._signs)

    def _forwards(self, taps: Taps | None, checkpointing: bool) -> dict[nn.Module, Callable[..., Any]]:
        """Return what linear layers and blocks run in place of their own forward."""
        forwards = self._fused_layers.forwards(taps) if self.fused else {}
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


class Determinism:
    """Runs the passes of one model with torch's deterministic algorithms, unless one of its operations has none.

    Without them, a GPU's fused attention adds in whichever order its threads finish, so gradients vary in the last
    bits.
    """

    _refused = False

    def run(self, device: torch.device, work: Callable[[], _T]) -> _T:
        """Call `work`, a forward and a backward pass. If it has no deterministic form, warn, and call it without."""
        if device.type == "cpu" or self._refused:
            return work()
        try:
            with _deterministic_algorithms():
                return work()
        except RuntimeError as error:
            operation, refusal, _ = str(error).partition(_REFUSAL)
            if not refusal:
                raise
        self._refused = True
        text = "torch has no deterministic %s, so another run will write another ledger; the replicas still agree"
        # This logger is exempt from a private run's filter of the logs: the message reveals nothing about the data.
        logging.getLogger(f"{__name__}.determinism").warning(text, operation)
        return work()


def _deterministic_algorithms() -> AbstractContextManager[None]:
    settings: Any = torch.utils.deterministic
    # With `warn_only`, attention would stay as it is. Filling new memory would cost a kernel for each allocation.
    other = [True, False, False]

    def swap() -> None:
        is_enabled, only_warns, fills = other
        other[0] = torch.are_deterministic_algorithms_enabled()
        other[1] = torch.is_deterministic_algorithms_warn_only_enabled()
        other[2] = settings.fill_uninitialized_memory
        torch.use_deterministic_algorithms(is_enabled, warn_only=only_warns)
        settings.fill_uninitialized_memory = fills

    return own_state(swap)


class Headroom:
    """Decides whether a pass can skip checkpointing, by comparing an upper estimate of its activations to free memory.

    Args:
        is_lean: Whether all blocks have a `lean_forward`, which saves half as many activations.
    """

    def __init__(self, model: nn.Module, is_lean: bool = False) -> None:
        blocks = list(listed_modules(model))
        features = sum(_features(module) for block in blocks for module in block.modules())
        number_bytes = max(p.element_size() for p in model.parameters() if p.is_floating_point())
        head = getattr(model, "get_output_embeddings", lambda: None)()
        kept = 1 if is_lean else _KEPT_PER_FEATURE
        self._token_bytes = kept * features * number_bytes
        self._blocks = max(1, len(blocks))
        self._input_bytes = number_bytes * getattr(_text_settings(model), "hidden_size", features // self._blocks)
        self._logit_bytes = 8 * getattr(head, "out_features", 0)
        settings = getattr(model, "config", None)
        attention = getattr(settings, "_attn_implementation", "eager")
        has_attention_weights = attention in ("eager", IN_BLOCKS)
        self._longest_whole = WHOLE_ROW if attention == IN_BLOCKS else sys.maxsize
        heads = getattr(settings, "num_attention_heads", 32) if has_attention_weights else 1
        self._pair_bytes = 8 * len(blocks) * heads
        self._too_large = float("inf")

    def fits(self, batch: Batch, share: float, saved: float = 0.0) -> bool:
        """Return whether the batch's activations take at most this share of the free memory.

        Args:
            saved: Share of its tokens that the blocks do not compute, because rows share them.
        """
        needed = self._bytes(batch, saved)
        return needed < self._too_large and needed <= share * free_bytes(batch_device(batch))

    def did_not_fit(self, batch: Batch, saved: float = 0.0) -> None:
        """Remember that the estimate was too low for a batch of this size."""
        self._too_large = self._bytes(batch, saved)

    def below_head(self, batch: Batch, checkpointing: bool, has_all_logits: bool) -> int:
        """Return the bytes of a pass in all blocks. With checkpointing, these are their inputs and two whole ones."""
        tokens, in_blocks = self._sizes(batch)
        if checkpointing:
            in_blocks = self._blocks * self._input_bytes + 2 * in_blocks // self._blocks
        return tokens * (in_blocks + has_all_logits * self._logit_bytes)

    def _bytes(self, batch: Batch, saved: float) -> float:
        tokens, in_blocks = self._sizes(batch)
        return tokens * ((1 - saved) * in_blocks + self._logit_bytes)

    def _sizes(self, batch: Batch) -> tuple[int, int]:
        """Return a batch's tokens, and the bytes that all blocks keep for each."""
        rows, width = max((tensor.shape[:2] for tensor in batch.values() if tensor.dim() > 1), default=(1, 1))
        return rows * width, self._token_bytes + min(width, self._longest_whole) * self._pair_bytes


def _text_settings(model: nn.Module) -> object:
    settings: Any = getattr(model, "config", None)
    return settings.get_text_config() if hasattr(settings, "get_text_config") else settings


def _features(module: Any) -> int:
    """Return the sum of the input and output features of a module's own matrices.

    Every expert counts. Thin matrices, such as those of adapters, do not.
    """
    shapes = [shape_of(parameter) for parameter in module.parameters(recurse=False)]
    if shapes and hasattr(module, "in_features"):  # a quantized weight has another shape
        shapes = [(module.out_features, module.in_features)]
    else:
        shapes += [packing.shape for packing in formats_of(module).values()]
    matrices = [shape for shape in shapes if len(shape) > 1 and 64 * min(shape[-2:]) >= max(shape[-2:])]
    return sum(sum(shape[-2:]) * (shape[0] if len(shape) > 2 else 1) for shape in matrices)
