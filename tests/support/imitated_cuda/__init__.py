"""An imitation of CUDA that computes on the CPU, so that the code's branches for GPUs run without one.

| module | imitates | and reports |
|---|---|---|
| `tensors` | `device="cuda"` and pinned memory, by marks on CPU memory | an operation that mixes the devices |
| `streams` | streams, events and the caching allocator | a race, as torch's stream sanitizer finds it |
| `nccl` | NCCL's stream, with the transfers of gloo | a CPU tensor or a Python object in a collective |
| `graphs` | CUDA graphs, by recorded operations and addresses | an upload in a capture, or a replay on freed memory |
| `kernels` | `varlen_attn`, and Triton's kernels in its interpreter | nothing |

It is no GPU. The kernels and their rounding are the CPU's, memory never runs out, and bitsandbytes does not run.
`install` cannot be undone, so it is for programs of their own.
"""

import os
from types import SimpleNamespace
from unittest.mock import patch

import peft  # noqa: F401 (before `install`: it imports bitsandbytes, which would load CUDA's libraries)

from tests.support.imitated_cuda import graphs, kernels, nccl, streams, tensors

_GPU = SimpleNamespace(
    name="imitated GPU",
    major=8,
    minor=9,
    total_memory=24 << 30,
    multi_processor_count=58,
    memory_clock_rate=6_251_000,
    memory_bus_width=192,
)

_ANSWERS = {
    "is_available": True,
    "device_count": 1,
    "current_device": 0,
    "set_device": None,
    "get_device_name": _GPU.name,
    "get_device_properties": _GPU,
    "get_device_capability": (_GPU.major, _GPU.minor),
    "get_arch_list": ["sm_75"],
    "is_bf16_supported": True,
    "_exchange_device": 0,
    "_maybe_exchange_device": 0,
    "mem_get_info": (_GPU.total_memory // 2, _GPU.total_memory),
    "memory_allocated": 0,
    "memory_reserved": 0,
    "nccl.version": (2, 0, 0),
    "nvtx.range_push": 0,
    "nvtx.range_pop": 0,
}
"""What these functions of `torch.cuda` return."""


def install():
    """Give this process a GPU. `streams.faults` then collects what a real one would refuse or get wrong."""
    os.environ.pop("DS_ACCELERATOR", None)
    patch("zoray.system.devices.require_driver", lambda: None).start()
    patch("zoray.spsa.update.apply.has_kernel", lambda *_: False).start()
    for name, answer in _ANSWERS.items():
        patch(f"torch.cuda.{name}", lambda *_, answer=answer, **__: answer).start()
    streams.install()
    nccl.install()
    graphs.install()
    kernels.install(tensors.launch_function)
    tensors.install()
