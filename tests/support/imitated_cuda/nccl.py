"""NCCL's process groups. gloo does their transfers, and the sanitizer sees those on a stream of their own."""

from functools import partial

from torch import distributed
from torch._C import DisableTorchFunction
from torch.utils._python_dispatch import _disable_current_modes

from tests.support.imitated_cuda.streams import HOST, Stream, current_stream, report
from tests.support.imitated_cuda.tensors import is_on_device, memory_of, tensors_in

_COLLECTIVES = ("all_reduce", "broadcast", "scatter", "all_gather", "all_gather_single", "all_gather_into_tensor")
"""Each writes its first argument, and reads the others."""

_stream = Stream()
_of_gloo = set()


class _Work:
    """A collective that has begun. As NCCL's does, it keeps its tensors from being freed until `wait`."""

    def __init__(self, tensors):
        self._tensors = tensors
        self._ended = _stream.record_event()

    def wait(self):
        current_stream().wait_event(self._ended)
        self._tensors = None


def _imitated(collective):
    def call(*args, **kwargs):
        if kwargs.get("group") in _of_gloo:
            return collective(*args, **kwargs)
        is_async = kwargs.pop("async_op", False)
        first, *others = *args, *kwargs.values()
        tensors = tensors_in(first, *others)
        if not all(map(is_on_device, tensors)):
            report(f"mix: NCCL's {collective.__name__} gets a tensor of the CPU")
        _stream.wait_event(current_stream().record_event())
        _stream.launch(collective.__name__, map(memory_of, tensors), map(memory_of, tensors_in(first)))
        with DisableTorchFunction(), _disable_current_modes():  # gloo's threads would inherit both modes
            collective(*args, **kwargs)
        work = _Work(tensors)
        return work if is_async else work.wait()

    return call


def _on_host(transfer, writes):
    """Let the sanitizer see that gloo reads or writes a tensor, which may be in pinned memory."""

    def call(tensor, *args):
        if is_on_device(tensor):
            report(f"mix: gloo's {transfer.__name__} gets a tensor of the device")
        HOST.launch(transfer.__name__, [memory_of(tensor)], [memory_of(tensor)] * writes)
        HOST.synchronize()
        with DisableTorchFunction(), _disable_current_modes():
            return transfer(tensor, *args)

    return call


def install():
    init_process_group = distributed.init_process_group
    new_group = distributed.new_group
    all_gather_object = distributed.all_gather_object

    def noted_group(*args, backend=None, **kwargs):
        group = new_group(*args, **kwargs)
        if backend == "gloo":
            _of_gloo.add(group)
        return group

    def gather_objects(values, value, group=None):
        if group not in _of_gloo:
            report("NCCL stages a Python object in the memory of the device")
        all_gather_object(values, value, group)

    distributed.init_process_group = lambda backend, device_id, **kwargs: init_process_group("gloo", **kwargs)
    distributed.get_backend = lambda group=None: "gloo" if group in _of_gloo else "nccl"
    distributed.new_group = noted_group
    distributed.isend = _on_host(distributed.isend, writes=False)
    distributed.irecv = _on_host(distributed.irecv, writes=True)
    distributed.all_gather_object = gather_objects
    for name in filter(partial(hasattr, distributed), _COLLECTIVES):
        setattr(distributed, name, _imitated(getattr(distributed, name)))
