"""How a replica's passes run on a GPU: with which kernels, and whether as replays of CUDA graphs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Hashable
from itertools import starmap
from typing import Any

import torch
from torch import nn

from zoray.errors import reason
from zoray.model.forward.batch import Batch
from zoray.model.forward.kernels import Kernel, Kernels, failed_kernel
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.scaled import scaled_forwards
from zoray.model.forward.self_check.kernels import confirm_kernels, warn_of_fault
from zoray.shards.base import Resident, WeightStore
from zoray.shards.sweeps import Sweeps
from zoray.shards.turns import is_taking_turns
from zoray.system.devices import device_failed
from zoray.system.graphs import Graphs, Travel


class GpuPath:
    """Has neither kernels nor graphs until `confirm` has tried them, and `follow` has read the ledger's header.

    Attributes:
        faults: Each kernel that the model has a use for, with the reason why it cannot run here, or None.
    """

    def __init__(self, model: nn.Module, memory: WeightStore) -> None:
        self._model = model
        self._memory = memory
        self.faults: dict[Kernel, str | None] = {}
        self.kernels = Kernels()
        self.graphs = Graphs()

    def confirm(self, losses: ModelLoss, batch: Batch, packs: bool) -> list[str]:
        """Try the kernels, and return the names of those that work. `confirm_kernels` explains the arguments."""
        self.faults = confirm_kernels(losses, batch, self._memory, packs)
        return [kernel.value for kernel in self._confirmed]

    def follow(self, recorded: Collection[str] | None, replays: bool) -> None:
        """Use the kernels that a run has recorded, as far as they work here. Only the first call counts.

        Args:
            recorded: Their names, or None if the run has begun without a GPU, or has not recorded any.
            replays: Whether the run's passes suit graphs.
        """
        if not self.faults or self.kernels.names:
            return
        names = [kernel for kernel in self._confirmed if recorded is None or kernel in recorded]
        if missing := [name for name in recorded or () if name not in names]:
            text = "this replica lacks the run's GPU kernels for %s, so its passes differ from the others' by rounding"
            logging.getLogger(__name__).warning(text, ", ".join(missing))
        self._use(names, replays and self._memory.keep_addresses())

    def despite_kernels[T](self, work: Callable[[], T]) -> T:
        """Do some work. If a kernel fails, as on a size that the self-check has not met, do it again without that one.

        Only a resident replica can: shards wait for each other's blocks, and streamed passes share theirs.
        """
        try:
            return work()
        except Exception as error:
            cause = error.__cause__ or error
            kernel = failed_kernel(error) or failed_kernel(cause)
            is_droppable = isinstance(self._memory, Resident) and not device_failed(cause)
            if kernel is None or kernel not in self.kernels.names or not is_droppable:
                raise
            self.faults[kernel] = fault = f"{type(cause).__name__}: {reason(cause)}"
        warn_of_fault([kernel], fault)
        self._use(self.kernels.names - {kernel}, self.graphs.is_on)
        return self.despite_kernels(work)

    def token_graphs(self) -> Graphs:
        """Return graphs for generating with these kernels."""
        state = _state_of(self._model, self._memory)
        return token_graphs(self._memory, self._memory.runs_jointly, lambda: (state(), self.kernels))

    def _use(self, names: Collection[Kernel], replays: bool) -> None:
        """Compute with these kernels, and forget the graphs of any others."""
        self.kernels = Kernels(self._model, names)
        memory = self._memory
        travel = None if isinstance(memory, Resident) else Travel(is_taking_turns, memory.from_all, memory.size == 1)
        self.graphs = Graphs(_state_of(self._model, memory), travel)
        self.graphs.is_on = replays

    @property
    def _confirmed(self) -> list[Kernel]:
        return [kernel for kernel, fault in self.faults.items() if not fault]


def token_graphs(store: Sweeps, has_same_rows: bool, state: Callable[[], Hashable] = tuple) -> Graphs:
    """Return graphs for generating on a GPU. A token must then run within the store's `forwards`.

    Args:
        has_same_rows: Whether all processes generate the same rows, and so capture together. If not, each captures
            alone, and needs an `ask_for_forward`.
    """
    from_all = store.from_all if has_same_rows else Sweeps().from_all
    travel = None if isinstance(store, Resident) else Travel(bool, from_all, store.size == 1, rehearses=False)
    graphs = Graphs(state, travel, "tokens")
    graphs.is_on = isinstance(store, WeightStore) and store.keep_addresses()
    return graphs


def _state_of(model: nn.Module, memory: WeightStore) -> Callable[[], Hashable]:
    """Return a function that tells where the model's tensors are, and which of its adapters are off."""
    modules = list(model.modules())
    tables = [table for module in modules for table in (module._parameters, module._buffers) if table]
    # Some models cache a tensor in a plain attribute, and replace it for a longer row.
    cached = [(module, name) for module in modules for name, value in vars(module).items() if torch.is_tensor(value)]
    adapters = [module for module in modules if hasattr(module, "get_base_layer")]
    elsewhere = {id(None), *map(id, memory.travelling)}
    scaled = list(scaled_forwards(model).values())

    def state() -> Hashable:
        tensors: list[Any] = [*(tensor for table in tables for tensor in table.values()), *starmap(getattr, cached)]
        addresses = [tensor.data_ptr() for tensor in tensors if id(tensor) not in elsewhere]
        are_off = [*(layer.disable_adapters for layer in adapters), *(forward.is_off for forward in scaled)]
        return *addresses, *are_off, memory.mode

    return state
