"""Weights in the host's memory or on disk. Each layer is copied to the device for the time of its call.

While one layer computes, a thread prefetches the next one, so the layers alternate between two buffers. After a commit,
a layer is updated on the device when it is next copied, and the new weights are copied back. Embeddings, norms, the
head and shared parameters stay on the device, as in ZO2 (Wang et al. 2025, arXiv 2503.12668).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import nn

from zoray.ledger.commits import Commit
from zoray.shards import turns
from zoray.shards.base import GPU_ALIGNMENT, WholeWeights
from zoray.shards.blocks import listed_modules
from zoray.shards.disk import is_on_disk
from zoray.shards.waits import Waits
from zoray.spsa.directions import Directions, ParamSpec
from zoray.spsa.update.apply import CommitGroup, commit_groups
from zoray.spsa.update.digest import tensor_digest
from zoray.spsa.update.reference import Shard
from zoray.system.capture import cut, is_capturing, repeated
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
        self._prefetched: tuple[_Layer, Future[Any]] | None = None
        for sharing in (self._layers[::2], self._layers[1::2]):
            _share_a_buffer(sharing, self._device)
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

    @property
    def travelling(self) -> Collection[nn.Parameter]:
        return self._layer_of.keys()

    def free_copies(self) -> None:
        """Make all pending updates, and drop the prefetched layer."""
        self._release_running()
        for layer in self._layers:
            if layer.pending is not None:
                self._fetch(layer)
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
        return total

    @contextmanager
    def held(self, parameters: Sequence[nn.Parameter]) -> Iterator[None]:
        """Hold weights on the device during the block, and prefetch the layer before them for a backward pass."""
        layers = dict.fromkeys(self._layer_of[parameter] for parameter in parameters if parameter in self._layer_of)
        hidden = [layer for layer in layers if layer.values is None]
        try:
            for layer in hidden:
                repeated(partial(self._hold, layer))
                cut()
            yield
        finally:
            for layer in hidden:
                repeated(layer.hide_values)  # autograd is done with its buffer before the next layer is held

    def _hold(self, layer: _Layer) -> None:
        layer.show_values(self._fetch(layer))
        if index := self._layers.index(layer):
            self._prefetch(self._layers[index - 1])

    def whole(self, beside: int) -> AbstractContextManager[bool]:
        """Hold nothing: the weights are streamed because they do not fit."""
        return nullcontext(False)

    def room(self) -> int:
        return free_bytes(self._device)

    def _before_call(self, layer: _Layer, module: nn.Module, args: Any, kwargs: Any) -> None:
        turns.wait_for_turn(layer, (args, kwargs))
        repeated(partial(self._bring, layer))
        cut()

    def _bring(self, layer: _Layer) -> None:
        """Give a layer's parameters their values, and prefetch the next layer."""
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
        repeated(self._end_turn)

    def _end_turn(self) -> None:
        """Free the layer's copy on the device, unless another forward needs it. Also runs if the call failed."""
        if turns.is_last_turn():
            self._release_running()

    def _release_running(self) -> None:
        layer = self._running
        self._running = None
        if layer is not None:
            layer.hide_values()

    def _prefetch(self, layer: _Layer) -> None:
        if layer.has_room and not is_capturing():
            self._prefetched = layer, self._start_copying(layer, layer.places)

    def _fetch(self, layer: _Layer) -> list[torch.Tensor]:
        """Copy a layer to the device, unless it was prefetched. Return the values of its parameters."""
        if is_capturing():
            if not layer.has_room:
                raise RuntimeError("the model needs more than two layers at once")
            return layer.places
        prefetched = self._prefetched
        self._prefetched = None
        values = layer.places if layer.has_room else list(map(torch.empty_like, layer.places))
        is_under_way = prefetched is not None and prefetched[0] is layer and layer.has_room
        copying = prefetched[1] if prefetched and is_under_way else self._start_copying(layer, values)
        with self._waits.timed():
            if (copied := copying.result()) is not None:
                torch.cuda.current_stream(self._device).wait_event(copied)
        return values

    def _start_copying(self, layer: _Layer, values: list[torch.Tensor]) -> Future[Any]:
        """Let the thread overwrite these values, once the device has finished the work queued so far."""
        is_free = torch.cuda.current_stream(self._device).record_event() if self._stream else None
        return self._thread.submit(self._copy, layer, values, is_free)

    def _copy(self, layer: _Layer, values: list[torch.Tensor], is_free: Any) -> Any:
        """Copy a layer to the device, and make the pending update. Return the event of its end. Runs in the thread."""
        if is_free is not None:
            is_free.synchronize()
        with torch.no_grad(), torch.cuda.stream(self._stream):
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
            return self._stream.record_event() if self._stream else None


class _Layer:
    """A module whose parameters are in the host's memory.

    Attributes:
        specs: Spec of each parameter, or None if it is not trained.
        pending: Commits that are not applied yet.
        values: Values of the parameters on the device, during the module's call.
        places: Where they are then: views of the buffer that the layers in `sharing` have.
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
        self.places: list[torch.Tensor] = []
        self.sharing: Sequence[_Layer] = ()
        for parameter in parameters:
            pinned = device.type == "cuda" and not is_on_disk(parameter)
            values = parameter.detach().pin_memory() if pinned else parameter.detach()
            self.host.append(values)
            parameter.host_values = values  # type: ignore[attr-defined]
        self._nan = [torch.full((1,), torch.nan, device=device).to(values.dtype) for values in self.host]
        self.hide_values()

    @property
    def has_room(self) -> bool:
        """Return whether no layer's parameters are in its buffer."""
        return not any(layer.values is layer.places for layer in self.sharing)

    def show_values(self, values: list[torch.Tensor]) -> None:
        self.values = values
        for parameter, value in zip(self.parameters, values, strict=True):
            parameter.data = value

    def hide_values(self) -> None:
        """Put NaN into the parameters: an expanded scalar, which keeps the shape and takes no memory."""
        self.values = None
        for parameter, nan in zip(self.parameters, self._nan, strict=True):
            parameter.data = nan.expand(parameter.shape)


def _share_a_buffer(layers: Sequence[_Layer], device: torch.device) -> None:
    """Give layers their `places` in one new buffer."""
    sizes = [[-(-host.nbytes // GPU_ALIGNMENT) * GPU_ALIGNMENT for host in layer.host] for layer in layers]
    buffer = torch.empty(max(map(sum, sizes), default=0), dtype=torch.uint8, device=device)
    for layer, own in zip(layers, sizes, strict=True):
        starts = zip(layer.host, accumulate(own, initial=0), strict=False)
        # With `data`, each counts its own changes, and not those of the whole buffer.
        layer.places = [buffer[at : at + host.nbytes].view(host.dtype).view(host.shape).data for host, at in starts]
        layer.sharing = layers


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
