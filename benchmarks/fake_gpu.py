"""A GPU that does not exist: which kernels it would run, and how long they would take.

Everything in a `FakeGPU` block runs on fake CUDA tensors. Inductor fuses what is compiled as for an H100, and stops
before it generates code. For that, internals of torch 2.13 are replaced.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch._inductor import codecache, compile_fx, config, ir, scheduler
from torch._inductor.fx_passes import fuse_attention, misc_patterns, pad_mm
from torch._inductor.fx_utils import count_flops_fx
from torch._inductor.graph import GraphLowering
from torch._inductor.runtime.hints import DeviceProperties
from torch._subclasses import fake_impls
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import flop_registry

from zoray.forward import compiled

BANDWIDTH = {"H100": 3.35e12, "H200": 4.8e12}
"""Bytes a second."""

FLOPS, LAUNCH = 790e12, 5e-6
"""bfloat16 operations a second, and seconds to launch a kernel."""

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


class FakeGPU(TorchDispatchMode):
    """Runs everything in the block on fake tensors.

    Attributes:
        fake: makes fake tensors.
        kernels: what a GPU would have run so far.
        labels_per_row: None if all tokens have a label. Fake tensors have no values that could tell.
    """

    def __init__(self) -> None:
        super().__init__()
        self.fake, self.kernels, self._patches = FakeTensorMode(allow_non_fake_inputs=True), list[Kernel](), ExitStack()
        self.labels_per_row: int | None = None

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Let torch.compile work in the block."""
        return True

    def __enter__(self) -> FakeGPU:
        # A torch without CUDA refuses to index CUDA tensors. The guard of the meta device does nothing, as is wanted.
        library = ctypes.CDLL(str(Path(torch.__file__).parent / "lib/libc10.so"))
        guards = (ctypes.c_void_p * 15).in_dll(library, "_ZN3c104impl26device_guard_impl_registryE")
        guards[1] = guards[1] or guards[14]
        torch._C._set_only_lift_cpu_tensors(True)
        h100 = DeviceProperties("cuda", 0, 132, 90, 9, 65536, 2048, 1024, 32)
        for owner, name, value in (
            (torch.cuda, "_lazy_init", lambda: None),
            (torch.Tensor, "pin_memory", lambda tensor: tensor),
            (functional, "scaled_dot_product_attention", attention),
            (DeviceProperties, "create", lambda device: h100),
            (scheduler, "has_triton", lambda: True),
            (codecache.CacheBase, "get_system", dict),
            (compile_fx, "_check_triton_bf16_support", lambda graph: None),
            (GraphLowering, "compile_to_module", lambda graph: self._compiled(graph)),
            # Recording a pass takes a device; its kernels are the same.
            (compiled, "_FEW_TOKENS", 0),
            # These look for patterns that the models do not have, and need a device.
            (fuse_attention, "_sfdp_init", lambda device: None),
            (misc_patterns, "_misc_patterns_init", lambda device: None),
            (pad_mm, "_pad_mm_init", lambda device: None),
        ):
            self._patches.enter_context(patch.object(owner, name, value))
        self._patches.enter_context(config.patch(joint_graph_constant_folding=False, force_disable_caches=True))
        nonzero = {aten.nonzero.default: self._nonzero}
        self._patches.enter_context(patch.dict(fake_impls.op_implementations_dict, nonzero))
        super().__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._patches.close()
        torch._C._set_only_lift_cpu_tensors(False)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run one operation outside of compiled code: a kernel, unless it is a view or an allocation."""
        kwargs = kwargs or {}
        with self.fake:
            out = func(*args, **kwargs)
        written = [leaf for leaf in tree_leaves(out) if isinstance(leaf, torch.Tensor)]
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
        torch._dynamo.reset()
        work()
        return self.kernels

    def _nonzero(self, fake: Any, function: Any, tensor: torch.Tensor) -> torch.Tensor:
        """Stands in for `nonzero`, which finds the tokens that have a label."""
        count = tensor.numel() if self.labels_per_row is None else len(tensor) * self.labels_per_row
        return tensor.new_empty(count, tensor.dim(), dtype=torch.int64)

    def _compiled(self, graph: GraphLowering) -> Any:
        """Stands in for code generation: the result records the fused kernels whenever it is called."""
        graph.init_wrapper_code()
        graph._update_scheduler()
        kernels = [
            Kernel(name_of(node), arithmetic(node), traffic(node))
            for node in graph.scheduler.nodes
            if not isinstance(node, scheduler.NopKernelSchedulerNode) and not isinstance(node.node, ir.MultiOutput)
        ]

        def call(inputs: Sequence[Any]) -> list[Any]:
            self.kernels += kernels
            with _disable_current_modes(), self.fake:
                return list(graph.module(*inputs))

        return SimpleNamespace(call=call, runner=None, __file__="", key="")


def memory(tensor: torch.Tensor) -> int:
    """Bytes of a tensor; what is expanded is read once."""
    sizes = [size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride]
    return math.prod(sizes) * tensor.element_size()


def traffic(node: Any) -> int:
    """Bytes that a fused kernel reads and writes; of a table of embeddings, the rows it looks up."""
    whole, *parts = (each.get_read_write_buffer_accesses(True, True) for each in (node, *node.get_nodes()))
    return sum(min(size, max([part[name] for part in parts if name in part] or [size])) for name, size in whole.items())


def arithmetic(node: Any) -> int:
    """Operations of a matrix product or of attention; those of fused kernels take less time than their traffic."""
    external = isinstance(node, scheduler.ExternKernelSchedulerNode)
    return sum(count_flops_fx(origin) or 0 for origin in node.node.get_origins()) if external else 0


def name_of(node: Any) -> str:
    """The library's kernel, or the operations that are fused."""
    origins = dict.fromkeys(str(origin) for part in node.get_nodes() for origin in part.node.get_origins())
    return getattr(node.node, "python_kernel_name", None) or " ".join(origins)


def attention(query: Any, key: Any, value: Any, attn_mask: Any = None, **options: Any) -> torch.Tensor:
    """The fused kernel that torch chooses on a GPU if there is a mask."""
    if attn_mask is not None:
        mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill(~attn_mask, float("-inf"))
        attn_mask = mask.expand(*query.shape[:3], key.shape[2])
    causal, scale = options.get("is_causal", False), options.get("scale")
    return aten._scaled_dot_product_efficient_attention(
        query, key, value, attn_mask, False, is_causal=causal, scale=scale
    )[0]
