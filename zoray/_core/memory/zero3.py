"""Weights partitioned over several processes by DeepSpeed's ZeRO stage 3.

Each process holds a part of every parameter (see `zoray._core.memory.base`). DeepSpeed gathers a parameter only for
its module's call, because a gathered copy would miss the next update. The losses are the same bits as those of a
resident replica.

Rajbhandari et al. 2020, ZeRO; 2021, ZeRO-Infinity.
"""

from __future__ import annotations

import ctypes
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import distributed, nn

from zoray._core.directions import Directions, shape_of
from zoray._core.memory.base import WeightStore, gathered
from zoray._core.memory.partitioning import deepspeed_settings, import_deepspeed, require_dimensions
from zoray._core.system.devices import free_bytes
from zoray.errors import ModelError

_MMAP_THRESHOLD = -3
"""M_MMAP_THRESHOLD in glibc's malloc.h."""

_SHARE_FOR_WHOLE = 0.7
"""Share of the free memory that the gathered model and a KV cache may take. Reading the prompts needs some too."""


class Zero3(WeightStore):
    """A part of the weights, in each process of the current torch.distributed world.

    All processes must make the replica, and call its methods, in the same order. Parameters that are not partitioned
    yet (adapters, or a model that was not loaded under `partitioned_loading`) get the values of process 0.

    Args:
        model: The model, which gets permanent hooks.
        offload: Whether to keep the parts in the host's memory, not on the device.

    Raises:
        ResourceError: torch.distributed is not initialized.
        ConfigError: DeepSpeed is not installed.
        ModelError: A parameter has no dimension.
    """

    def __init__(self, model: nn.Module, directions: Directions, offload: bool = False) -> None:
        import_deepspeed()
        _return_freed_memory()
        require_dimensions(model)
        from deepspeed.accelerator import get_accelerator
        from deepspeed.runtime.zero.config import DeepSpeedZeroConfig
        from deepspeed.runtime.zero.parameter_offload import FWD_MODULE_STACK, DeepSpeedZeRoOffload

        self.rank = distributed.get_rank()
        self.size = distributed.get_world_size()
        self._device = torch.device(get_accelerator().current_device_name())
        settings = deepspeed_settings(next(model.parameters()).dtype, offload)
        stage = DeepSpeedZeroConfig(**settings["zero_optimization"])
        # Only the hooks that gather and partition, without DeepSpeed's training engine.
        self._deepspeed: Any = DeepSpeedZeRoOffload(
            model,
            None,
            settings,
            # Otherwise DeepSpeed gathers in another CUDA stream, which can read parts that are half updated.
            overlap_comm=False,
            offload_param_config=stage.offload_param,
            prefetch_bucket_size=stage.prefetch_bucket_size,
            max_reuse_distance=stage.max_reuse_distance,
            max_live_parameters=stage.max_live_parameters,
            param_persistence_threshold=stage.param_persistence_threshold,
        )
        for hook in self._deepspeed.backward_hooks:
            hook.remove()
        for buffer in model.buffers():
            buffer.data = buffer.data.to(self._device)
        super().__init__(model, directions)
        self._model = model
        self._last_called = model
        self._recording = False
        # `generate` calls the model inside an adapter's wrapper.
        generating = [module for module in model.modules() if hasattr(type(module), "generate")]
        self._roots = {model, *generating}
        self._recorded_order: set[tuple[nn.Module, nn.Module]] = set()
        self._holding = 0
        self._has_warned = False
        self._running: list[nn.Module] = FWD_MODULE_STACK
        self._wrap_hooks()

    def free_copies(self) -> None:
        """Partition every parameter that is still gathered, for example after a failed forward."""
        self._deepspeed.partition_all_parameters()

    def total(self, part: int) -> int:
        """Return the sum of all processes' parts modulo 2^64: one all-reduce of eight bytes."""
        total = torch.tensor(ctypes.c_int64(part).value, dtype=torch.int64, device=self._device)
        distributed.all_reduce(total)
        return int(total) % 2**64

    @contextmanager
    def forwards(self, first: bool = False) -> Iterator[None]:
        """Let forwards run. In the first ones, DeepSpeed records which modules use parameters of others."""
        self._recording = first
        for module in self._model.modules() if first else ():
            module._parameters._in_forward = True  # type: ignore[attr-defined]
        try:
            yield
        except BaseException:
            self.free_copies()
            raise
        finally:
            self._recording = False
            if first:
                for module in self._model.modules():
                    module._parameters._in_forward = False  # type: ignore[attr-defined]
                self.free_copies()

    @contextmanager
    def held(self, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        """Gather weights for the block. DeepSpeed's hooks are off, so processes may call different modules."""
        depth = len(self._running)
        self._holding += 1
        try:
            with gathered(parameters):
                yield
        finally:
            self._holding -= 1
            del self._running[depth:]  # a checkpoint leaves a block by an exception, once it has what it needs

    @contextmanager
    def whole(self, beside: int) -> Iterator[bool]:
        """Gather the model once if every process has room for it. Otherwise each forward gathers block by block."""
        parameters = list(self._model.parameters())
        needed = beside + sum(math.prod(shape_of(parameter)) * parameter.element_size() for parameter in parameters)
        sharing = self.size if self._device.type == "cpu" else 1
        if not self.total(int(sharing * needed > _SHARE_FOR_WHOLE * free_bytes(self._device))):
            with self.held(parameters):
                yield True
            return
        if not self._has_warned:
            text = "sampling gathers the weights for each token, which is slow: %.1f GiB for all of them are not free"
            logging.getLogger(__name__).warning(text, needed / 2**30)
            self._has_warned = True
        yield False

    def _wrap_hooks(self) -> None:
        """Check the order of modules before DeepSpeed gathers, and hide its work from the self-check."""
        hooks = self._deepspeed
        gather = hooks.pre_sub_module_forward_function
        partition = hooks.post_sub_module_forward_function

        def before(module: nn.Module) -> None:
            if self._holding:
                self._running.append(module)  # as `gather` does: DeepSpeed's hook after the call takes it off
                return
            with torch._C.DisableTorchFunction():
                self._check_order(module)
                gather(module)

        def after(module: nn.Module) -> None:
            if not self._holding:
                with torch._C.DisableTorchFunction():
                    partition(module)

        hooks.pre_sub_module_forward_function = before
        hooks.post_sub_module_forward_function = after

    def _check_order(self, module: nn.Module) -> None:
        """Raise an error if this module never followed the last one in the first forwards.

        An all-gather does not check which parameter it gathers. If processes called different experts, it would mix
        the experts' weights.
        """
        if module in self._roots:
            module = self._model
        elif next(module.parameters(recurse=False), None) is None:
            return
        if self._recording:
            self._recorded_order.add((self._last_called, module))
        elif module is not self._model and (self._last_called, module) not in self._recorded_order:
            name = next((name for name, other in self._model.named_modules() if other is module), "?")
            raise ModelError(
                f"Module {name!r} is called at a place where the first batch did not call it. The processes of a "
                "sharded replica must call the same modules in the same order, whatever their data.",
                where="memory",
                advice="use resident or streamed replicas for a model that chooses modules by its data",
            )
        self._last_called = module


def _return_freed_memory() -> None:
    """Let glibc give back the memory in which weights were gathered. It would keep most of it."""
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(_MMAP_THRESHOLD, 1 << 20)
