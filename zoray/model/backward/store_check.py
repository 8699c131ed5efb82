"""The self-check that a weight store does not spoil a backward pass.

A store that streams or gathers weights uses their memory again. A layer that keeps a view of its weight past
checkpointing then backpropagates through another block's weights, while its loss is right. One that keeps the parameter
finds it empty. So one pass is repeated on copies that nothing overwrites, and must give the same gradient. That takes
the memory of one more block.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from weakref import WeakSet

import torch
from torch import nn

from zoray.errors import ModelError, shorten
from zoray.model.backward.taps import Taps
from zoray.shards.base import WeightStore
from zoray.shards.blocks import listed_modules
from zoray.shards.sweeps import ELSEWHERE
from zoray.system.devices import out_of_memory

_TOLERANCE = 0.1
"""Relative error of a sketch. The bits are equal unless a GPU adds in another order; wrong weights give about 1."""

_MOST_COPIES = 3
"""Blocks whose copies may exist at a time. Layers that keep their weights would otherwise collect the whole model."""

_SAMPLED_BYTES = 256


def check_store(model: nn.Module, store: WeightStore, taps: Taps, repeat: Callable[[], Taps]) -> None:
    """Compare a backward pass with one on copies of the weights. All of the replica's processes must call this.

    Args:
        taps, repeat: The result of a pass, and the function that runs that pass again.

    Raises:
        ModelError: The gradients differ, or a block had other weights in the backward pass than in the forward.
    """
    if type(store).held is WeightStore.held:  # its weights never move
        return
    copies = _Copies(model, store)
    vars(store)["held"] = copies.held
    try:
        expected = repeat()
    except (MemoryError, RuntimeError) as error:
        if store.size > 1 or not out_of_memory(error):  # other shards would wait in the pass
            raise
        logging.getLogger(__name__).warning("too little memory to check that streamed weights give the right gradient")
        return
    finally:
        del vars(store)["held"]
        copies.take_back()
    fault = None
    if changed := [name for name, parameter in model.named_parameters() if parameter in copies.changed]:
        fault = f"{shorten(changed)} had other values than in the forward"
    elif wrong := _wrong_sketches(taps, expected):
        fault = f"{shorten(wrong)} got wrong gradients, as if a layer read its weight after that has made way"
    if store.total(int(fault is not None)):
        raise ModelError(
            f"The backward pass is wrong with streamed or sharded weights: {fault or ELSEWHERE}.",
            where="memory",
            advice="Set memory.kind to resident, or train by SPSA: estimator: spsa with trainable: calibrated. Please "
            "report the model and its format.",
        )


class _Copies:
    """Gives a block new copies of its weights whenever a store holds them.

    Attributes:
        changed: Parameters that have not had the same values each time.
    """

    def __init__(self, model: nn.Module, store: WeightStore) -> None:
        self.changed: set[nn.Parameter] = set()
        self._held = store.held
        self._in_blocks = {parameter for block in listed_modules(model) for parameter in block.parameters()}
        self._samples: dict[nn.Parameter, torch.Tensor] = {}
        self._alive: list[WeakSet[torch.UntypedStorage]] = []
        self._emptied: dict[nn.Parameter, tuple[torch.Tensor, int]] = {}

    @contextmanager
    def held(self, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        """Take the place of `WeightStore.held`."""
        self.take_back()
        originals: dict[nn.Parameter, torch.Tensor] = {}
        copies: dict[nn.Parameter, torch.Tensor] = {}
        try:
            with self._held(parameters):
                originals = {parameter: parameter.data for parameter in parameters if parameter in self._in_blocks}
                for parameter in originals:
                    self._compare(parameter)
                try:
                    self._copy(list(originals))
                    copies = {parameter: parameter.data for parameter in originals}
                    yield
                finally:
                    for parameter, values in originals.items():
                        parameter.data = values
        finally:  # checkpointing ends the repetition of a block with an exception
            # A layer may read the parameter itself in the backward pass. On copies it gets that right, and so differs.
            for parameter, values in copies.items():
                if parameter.data_ptr() != originals[parameter].data_ptr():  # the store has emptied it
                    self._emptied[parameter] = parameter.data, values.data_ptr()
                    parameter.data = values

    def take_back(self) -> None:
        """Empty the parameters of the last block, which have kept their copies."""
        while self._emptied:
            parameter, (nothing, address) = self._emptied.popitem()
            if parameter.data_ptr() == address:  # otherwise the store has filled it since
                parameter.data = nothing

    def _compare(self, parameter: nn.Parameter) -> None:
        raw = parameter.data.contiguous().view(-1).view(torch.uint8)
        sample = raw[:: len(raw) // _SAMPLED_BYTES | 1].clone()  # an odd stride meets each byte of a number
        if not torch.equal(sample, self._samples.setdefault(parameter, sample)):
            self.changed.add(parameter)

    def _copy(self, parameters: list[nn.Parameter]) -> None:
        self._alive = [storages for storages in self._alive if storages]
        if len(self._alive) < _MOST_COPIES:
            for parameter in parameters:
                parameter.data = parameter.data.clone()
            self._alive.append(WeakSet(parameter.untyped_storage() for parameter in parameters))


def _wrong_sketches(taps: Taps, expected: Taps) -> list[str]:
    """Return the parameters whose sketches differ. One that overflows on the copies too says nothing of the store."""
    if not taps:
        return []
    sizes = torch.stack([expected[parameter].sketch.norm() for parameter in taps])
    errors = torch.stack([(tap.sketch - expected[parameter].sketch).norm() for parameter, tap in taps.items()])
    # A gradient that is 0 but for rounding, as that of the keys' bias, is measured by the others.
    allowed = _TOLERANCE * sizes.clamp(min=0.1 * sizes.nan_to_num(0.0, 0.0).mean())
    is_wrong = sizes.isfinite() & ~(errors <= allowed)
    return [tap.spec.name for tap, wrong in zip(taps.values(), is_wrong.tolist(), strict=True) if wrong]
