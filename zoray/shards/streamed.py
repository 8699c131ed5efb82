"""Weights in the host's memory or on disk. Each layer is copied to the device for the time of its call.

While one layer computes, a thread prefetches the next one, so the device needs room for two. After a commit, a layer is
updated on the device when it is next copied, and the new weights are copied back. Embeddings, norms, the head and
shared parameters stay on the device, as in ZO2 (Wang et al. 2025, arXiv 2503.12668).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from zoray.ledger.commits import Commit
from zoray.shards import turns
from zoray.shards.base import WholeWeights
from zoray.shards.blocks import listed_modules
from zoray.shards.disk import is_on_disk
from zoray.shards.waits import Waits
from zoray.spsa.directions import Directions, ParamSpec
from zoray.spsa.update.apply import CommitGroup, commit_groups
from zoray.spsa.update.digest import tensor_digest
from zoray.spsa.update.reference import Shard
from zoray.system.devices import free_bytes, pin_exact_sizes


class Streamed(WholeWeights):
    """The weights of a model that does not fit on the device, in one process.

    Outside of its call, a layer's parameters are NaN.

    Args:
        model: A model on the CPU. Its layers, the members of its ModuleLists, get permanent hooks.
    """

    takes_turns = None
    empties_parameters = True

    def __init__(self, model: nn.Module, directions: Directions, device: str | torch.device = "cpu") -> None:
        super().__init__(model, directions)
        self._device = torch.device(device)
        self._stream: Any = None
        if self._device.type == "cuda":
            self._stream = torch.cuda.Stream(self._device)  # type: ignore[no-untyped-call]
            pin_exact_sizes()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="copy-layers")
        specs = {self.parameters[spec.name]: spec for spec in directions.layout.specs}
        self._layers = [_Layer(module, own, specs, self._device) for module, own in _streamed_parameters(model)]
        self._layer_of = {parameter: layer for layer in self._layers for parameter in layer.parameters}
        self._on_device = [spec for parameter, spec in specs.items() if parameter not in self._layer_of]
        model.to(self._device)
        self._prefetched: tuple[_Layer, Future[_Buffer]] | None = None
        self._free = _Buffer([])
        self._deferred_seconds = 0.0
        self._updating_seconds = 0.0
        self._waits = Waits(self._device)
        self._previous: _Layer | None = None
        self._running: _Layer | None = None
        # The layer that was called after each layer, to prefetch it.
        self._next: dict[_Layer, _Layer] = {}
        for layer in self._layers:
            layer.module.register_forward_pre_hook(partial(self._before_call, layer), prepend=True, with_kwargs=True)
            layer.module.register_forward_hook(self._after_call, always_call=True)

    @property
    def waited_seconds(self) -> float:  # type: ignore[override]
        """Return the time spent waiting for layers, without that of their updates."""
        return self._waits.seconds - self._updating_seconds

    def adopt(self, model: nn.Module, directions: Directions) -> None:
        super().adopt(model, directions)
        self._on_device = [spec for spec in directions.layout.specs if self.parameters[spec.name] not in self._layer_of]

    def free_copies(self) -> None:
        """Make all pending updates, and drop the prefetched layer."""
        self._release_running()
        for layer in self._layers:
            if layer.pending is not None:
                self._release(self._fetch(layer))
        self._prefetched = None
        if self._stream:
            self._stream.synchronize()

    def apply(self, commits: Sequence[Commit]) -> None:
        """Apply consecutive commits: at once to the weights on the device, and to each layer when it is next copied."""
        for group in commit_groups(commits, self.directions):
            self.free_copies()
            for layer in self._layers:
                layer.pending = group if any(layer.specs) else None
            with torch.no_grad():
                group.apply(Shard(spec, self.parameters[spec.name].detach().view(-1)) for spec in self._on_device)

    def take_deferred_seconds(self) -> float:
        """Return the time that updates have taken outside of `apply` since the last call."""
        seconds = self._deferred_seconds
        self._deferred_seconds -= seconds  # not set to 0: the copying thread may have added to it meanwhile
        self._updating_seconds += seconds
        return seconds

    def digest(self) -> int:
        """Return the digest of the weights, computed on the device."""
        total = sum(tensor_digest(spec.name, self.parameters[spec.name]) for spec in self._on_device)
        for layer in self._layers:
            if any(layer.specs):
                values = self._fetch(layer)
                total += sum(tensor_digest(s.name, value) for s, value in zip(layer.specs, values, strict=True) if s)
                self._release(values)
        return total

    @contextmanager
    def held(self, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        """Hold weights on the device during the block, and prefetch the layer before them for a backward pass."""
        layers = dict.fromkeys(self._layer_of[parameter] for parameter in parameters if parameter in self._layer_of)
        hidden = [layer for layer in layers if layer.values is None]
        try:
            for layer in hidden:
                values = self._fetch(layer)
                for value in values if self._stream else ():
                    value.record_stream(torch.cuda.current_stream(self._device))
                layer.show_values(values)
                index = self._layers.index(layer)
                if index > 0:
                    self._prefetch(self._layers[index - 1])
            yield
        finally:
            for layer in hidden:
                layer.hide_values()  # the copy is not released for the next one to overwrite: autograd still reads it

    def whole(self, beside: int) -> AbstractContextManager[bool]:
        """Hold nothing: the weights are streamed because they do not fit."""
        return nullcontext(False)

    def room(self) -> int:
        return free_bytes(self._device)

    def _before_call(self, layer: _Layer, module: nn.Module, args: Any, kwargs: Any) -> None:
        """Give a layer's parameters their values, and prefetch the next layer."""
        turns.wait_for_turn(layer, (args, kwargs))
        if layer.values is not None:
            return
        self._release_running()
        layer.show_values(self._fetch(layer))
        self._running = layer
        if self._previous is not None:
            self._next[self._previous] = layer
        self._previous = layer
        if layer in self._next:
            self._prefetch(self._next[layer])

    def _after_call(self, *_: Any) -> None:
        """Free the layer's copy on the device, unless another forward needs it. Also runs if the call failed."""
        if turns.is_last_turn():
            self._release_running()

    def _release_running(self) -> None:
        layer = self._running
        self._running = None
        if layer is not None and layer.values is not None:
            self._release(layer.values)
            layer.hide_values()

    def _prefetch(self, layer: _Layer) -> None:
        self._prefetched = layer, self._start_copying(layer)

    def _fetch(self, layer: _Layer) -> list[torch.Tensor]:
        """Copy a layer to the device, unless it was prefetched. Return the values of its parameters."""
        prefetched = self._prefetched
        self._prefetched = None
        copying = prefetched[1] if prefetched is not None and prefetched[0] is layer else self._start_copying(layer)
        with self._waits.timed():
            buffer = copying.result()
            if buffer.event is not None:
                torch.cuda.current_stream(self._device).wait_event(buffer.event)
        return buffer.values

    def _start_copying(self, layer: _Layer) -> Future[_Buffer]:
        buffer = self._free
        self._free = _Buffer([])
        return self._thread.submit(self._copy, layer, buffer)

    def _release(self, values: list[torch.Tensor]) -> None:
        """Let the next copy overwrite these values, once the device has finished the work queued so far."""
        event = torch.cuda.current_stream(self._device).record_event() if self._stream else None
        self._free = _Buffer(values, event)

    def _copy(self, layer: _Layer, buffer: _Buffer) -> _Buffer:
        """Copy a layer to the device, into the buffer if it fits, and make the pending update. Runs in the thread."""
        if buffer.event is not None:
            buffer.event.synchronize()
        with torch.no_grad(), torch.cuda.stream(self._stream):
            values = buffer.values
            if [(value.shape, value.dtype) for value in values] != [(host.shape, host.dtype) for host in layer.host]:
                values = [torch.empty_like(host, device=self._device) for host in layer.host]
            for value, host in zip(values, layer.host, strict=True):
                value.copy_(host, non_blocking=True)
            if layer.pending is not None:
                started = time.perf_counter()
                pairs = zip(layer.specs, values, strict=True)
                layer.pending.apply(Shard(spec, value.view(-1)) for spec, value in pairs if spec is not None)
                # Copied back after all updates, so that a failed update can be repeated.
                for spec, value, host in zip(layer.specs, values, layer.host, strict=True):
                    if spec is not None:
                        host.copy_(value, non_blocking=True)
                layer.pending = None
                self._deferred_seconds += time.perf_counter() - started
            return _Buffer(values, self._stream.record_event() if self._stream else None)


class _Buffer(NamedTuple):
    """Memory on the device for one layer. On CUDA, it must not be used before the event."""

    values: list[torch.Tensor]
    event: Any = None


class _Layer:
    """A module whose parameters are in the host's memory.

    Attributes:
        specs: Spec of each parameter, or None if it is not trained.
        pending: Commits that are not applied yet.
        values: Values of the parameters on the device, during the module's call.
    """

    def __init__(
        self,
        module: nn.Module,
        parameters: list[nn.Parameter],
        specs: Mapping[nn.Parameter, ParamSpec],
        device: torch.device,
    ) -> None:
        self.module = module
        self.parameters = parameters
        self.specs = [specs.get(parameter) for parameter in parameters]
        self.host: list[torch.Tensor] = []
        self.pending: CommitGroup | None = None
        self.values: list[torch.Tensor] | None = None
        for parameter in parameters:
            pinned = device.type == "cuda" and not is_on_disk(parameter)
            values = parameter.detach().pin_memory() if pinned else parameter.detach()
            self.host.append(values)
            parameter.host_values = values  # type: ignore[attr-defined]
        self._nan = [torch.full((1,), torch.nan, device=device).to(values.dtype) for values in self.host]
        self.hide_values()

    def show_values(self, values: list[torch.Tensor]) -> None:
        self.values = values
        for parameter, value in zip(self.parameters, values, strict=True):
            parameter.data = value

    def hide_values(self) -> None:
        """Put NaN into the parameters: an expanded scalar, which keeps the shape and takes no memory."""
        self.values = None
        for parameter, nan in zip(self.parameters, self._nan, strict=True):
            parameter.data = nan.expand(parameter.shape)


def _streamed_parameters(model: nn.Module) -> Iterator[tuple[nn.Module, list[nn.Parameter]]]:
    """Yield the outermost modules in ModuleLists, each with the parameters that no other module uses."""
    uses = Counter(
        parameter.data_ptr()
        for module in model.modules()
        for parameter in module._parameters.values()
        if parameter is not None
    )
    for layer in listed_modules(model):
        own = [parameter for parameter in layer.parameters() if uses[parameter.data_ptr()] == 1]
        if own:
            yield layer, own
