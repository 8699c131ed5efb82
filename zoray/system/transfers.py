"""Copies between the host and a GPU that let the host run ahead of it. On a CPU they copy nothing.

Whenever the host reads a value of the GPU, it waits for all kernels, and the GPU then idles until the next launch. So a
tensor that is uploaded keeps its *host copy*, from which masks, positions and indices are computed. Results come back
together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import accumulate

import torch

_HOST_COPY = "zoray_host_copy"

_ALIGNMENT = 64
"""Bytes to which each tensor of a transfer is aligned."""

_meanwhile: ContextVar[Callable[[], None] | None] = ContextVar("meanwhile", default=None)


def upload_all(tensors: Sequence[torch.Tensor], device: str | torch.device) -> list[torch.Tensor]:
    """Return tensors on a device, from one transfer that nobody waits for. Do not change the originals afterward."""
    if torch.device(device).type != "cuda" or any(not tensor.is_cpu or tensor.requires_grad for tensor in tensors):
        return [tensor.to(device) for tensor in tensors]
    if torch.cuda.is_current_stream_capturing():  # each replay would read the same memory of the host, once freed
        raise RuntimeError("the pass uploads a tensor")
    *starts, size = accumulate((-(-tensor.nbytes // _ALIGNMENT) * _ALIGNMENT for tensor in tensors), initial=0)

    def parts(buffer: torch.Tensor) -> list[torch.Tensor]:
        places = zip(tensors, starts, strict=True)
        return [buffer[start : start + like.nbytes].view(like.dtype).view(like.shape) for like, start in places]

    pinned = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)
    torch._foreach_copy_(parts(pinned), list(tensors))
    # With `data`, each counts its own changes, and not those of the whole buffer.
    uploaded = [part.data for part in parts(pinned.to(device, non_blocking=True))]
    return list(map(with_host_copy, uploaded, tensors))


def with_host_copy(tensor: torch.Tensor, copy: torch.Tensor) -> torch.Tensor:
    """Note that a tensor of the CPU has the values of one on a GPU, and return the latter."""
    if not tensor.is_inference():  # nothing would tell when such a tensor changes
        vars(tensor)[_HOST_COPY] = copy, tensor._version
    return tensor


def host_copy(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return the host copy of a tensor on a GPU, unless it has none or has changed since."""
    copy, version = vars(tensor).get(_HOST_COPY, (None, None))
    return copy if copy is not None and version == tensor._version else None


def on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's values on the CPU, to be read only. It waits for a GPU only if there is no host copy."""
    copy = host_copy(tensor)
    return tensor.cpu() if copy is None else copy


def are_equal(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Return what `torch.equal` does, from the host copies if both tensors have one."""
    copies = [copy for copy in map(host_copy, (one, other)) if copy is not None]
    return torch.equal(copies[0], copies[1]) if len(copies) == 2 else torch.equal(one, other)


@contextmanager
def meanwhile(work: Callable[[], None]) -> Iterator[None]:
    """Let the block's first `fetch` from a GPU call a function before it waits, so that both compute at once."""
    token = _meanwhile.set(work)
    try:
        yield
    finally:
        _meanwhile.reset(token)


def fetch(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Return tensors on the CPU, with one wait for their device."""
    on_device = [tensor.detach().contiguous() for tensor in tensors if not tensor.is_cpu]
    if not on_device:
        return [tensor.detach() for tensor in tensors]
    raw = torch.cat([tensor.view(-1).view(torch.uint8) for tensor in on_device])
    if work := _meanwhile.get():
        _meanwhile.set(None)
        work()
    parts = iter(torch.split(raw.cpu(), [tensor.nbytes for tensor in on_device]))
    # A part is cloned, because it may not be aligned for its dtype.
    return [
        tensor.detach() if tensor.is_cpu else next(parts).clone().view(tensor.dtype).view(tensor.shape)
        for tensor in tensors
    ]
