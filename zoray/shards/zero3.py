"""Weights sharded over several processes by DeepSpeed's ZeRO stage 3.

Each process holds a shard of every parameter (see `zoray.shards.base`). A transformer block is gathered before it
runs, and the next one is prefetched meanwhile (`gathering`). The *outer* parameters are those outside the blocks, such
as embeddings and the head. They are gathered for a whole `forwards` context. Frozen ones stay gathered after it.
Trained ones are freed, because an update changes only the shards, and a gathered copy would be stale.

DeepSpeed's own hooks are not used: they gather into new memory, and once for each forward. Here several forwards share
a gather (`turns`). The losses have the same bits as those of an unsharded replica.

Rajbhandari et al. 2020, ZeRO; 2021, ZeRO-Infinity.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import nn

from zoray.errors import ModelError
from zoray.shards import turns
from zoray.shards.base import WeightStore, is_partitioned
from zoray.shards.blocks import parameters_by_block, transformer_blocks
from zoray.shards.partitioning import deepspeed_settings, import_deepspeed, require_dimensions
from zoray.shards.process_group import Shards
from zoray.spsa.directions import Directions
from zoray.system.capture import cut, repeated
from zoray.system.devices import free_bytes, trim_heap

if TYPE_CHECKING:
    from zoray.shards.gathering import Bundle

_SHARE_FOR_WHOLE = 0.7
"""Fraction of the free memory that the gathered model and a KV cache may take. The rest is left for the prefill."""

_log = logging.getLogger(__name__)


class Zero3(WeightStore, Shards):
    """A weight store with one shard in each process of the current torch.distributed world.

    All processes must make the replica, and call its methods, in the same order. Parameters that are not partitioned
    yet (adapters, or a model that was not loaded under `partitioned_loading`) get the values of process 0.

    Args:
        model: The model, which gets permanent hooks.
        offload: Whether to keep the shards in host memory, and not on the device.

    Attributes:
        prefetches: Whether a block is gathered while the one before it computes.

    Raises:
        ResourceError: torch.distributed is not initialized.
        ConfigError: DeepSpeed is not installed.
        ModelError: A parameter has no dimension.
    """

    takes_turns = None
    prefetches = True

    def __init__(self, model: nn.Module, directions: Directions, offload: bool = False) -> None:
        import_deepspeed()
        require_dimensions(model)
        from deepspeed.accelerator import get_accelerator

        from zoray.shards.gathering import Gatherer

        Shards.__init__(self)
        self._device = torch.device(get_accelerator().current_device_name())
        self._offload = offload
        self._partition(model)
        super().__init__(model, directions)
        of_blocks, outer = parameters_by_block(model)
        self._blocks = {module: self._bundle(parameters) for module, parameters in of_blocks.items() if parameters}
        self._block_of = {parameter: block for block in self._blocks.values() for parameter in block.parameters}
        self._outer = [self._bundle([parameter]) for parameter in outer]
        self._trained_outer = [single for single in self._outer if single.parameters[0].requires_grad]
        self._used_outside: list[Bundle] = []
        self.gatherer = Gatherer(list(self._blocks.values()), self._device)
        self._order = _Order(model, self._blocks)
        self._running: Bundle | None = None
        self._depth = 0
        self._has_warned = False
        self._holds_all = False
        self._add_hooks(model)

    def adopt(self, model: nn.Module, directions: Directions) -> None:
        super().adopt(model, directions)
        added = [parameter for parameter in self.parameters.values() if not is_partitioned(parameter)]
        self._partition(model)
        singles = [self._bundle([parameter]) for parameter in added]
        self._outer += singles
        self._trained_outer += singles

    def _partition(self, model: nn.Module) -> None:
        """Partition the parameters that are still whole, and move the buffers to the device."""
        from deepspeed.runtime.zero import Init

        Init(module=model, config_dict_or_path=deepspeed_settings(next(model.parameters()).dtype, self._offload))
        for buffer in model.buffers():
            buffer.data = buffer.data.to(self._device)

    def _bundle(self, parameters: list[nn.Parameter]) -> Bundle:
        from zoray.shards.gathering import Bundle

        trim_heap()  # frees the shards that the previous bundle has copied
        return Bundle(parameters, pinned=self._offload and self._device.type == "cuda")

    @property
    def gathered_bytes(self) -> int:  # type: ignore[override]
        return self.gatherer.received

    @property
    def waited_seconds(self) -> float:  # type: ignore[override]
        return self.gatherer.waits.seconds

    def keep_addresses(self) -> bool:
        if not self._used_outside:
            self.gatherer.keep_addresses(self._trained_outer)
        return not self._used_outside

    @property
    def travelling(self) -> Collection[nn.Parameter]:
        return self._block_of.keys()

    @property
    def mode(self) -> bool:
        """Return whether `held` keeps any block."""
        return any(block.is_whole and block is not self._running for block in self._blocks.values())

    def free_copies(self) -> None:
        """Wait until no transfer reads the shards, so that they can be written.

        There is nothing to free: gathered copies of trained weights are freed when `forwards` ends.
        """
        self.gatherer.synchronize()

    def room(self) -> int:
        return free_bytes(self._device) // (self.size if self._device.type == "cpu" else 1)

    @contextmanager
    def forwards(self, first: bool = False) -> Iterator[None]:
        """Keep the outer parameters gathered within the context. Contexts can be nested.

        With `first`, record the order in which the blocks run, and free the frozen outer parameters afterwards too:
        a replica that is still starting may write to frozen weights.
        """
        self._depth += 1
        self._order.is_recording |= first
        try:
            if self._depth == 1:
                self._gather_outer()
            yield
        finally:
            self._depth -= 1
            if not self._depth:
                self._end_forwards()

    @contextmanager
    def held(self, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        """Keep the blocks of these parameters gathered, and prefetch the block below, which backprop needs next."""
        blocks = dict.fromkeys(self._block_of[parameter] for parameter in parameters if parameter in self._block_of)
        with self.forwards(), ExitStack() as holding:
            missing = [block for block in blocks if not block.is_whole]
            for block in missing:
                repeated(partial(self.gatherer.gather, block))
                holding.callback(repeated, block.hide)
            if missing:
                repeated(partial(self._prefetch, self._order.before(missing[0])))
                cut()
            yield

    @contextmanager
    def without_checkpointing(self) -> Iterator[None]:
        """Keep autograd from holding on to gathered weights, in a pass without activation checkpointing.

        In place of a weight, autograd saves only its position in its block. The backward pass gathers that block again.
        """

        @lru_cache(maxsize=1)
        def gathered_again(block: Bundle) -> torch.Tensor:
            with self.held(block.parameters):
                assert block.buffer is not None
                return block.buffer

        def pack(tensor: torch.Tensor) -> torch.Tensor | _SavedWeight:
            if self._running is None or not self._running.holds(tensor):
                return tensor.detach()
            return _SavedWeight(
                self._running, tensor.dtype, tensor.shape, tensor.stride(), int(tensor.storage_offset())
            )

        def unpack(saved: torch.Tensor | _SavedWeight) -> torch.Tensor:
            if isinstance(saved, torch.Tensor):
                return saved
            storage = gathered_again(saved.block).untyped_storage()
            view = torch.empty(0, dtype=saved.dtype, device=self._device)
            return view.set_(storage, saved.offset, saved.shape, saved.stride)

        try:
            with torch.autograd.graph.saved_tensors_hooks(pack, unpack):
                yield
        finally:
            gathered_again.cache_clear()

    @contextmanager
    def whole(self, beside: int) -> Iterator[bool]:
        """Keep the whole model gathered for generation, if every process has room for it. Yield whether it has.

        Without room, each forward gathers block by block.

        Args:
            beside: Bytes that must fit besides the weights, such as the KV cache.
        """
        needed = beside + self.size * sum(len(block.parts) for block in self._blocks.values())
        if not self.total(int(needed > _SHARE_FOR_WHOLE * self.room())):
            with self.held(list(self._block_of)), ExitStack() as holding:
                self._holds_all = True
                holding.callback(setattr, self, "_holds_all", False)
                yield True
            return
        if not self._has_warned:
            text = "sampling gathers the weights for each token, which is slow: %.1f GiB for all of them are not free"
            _log.warning(text, needed / 2**30)
            self._has_warned = True
        yield False

    def _gather_outer(self) -> None:
        for single in self._outer:
            if not single.is_whole:
                self.gatherer.gather_single(single)
        for block in self._used_outside:
            self.gatherer.gather(block)

    def _end_forwards(self) -> None:
        """Free the gathered weights that an update would make stale, also after a forward has failed."""
        self._hide_running()
        for bundle in (*(self._outer if self._order.is_recording else self._trained_outer), *self._used_outside):
            bundle.hide()
        self._order.is_recording = False
        self.gatherer.finish()

    def _add_hooks(self, model: nn.Module) -> None:
        for module, block in self._blocks.items():
            module.register_forward_pre_hook(partial(self._before_block, block), prepend=True, with_kwargs=True)
            module.register_forward_hook(self._after_block, always_call=True)
        # `generate` calls the model inside an adapter's wrapper.
        for root in {model, *(module for module in model.modules() if hasattr(type(module), "generate"))}:
            call = ExitStack()
            root.register_forward_pre_hook(partial(self._before_model, call), prepend=True)
            root.register_forward_hook(lambda *_, call=call: call.close(), always_call=True)

    def _before_model(self, call: ExitStack, *_: Any) -> None:
        """Set up a forward of the whole model. Another hook closes `call` when that forward ends."""
        repeated(self._order.begin)
        if not self._depth:
            call.enter_context(self.forwards())
        if self._order.is_recording and not turns.is_taking_turns():
            modules = {inner for block in self._blocks for inner in block.modules() if inner._parameters}
            watched = [(module, "_parameters", _Watched(module._parameters, self._on_read)) for module in modules]
            call.enter_context(turns.own_attributes(watched))

    def _before_block(self, block: Bundle, module: nn.Module, args: Any, kwargs: Any) -> None:
        if self._holds_all:  # a token is then one graph
            return
        turns.wait_for_turn(block, (args, kwargs))
        repeated(partial(self._bring, block))
        cut()

    def _bring(self, block: Bundle) -> None:
        """Gather a block and prefetch the next, unless an earlier forward of the sweep has done so."""
        if block.is_whole:
            return
        with torch._C.DisableTorchFunction():  # the self-check watches what is done with parameters
            self._hide_running()
            self._order.note(block)
            self.gatherer.gather(block)
            self._running = block
            self._prefetch(self._order.upcoming())

    def _after_block(self, *_: Any) -> None:
        repeated(self._end_turn)

    def _end_turn(self) -> None:
        if turns.is_last_turn():
            self._hide_running()

    def _hide_running(self) -> None:
        if self._running is not None:
            self._running.hide()
            self._running = None

    def _prefetch(self, block: Bundle | None) -> None:
        if self.prefetches and block is not None and not block.is_whole:
            self.gatherer.prefetch(block)

    def _on_read(self, parameter: nn.Parameter) -> None:
        """Keep a block gathered in all later forwards, because the model reads its weights while it is not running."""
        block = self._block_of.get(parameter)
        if block is not None and not block.is_whole:
            text = "the model reads weights of %s outside of that block, so each shard holds all of it during a forward"
            _log.warning(text, self._order.names[block])
            self._used_outside.append(block)
            self.gatherer.gather(block)


class _SavedWeight(NamedTuple):
    """What autograd saves in place of a weight: enough to rebuild that view once its block is gathered again."""

    block: Bundle
    dtype: torch.dtype
    shape: torch.Size
    stride: tuple[int, ...]
    offset: int


class _Order:
    """The order in which the first forward has called the blocks.

    Attributes:
        position: Number of blocks that the running forward has passed.
    """

    def __init__(self, model: nn.Module, blocks: dict[nn.Module, Bundle]) -> None:
        self.names = {blocks[module]: name for name, module in model.named_modules() if module in blocks}
        self.is_recording = False
        self.position = 0
        self._blocks: list[Bundle] = []
        # Generation calls an encoder and a decoder separately, so a forward may begin at the first block of either.
        marked = (blocks[module] for module in transformer_blocks(model) if module in blocks)
        self._may_begin = {block for block in marked if self.names[block].endswith(".0")}

    def begin(self) -> None:
        self.position = 0

    def before(self, block: Bundle) -> Bundle | None:
        """Return the block that a backward pass needs after this one."""
        return self._blocks[self._blocks.index(block) - 1] if block in self._blocks[1:] else None

    def upcoming(self) -> Bundle | None:
        """Return the next block that the running forward must gather, if that is known."""
        return next((block for block in self._blocks[self.position :] if not block.is_whole), None)

    def note(self, block: Bundle) -> None:
        """Advance to a block that is about to run.

        Raises:
            ModelError: The first forward had another order. A collective does not check what it gathers, so
                processes that called different blocks would mix their weights.
        """
        expected = self.upcoming()
        if block is expected:
            self.position = self._blocks.index(block, self.position) + 1
        elif block in self._may_begin and block in self._blocks:
            self.position = self._blocks.index(block) + 1
        elif expected is None and self.is_recording:
            self._blocks.append(block)
            self.position = len(self._blocks)
        else:
            raise ModelError(
                f"Module {self.names[block]!r} is called at a place where the first batch did not call it. The "
                "processes of a sharded replica must call the same blocks in the same order, whatever their data.",
                where="memory",
                advice="use resident or streamed replicas for a model that chooses blocks by its data",
            )


class _Watched(dict[str, Any]):
    """A replacement for a module's `_parameters`. It calls `on_read` when code reads one, as in `module.weight`."""

    def __init__(self, parameters: dict[str, Any], on_read: Callable[[nn.Parameter], None]) -> None:
        super().__init__(parameters)
        self._on_read = on_read

    def __getitem__(self, name: str) -> Any:
        parameter = super().__getitem__(name)
        self._on_read(parameter)
        return parameter
