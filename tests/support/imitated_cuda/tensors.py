"""CPU tensors that pass for CUDA's. A mark on the storage says where a tensor is, so views and `.data` keep it.

Two modes of torch share the work. `_Calls` sees Python's calls: it answers `.device`, and takes "cuda" out of the
arguments. `_Kernels` sees the operations that those become, also in a backward pass: it marks and checks their tensors.
"""

import threading
from contextlib import ExitStack, contextmanager
from functools import cache

import torch
from torch._C import DisableTorchFunction
from torch.overrides import TorchFunctionMode, _get_current_function_mode, _pop_mode_temporarily
from torch.utils import checkpoint
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_map_only

from tests.support.imitated_cuda.graphs import capturing, refuse_wait
from tests.support.imitated_cuda.kernels import STAND_INS
from tests.support.imitated_cuda.streams import HOST, Memory, current_stream, report, tally

aten = torch.ops.aten

_PROPERTIES = {"device": torch.device("cuda", 0), "is_cuda": True, "is_cpu": False}

_FROM_DATA = {"tensor", "as_tensor", "asarray", "new_tensor"}
"""Functions that fill a tensor on the CPU, and copy it to its device."""

_COPIES = {aten.copy_.default, aten._to_copy.default, aten._foreach_copy_.default}

_INDEXING = {aten.index.Tensor, aten.index_put.default, aten.index_put_.default, aten._index_put_impl_.default}
"""The indices, which are the second argument, may be on the CPU."""

_WAITING = {"_local_scalar_dense", "nonzero", "equal", "masked_select", "_unique2", "unique_consecutive", "bincount"}
"""Operations whose result or its shape the host must know."""


class _Call(threading.local):
    """The Python call that is running.

    Attributes:
        place: Where it asks for its result: "cuda", "cpu", "pinned", or None for the place of the inputs.
        on_device: Whether it has a tensor of the device. Then so are those that torch makes from nothing inside it.
    """

    place = None
    on_device = False

    def run(self, place, on_device, function, /, *args, **kwargs):
        outer = self.place, self.on_device
        self.place = place
        self.on_device = on_device
        try:
            return function(*args, **kwargs)
        finally:
            self.place, self.on_device = outer


_call = _Call()


def memory_of(tensor):
    """Return a tensor's `Memory`, or None if it is in pageable memory."""
    with DisableTorchFunction():
        return getattr(tensor.untyped_storage(), "imitated", None) if tensor.layout is torch.strided else None


def is_on_device(tensor):
    memory = memory_of(tensor)
    return memory is not None and memory.on_device


def tensors_in(*values):
    """Return the tensors among some values and in their lists. torch's pytree takes several times as long."""
    tensors = []
    for value in values:
        if isinstance(value, torch.Tensor):
            tensors.append(value)
        elif isinstance(value, (list, tuple)):
            tensors += tensors_in(*value)
    return tensors


class _Calls(TorchFunctionMode):
    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        name = getattr(func, "__name__", "")
        if name == "__get__":
            asked = getattr(func.__self__, "__name__", "")
            return _PROPERTIES[asked] if asked in _PROPERTIES and is_on_device(args[0]) else func(*args)
        if name in _METHODS:
            return _METHODS[name](*args, **kwargs)
        if name == "_parse_to":
            return func(*args, **kwargs)
        on_device = any(map(is_on_device, tensors_in(*args, *kwargs.values())))
        if on_device and name in ("numpy", "__array__") and not kwargs.get("force"):
            report("mix: numpy gets a tensor of the device")
        place = _place_of(kwargs.get("device"))
        if place == "cuda":
            kwargs["device"] = "cpu"
        if kwargs.pop("pin_memory", False):
            if place == "cuda":
                report("mix: memory of the device is pinned")
            place = "pinned"
        if name in _FROM_DATA:
            made = _call.run(None, False, func, *args, **kwargs)
            return _move(made, place or ("cuda" if name == "new_tensor" and on_device else None))
        return _call.run(place, on_device, func, *args, **kwargs)


def _place_of(device):
    return None if device is None else "cuda" if isinstance(device, int) else torch.device(device).type


def _move(tensor, place, **options):
    """Return a tensor at a place: itself, if it is there and the `options` of `Tensor.to` ask for no change."""
    if place == "meta" or tensor.is_meta:
        return tensor.to("cpu" if place == "cuda" else place, **options)
    if place not in (None, "cuda" if is_on_device(tensor) else "cpu"):
        options["copy"] = True
    return _call.run(place, False, torch.Tensor.to, tensor, **options)  # that of a subclass has run already


def _to(tensor, *args, copy=False, **kwargs):
    device, dtype, non_blocking, memory_format = torch._C._nn._parse_to(*args, **kwargs)
    place = "cuda" if any(map(is_on_device, tensors_in(*args))) else _place_of(device)
    return _move(tensor, place, dtype=dtype, non_blocking=non_blocking, copy=copy, memory_format=memory_format)


_METHODS = {
    "to": _to,
    "type_as": _to,
    "cpu": lambda tensor: _move(tensor, "cpu"),
    "cuda": lambda tensor, device=None: _move(tensor, "cuda"),
    "pin_memory": lambda tensor: _move(tensor, "pinned"),
    "tolist": lambda tensor: _move(tensor, "cpu").tolist(),
}


class _Kernels(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):
        return False  # nothing is compiled, and that wrapper is slow

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        with DisableTorchFunction():
            if _is_no_kernel(func):
                return func(*args, **kwargs)
            inputs = tensors_in(*args, *kwargs.values())
            on_device = any(map(is_on_device, inputs)) if inputs else _call.on_device
            function = STAND_INS.get(func, func) if on_device else func
            changed = tensors_in(*(args[i] if i < len(args) else kwargs.get(key) for i, key in _changed_by(func)))
            if graph := capturing():
                graph.will_change(filter(is_on_device, changed))
            result = function(*args, **kwargs)
            new = _mark_new(result, inputs, _call.place or ("cuda" if on_device else "cpu"))
            read = [] if _takes_only_shapes(func) else inputs
            _launch(func, args, kwargs, read, changed + new)
            if graph and any(map(is_on_device, changed + new)):
                parts = enumerate(result if isinstance(result, (list, tuple)) else [result])
                graph.record(function, args, kwargs, [pair for pair in parts if any(pair[1] is own for own in new)])
            return result


def launch_function(function, args, kwargs):
    """Run a function as one kernel, which may change all its tensors."""
    with DisableTorchFunction(), _disable_current_modes(), torch.no_grad():
        tensors = tensors_in(*args, *kwargs.values())
        if not all(map(is_on_device, tensors)):
            report("mix: a kernel of Triton gets a tensor of the CPU")
        # With `data`, autograd does not see that the interpreter writes them all back.
        args, kwargs = tree_map_only(torch.Tensor, lambda tensor: tensor.data, (args, kwargs))
        if graph := capturing():
            graph.will_change(tensors)
            graph.record(function, args, kwargs, [])
        else:
            current_stream().launch("a kernel of Triton", [], map(memory_of, tensors))
            tally["kernels"] += 1
        function(*args, **kwargs)


@cache
def _is_no_kernel(func):
    return func.is_view or torch.Tag.inplace_view in func.tags or func.namespace == "c10d"


@cache
def _takes_only_shapes(func):
    return "_like." in func.__name__ or func.__name__.startswith("new_")


@cache
def _changed_by(func):
    """Return the position and the name of each argument that an operation writes to."""
    return [(index, argument.name) for index, argument in enumerate(func._schema.arguments) if argument.is_write]


def _mark_new(result, inputs, place):
    """Put the tensors of a result that have new memory at a place, and return them."""
    new = [t for t in tensors_in(result) if not t.is_meta and not any(torch._C._is_alias_of(t, i) for i in inputs)]
    if place in ("cuda", "pinned"):
        for tensor in new:
            tensor.untyped_storage().imitated = Memory(on_device=place == "cuda")
    return new


def _launch(func, args, kwargs, read, written):
    """Put an operation on its stream, check its operands, and count it."""
    memories = [list(map(memory_of, read)), list(map(memory_of, written))]
    if not any(memory and memory.on_device for memory in memories[0] + memories[1]):
        if any(map(any, memories)):
            HOST.launch(func, *memories)
            HOST.synchronize()
        return
    downloads = [tensor for tensor in written if not is_on_device(tensor)]
    # A kernel takes a single number of the CPU as an argument.
    uploads = [tensor for tensor in read if not is_on_device(tensor) and tensor.dim()]
    indices = tensors_in(args[1]) if func in _INDEXING else []
    is_mixed = downloads or any(all(tensor is not index for index in indices) for tensor in uploads)
    if (is_mixed and func not in _COPIES) or kwargs.get("generator") is not None:
        report(f"mix: {func} gets a tensor or a generator of the CPU")
    is_async = func in _COPIES and (kwargs.get("non_blocking") or any(args[2:])) and all(map(memory_of, downloads))
    has_mask = any(index.dtype == torch.bool for index in indices)
    waits = func.__name__.partition(".")[0] in _WAITING or has_mask or bool((uploads or downloads) and not is_async)
    if capturing():
        if waits:
            refuse_wait(func)
        if uploads or downloads:
            report(f"graph: {func} copies from or to the host, which each replay would repeat")
        return
    current_stream().launch(func, *memories)
    tally["kernels"] += not any(word in func.__name__ for word in ("view", "empty"))
    tally["uploaded"] += 0 if downloads else sum(tensor.nbytes for tensor in uploads)
    tally["waits"] += waits
    if waits:
        current_stream().synchronize()


@contextmanager
def _without_other_modes():
    """Stand in for `DisableTorchFunction`, which would turn the imitation off too."""
    with ExitStack() as popped:
        while not isinstance(_get_current_function_mode(), _Calls | None):
            popped.enter_context(_pop_mode_temporarily())
        yield


def install():
    run_thread = threading.Thread.run
    run_backward = torch.autograd._engine_run_backward

    def thread_in_modes(thread):
        with _Calls(), _Kernels():  # each thread has its own
            run_thread(thread)

    def backward_in_mode(*args, **kwargs):
        with _Calls():  # torch has left the mode for the call of `backward`
            return run_backward(*args, **kwargs)

    threading.Thread.run = thread_in_modes
    torch.autograd._engine_run_backward = backward_in_mode
    torch._C.DisableTorchFunction = _without_other_modes
    torch.Tensor.record_stream = lambda tensor, stream: setattr(memory_of(tensor), "reusing_stream", None)
    # Checkpointing reads `.device` once inside of a call, where the mode is off, and once outside.
    checkpoint._allowed_determinism_checks_to_fns["default"] = lambda t: (t.shape, t.dtype, is_on_device(t))
    _Calls().__enter__()
    _Kernels().__enter__()
