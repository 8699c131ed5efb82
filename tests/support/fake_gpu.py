"""A GPU that does not exist: which kernels it would run, and how long they would take.

Everything in a `FakeGPU` block runs on fake CUDA tensors. Triton's launches are counted. For that, internals of
torch 2.13 are replaced.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch._subclasses import fake_impls
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

from zoray.spsa.update import apply as update_apply
from zoray.spsa.update import gpu as update_gpu

BANDWIDTH = {"H100": 3.35e12, "H200": 4.8e12}
"""Bytes a second."""

FLOPS = 790e12
"""bfloat16 operations a second."""

INTEGER_OPERATIONS = 15e12
"""A second, outside of tensor cores."""

LAUNCH = 5e-6
"""Seconds to launch a kernel."""

BUS = 10e9
"""Bytes a second between the GPU and host memory that is not pinned."""

SYNCHRONIZATION = 20e-6
"""Seconds that a GPU idles after the host has waited for it."""

aten = torch.ops.aten


@dataclass(frozen=True)
class Kernel:
    """One launch: floating-point operations, and bytes read and written."""

    name: str
    flops: int
    bytes: int

    def seconds(self, device: str) -> float:
        """A launch, and the longer of arithmetic and memory traffic."""
        return LAUNCH + max(self.flops / FLOPS, self.bytes / BANDWIDTH[device])


@dataclass(frozen=True)
class Synchronization(Kernel):
    """The host waits for the GPU: a copy between them, or a shape that depends on values."""

    def seconds(self, device: str) -> float:
        """The wait, and the copy."""
        return SYNCHRONIZATION + self.bytes / BUS


def directions_update(weights: int, directions: int) -> Kernel:
    """The update by directions reads and writes each bfloat16 weight once.

    int8 products take half as long as bfloat16 ones. Rounding and indices take about 30 integer operations a weight;
    they are counted as the products that a GPU would do in that time.
    """
    return Kernel("update_tile", int(weights * (directions + 30 * FLOPS / INTEGER_OPERATIONS)), 4 * weights)


def sketches_update(weights: int, arguments: dict[str, Any]) -> Kernel:
    """The update by a sketch, counted in the same way, from the arguments of its launch.

    A tile of 64 x 64 weights goes through C in blocks. Assumed integer operations a weight, for 32 vectors: 5 to unpack
    A and load C, 2.5 to unpack B, and 2.5 to split A C into two digits.
    """
    right_blocks = math.ceil(arguments["right_rank"] / arguments["RIGHT_DEPTH"])
    right = right_blocks * arguments["RIGHT_DEPTH"]
    left = math.ceil(arguments["left_rank"] / arguments["LEFT_DEPTH"]) * arguments["LEFT_DEPTH"]
    digits = 1 if arguments["ONE_DIGIT"] else 2
    products = 2 * right * (digits + left / 64)
    integer_operations = 30 + (5 * right_blocks * left + 2.5 * digits * right) / 32
    flops = weights * (products + integer_operations * FLOPS / INTEGER_OPERATIONS)
    return Kernel("update_tile_by_sketches", int(flops), 4 * weights)


class FakeGPU(TorchDispatchMode):
    """Runs everything in the block that touches the GPU on fake tensors. Values that reach the host are ones.

    Args:
        autograd: backward passes run in the block. A torch without CUDA has no streams for
            its autograd engine, so its C++ is told that the tensors are on the meta device.

    Attributes:
        fake: makes fake tensors.
        kernels: what a GPU would have run so far.
    """

    def __init__(self, autograd: bool = False) -> None:
        super().__init__()
        self.fake = FakeTensorMode(allow_non_fake_inputs=True)
        self.kernels: list[Kernel] = []
        self._autograd = autograd
        self._patches = ExitStack()

    def __enter__(self) -> FakeGPU:
        # A torch without CUDA refuses to index CUDA tensors. The guard of the meta device does nothing, as is wanted.
        library = ctypes.CDLL(str(Path(torch.__file__).parent / "lib/libc10.so"))
        guards = (ctypes.c_void_p * 15).in_dll(library, "_ZN3c104impl26device_guard_impl_registryE")
        guards[1] = guards[1] or guards[14]
        torch._C._set_only_lift_cpu_tensors(True)
        empty = torch.empty
        for owner, name, value in (
            (torch.cuda, "_lazy_init", lambda: None),
            (torch.Tensor, "pin_memory", lambda tensor: tensor),
            (torch, "empty", lambda *size, pin_memory=False, **options: empty(*size, **options)),
            (functional, "scaled_dot_product_attention", attention),
            (torch.cuda, "device_of", lambda tensor: nullcontext()),
            (torch.cuda, "current_stream", lambda: None),
            (torch.cuda, "is_current_stream_capturing", lambda: False),
            (torch.cuda, "get_device_capability", lambda device: (9, 0)),
            (update_apply, "has_kernel", lambda device, *_: device.type == "cuda"),
            (update_gpu, "update_tile", _Launches(self)),
            (update_gpu, "update_tile_by_sketches", _Launches(self)),
        ):
            self._patches.enter_context(patch.object(owner, name, value))
        of_fake_tensors: dict[str, Any] = {"record_stream": lambda tensor, stream: None}
        if self._autograd:
            of_fake_tensors["is_cuda"] = property(lambda tensor: tensor.fake_device.type == "cuda")
            of_fake_tensors["data_ptr"] = lambda tensor: 0
        self._patches.enter_context(patch.multiple(FakeTensor, create=True, **of_fake_tensors))
        nonzero = {aten.nonzero.default: self._nonzero}
        self._patches.enter_context(patch.dict(fake_impls.op_implementations_dict, nonzero))
        super().__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._patches.close()
        torch._C._set_only_lift_cpu_tensors(False)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run one operation: a kernel, unless it is a view or an allocation."""
        kwargs = dict(kwargs or {})
        if self._autograd:
            if func is torch.ops.prim.device.default:
                return torch.device("meta")
            if kwargs.get("device") == torch.device("meta") and torch.get_default_device().type != "meta":
                kwargs["device"] = torch.device("cuda", 0)
        target = kwargs.get("device")
        from_gpu = any(isinstance(leaf, FakeTensor) for leaf in tree_leaves((args, kwargs)))
        to_gpu = target is not None and target.type == "cuda"
        if not from_gpu and not to_gpu:
            return func(*args, **kwargs)
        if func is aten._local_scalar_dense.default or (from_gpu and target == torch.device("cpu")):
            self.kernels.append(Synchronization("to the host", 0, memory(args[0])))
            ones = torch.ones(args[0].shape, dtype=kwargs.get("dtype") or args[0].dtype)
            return ones if target else ones.item()
        with self.fake:
            out = func(*args, **kwargs)
        if func in (aten._to_copy.default, aten.copy_.default) and not isinstance(args[-1], FakeTensor):
            self.kernels.append(Synchronization("to the GPU", 0, memory(args[-1])))
            return out
        if func is aten._to_copy.default and out.dtype == args[0].dtype:  # a real one would be on the device already
            return out
        if func is aten.nonzero.default:
            self.kernels.append(Synchronization("nonzero", 0, 8))
        outputs = args[0] if func in (aten._foreach_add_.List, aten._foreach_copy_.default) else out
        written = [leaf for leaf in tree_leaves(outputs) if isinstance(leaf, torch.Tensor)]
        if func.is_view or "empty" in func.__name__ or "view" in func.__name__ or not any(t.is_cuda for t in written):
            return out
        read = [] if func.__name__.startswith(("new_", "zeros", "ones", "full")) else tree_leaves((args, kwargs))
        sizes = [memory(leaf) for leaf in (*read, *written) if isinstance(leaf, torch.Tensor)]
        if func in (aten.embedding.default, aten.gather.default, aten.index.Tensor):
            sizes = [min(size, sizes[-1]) for size in sizes]
        count = flop_registry.get(getattr(aten, func.overloadpacket.__name__.rstrip("_"), None))
        self.kernels.append(Kernel(str(func), count(*args, **kwargs, out_val=out) if count else 0, sum(sizes)))
        return out

    def run(self, work: Callable[[], Any]) -> list[Kernel]:
        """The kernels of one call."""
        self.kernels = []
        work()
        return self.kernels

    def _nonzero(self, fake: Any, function: Any, tensor: torch.Tensor) -> torch.Tensor:
        """Stands in for `nonzero`. Fake tensors have no values, so all count."""
        return tensor.new_empty(tensor.numel(), tensor.dim(), dtype=torch.int64)


class _Launches:
    """Stands in for a Triton kernel of the update."""

    def __init__(self, gpu: FakeGPU) -> None:
        self._gpu = gpu

    def __getitem__(self, grid: tuple[int, int]) -> Callable[..., None]:
        def launch(values: torch.Tensor, **arguments: Any) -> None:
            weights = values.numel() * grid[1]
            if "sketches" in arguments:
                kernel = sketches_update(weights, arguments)
            else:
                kernel = directions_update(weights, len(arguments["coefficients"]))
            self._gpu.kernels.append(kernel)

        return launch


def memory(tensor: torch.Tensor) -> int:
    """Bytes of a tensor; what is expanded is read once."""
    sizes = [size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride]
    return math.prod(sizes) * tensor.element_size()


def attention(query: Any, key: Any, value: Any, attn_mask: Any = None, **options: Any) -> torch.Tensor:
    """The fused kernel that torch chooses on a GPU if there is a mask."""
    if attn_mask is not None:
        mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill(~attn_mask, float("-inf"))
        attn_mask = mask.expand(*query.shape[:3], key.shape[2])
    for_backward = any(tensor.requires_grad for tensor in (query, key, value))
    return aten._scaled_dot_product_efficient_attention(
        query,
        key,
        value,
        attn_mask,
        for_backward,
        is_causal=options.get("is_causal", False),
        scale=options.get("scale"),
    )[0]
