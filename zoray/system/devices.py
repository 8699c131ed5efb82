"""Whether this process can compute on a GPU, in which dtype, and which errors are the device's.

Torch is imported on first use.
"""

from __future__ import annotations

import ctypes
import logging
import os
import re
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING, Literal

import psutil

from zoray.errors import ResourceError, reason
from zoray.system.cpus import cgroups

if TYPE_CHECKING:
    import torch

Dtype = Literal["float32", "bfloat16", "float16"]

_FIRST_DRIVERS = {12: 525, 13: 580}
"""The oldest NVIDIA driver for each major version of CUDA."""

_OLDER_TORCH = (
    "install torch 2.13 for CUDA 12 from https://download.pytorch.org/whl/cu126 "
    "(for the image, give that address as --build-arg TORCH_INDEX=..., and add --build-arg TORCH_VERSION=2.13.0)"
)

_OUT_OF_MEMORY = re.compile(r"can't allocate memory|out of memory|_ALLOC_FAILED|std::bad_alloc")
"""Messages of torch's CPU allocator, C++, CUDA, Triton, NCCL, cuBLAS and cuDNN. The GPU allocator has a class."""

_MOST_MERGED = 1 << 29
"""Number of weights beyond which a token's time is that of reading them, merged or not."""

_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
"""Options of `mallopt`, from glibc's malloc.h."""

_GPU_FAULT = re.compile(r"(CUDA|HIP) (driver )?error|CUBLAS_STATUS_|CUDNN_STATUS_")


def driver_cuda_version() -> tuple[int, int] | None:
    """Return the newest CUDA that this machine's NVIDIA driver runs, as (major, minor), or None without a driver."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None
    version = ctypes.c_int()
    if driver.cuDriverGetVersion(ctypes.byref(version)) != 0:
        return None
    return version.value // 1000, version.value % 1000 // 10


def require_driver() -> None:
    """Raise ResourceError if torch is not built for GPUs, or if the machine's driver is too old for it.

    Ray counts a GPU whatever its driver is, so a replica can be placed on one that torch cannot use.
    """
    import torch

    if torch.version.hip:  # AMD's GPUs have another driver
        return
    if torch.version.cuda is None:
        what = f"torch {torch.__version__} is built for CPUs only."
        raise _unusable(what, "install torch for CUDA, or set gpus_per_replica=0")
    available = driver_cuda_version()
    if available is None:
        advice = "install it; a container needs the NVIDIA container toolkit, and a pod a limit of nvidia.com/gpu"
        raise _unusable("There is no NVIDIA driver (libcuda.so.1).", advice)
    # Within a major version, newer CUDA libraries run on older drivers.
    needed = int(torch.version.cuda.partition(".")[0])
    if available[0] < needed:
        what = (
            f"The NVIDIA driver is too old: it runs CUDA up to {available[0]}.{available[1]}, "
            f"and torch {torch.__version__} needs CUDA {needed}."
        )
        driver = f"{_FIRST_DRIVERS[needed]} or newer" if needed in _FIRST_DRIVERS else f"one for CUDA {needed}"
        alternative = f", or {_OLDER_TORCH}" if available[0] == 12 else ""
        raise _unusable(what, f"update the driver to {driver}{alternative}")


def require_gpu() -> None:
    """Raise ResourceError if torch cannot compute on this process's GPU."""
    import torch

    require_driver()
    try:
        major, minor = torch.cuda.get_device_capability()
    except RuntimeError as error:
        advice = "see whether `nvidia-smi` lists it, and whether CUDA_VISIBLE_DEVICES hides it"
        raise _unusable(f"torch cannot use the GPU: {reason(error)}.", advice) from error
    built_for = [int(number) for number in re.findall(r"sm_(\d+)", " ".join(torch.cuda.get_arch_list()))]
    if built_for and 10 * major + minor < min(built_for):
        what = (
            f"The {torch.cuda.get_device_name()} has compute capability {major}.{minor}, "
            f"and torch {torch.__version__} has kernels from {min(built_for) / 10} on."
        )
        raise _unusable(what, f"use a newer GPU, or {_OLDER_TORCH}")


def has_bfloat16() -> bool:
    """Return whether this process's GPU computes in bfloat16 on tensor cores: NVIDIA's do from Ampere on."""
    import torch

    return bool(torch.cuda.is_bf16_supported(including_emulation=False))


def best_dtype(needs_16_bits: bool = False) -> Dtype:
    """Return bfloat16 if this process's GPU has it, or else float32 if it will do: many models overflow in float16."""
    require_gpu()
    if has_bfloat16():
        return "bfloat16"
    return "float16" if needs_16_bits else "float32"


def prepare_gpu(dtype: str) -> None:
    """Call `require_gpu`, set the GPU up before a model is loaded, and warn if it is slow in the run's dtype."""
    import torch

    require_gpu()
    # torch prefers cuDNN's attention from Hopper on. It builds a plan for each width of a batch, and widths vary.
    torch.backends.cuda.enable_cudnn_sdp(False)
    if dtype in ("bfloat16", "float32") and not has_bfloat16():
        text = (
            f"the %s on %s has no tensor cores for the run's {dtype}, so its passes are slow. A new run with "
            "`dtype: float16` is several times faster there, unless its model overflows in float16"
        )
        logging.getLogger(__name__).warning(text, torch.cuda.get_device_name(), socket.gethostname())


def out_of_memory(error: BaseException) -> bool:
    """Return whether an error says that the host or the GPU has too little memory."""
    import torch

    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    return isinstance(error, RuntimeError) and _OUT_OF_MEMORY.search(str(error)) is not None


def device_failed(error: BaseException) -> bool:
    """Return whether an error is a lack of memory or a fault of the GPU, and so says nothing about the model."""
    return out_of_memory(error) or (isinstance(error, RuntimeError) and _GPU_FAULT.search(str(error)) is not None)


def merges(weights: int, in_float32: bool) -> bool:
    """Return whether sampling copies this number of weights, to merge their adapters into them.

    16 bits would round small changes away. Free memory has no say, or it would change the last bits of a sample.
    """
    return in_float32 and weights <= _MOST_MERGED


@cache
def keep_freed_memory() -> None:
    """Let glibc keep what a pass has freed for the next. The kernel would have to clear each page again."""
    reuse_freed_memory()
    _mallopt(_TRIM_THRESHOLD, -1)


def reuse_freed_memory() -> None:
    """Let glibc keep 64 MiB of freed memory. These are the largest thresholds to which it would adapt by itself."""
    _mallopt(_MMAP_THRESHOLD, 32 << 20)
    _mallopt(_TRIM_THRESHOLD, 64 << 20)


@contextmanager
def returning_freed_memory() -> Iterator[None]:
    """Let glibc map each allocation of 1 MiB or more by itself during the block, and unmap it when freed."""
    _mallopt(_MMAP_THRESHOLD, 1 << 20)
    try:
        yield
    finally:
        reuse_freed_memory()  # glibc has stopped adapting its thresholds


def _mallopt(parameter: int, value: int) -> None:
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(parameter, value)


def trim_heap(*_: object) -> None:
    """Return freed memory to the system. glibc would keep the temporaries of every layer, and not use them again."""
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)


def pin_exact_sizes() -> None:
    """Turn off the rounding of pinned tensors to a power of two bytes, which takes up to twice the memory."""
    import torch

    given = os.environ.get("PYTORCH_ALLOC_CONF") or os.environ.get("PYTORCH_CUDA_ALLOC_CONF")
    settings = ",".join(filter(None, (given, "pinned_max_round_threshold_mb:1")))
    with suppress(AttributeError, RuntimeError, ValueError):  # the function and the setting are private
        torch._C._accelerator_setAllocatorSettings(settings)


def upload(numbers: Sequence[object], device: torch.device, dtype: torch.dtype | None = None) -> torch.Tensor:
    """Return a few numbers as a tensor on a device, by default of int64, without waiting for the device."""
    import torch

    return torch.tensor(numbers, dtype=dtype or torch.int64).to(device, non_blocking=True)


def free_bytes(device: torch.device) -> int:
    """Return how much more memory this process can take on a device."""
    import torch

    if device.type == "cpu":
        return free_host_bytes() + _freed_heap_bytes()
    cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return torch.cuda.mem_get_info(device)[0] + cached


def free_host_bytes() -> int:
    """Return how much more memory this process can take, within the limit of its container or its Slurm job."""
    free: int = psutil.virtual_memory().available
    for cgroup in cgroups("memory"):
        # The files of cgroup v2, and of v1.
        for limit, used in (("memory.max", "anon"), ("memory.limit_in_bytes", "total_rss")):
            with suppress(OSError, ValueError):  # the other version, or "max"
                most = int((cgroup / limit).read_text())
                statistics = dict(line.split() for line in (cgroup / "memory.stat").read_text().splitlines())
                free = min(free, most - int(statistics.get(used, 0)))
    return free


class _HeapSizes(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = (("others", ctypes.c_size_t * 8), ("freed", ctypes.c_size_t), ("top", ctypes.c_size_t))


def _freed_heap_bytes() -> int:
    """Return how many bytes this process has freed and not given back, or 0 without glibc 2.33."""
    sizes = getattr(ctypes.CDLL(None), "mallinfo2", None)
    if sizes is None:
        return 0
    sizes.restype = _HeapSizes
    return int(sizes().freed)


def _unusable(what: str, advice: str) -> ResourceError:
    return ResourceError(what, where=f"gpus_per_replica, on {socket.gethostname()}", advice=advice)
