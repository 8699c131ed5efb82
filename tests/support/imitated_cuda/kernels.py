"""The kernels that only a GPU has: attention for rows of varying lengths, products into float32, and Triton's.

Triton's run in its interpreter, in a process that has begun with `TRITON_INTERPRET=1`. That is slow, and has no
bfloat16. In other processes, passes find no use for them.
"""

import os
from itertools import pairwise
from unittest.mock import patch

import torch
import torch.nn.attention.bias  # before `install`: it must not choose a GPU's kernels
from torch.nn.attention import varlen  # noqa: F401 (it defines the operations)

_SIXTEEN_BITS = (torch.float16, torch.bfloat16)


def _rows(query, key, value, query_ends, key_ends, most_queries, most_keys, is_causal, scale):
    """Yield the slices, the float32 inputs and the weights of each row. The kernel cuts a row at the given bounds."""
    assert query.dtype in _SIXTEEN_BITS and query_ends.dtype == key_ends.dtype == torch.int32 and is_causal
    groups = query.shape[1] // key.shape[1]
    for (first, end), (first_key, key_end) in zip(*(pairwise(e.tolist()) for e in (query_ends, key_ends)), strict=True):
        queries = slice(first, min(end, first + most_queries))
        keys = slice(first_key, min(key_end, first_key + most_keys))
        q = query[queries].float().transpose(0, 1) * scale
        k, v = (tensor[keys].float().transpose(0, 1).repeat_interleave(groups, 0) for tensor in (key, value))
        later = torch.ones(q.shape[1], k.shape[1], dtype=torch.bool).triu((key_end - first_key) - (end - first) + 1)
        yield queries, keys, q, k, v, (q @ k.mT).masked_fill(later, -torch.inf).softmax(2)


def _attention(query, key, value, query_ends, key_ends, most_queries, most_keys, is_causal=False, scale=None, *_):
    output = torch.zeros(query.shape, dtype=query.dtype)
    ends = query_ends, key_ends, most_queries, most_keys
    for queries, _, _, _, v, weights in _rows(query, key, value, *ends, is_causal, scale or query.shape[2] ** -0.5):
        output[queries] = (weights @ v).transpose(0, 1)
    return output, torch.zeros(query.shape[1], len(query)), torch.zeros(2, dtype=torch.uint64)


def _attention_backward(delta, query, key, value, output, sums, *others):
    *ends, is_causal, _, scale = (*others, None)[:7]
    scale = scale or query.shape[2] ** -0.5
    gradients = [torch.full(tensor.shape, torch.nan, dtype=tensor.dtype) for tensor in (query, key, value)]
    for queries, keys, q, k, v, weights in _rows(query, key, value, *ends, is_causal, scale):
        of_output = delta[queries].float().transpose(0, 1)
        of_weights = of_output @ v.mT
        of_scores = weights * (of_weights - (weights * of_weights).sum(2, keepdim=True))
        gradients[0][queries] = (of_scores @ k * scale).transpose(0, 1)
        for gradient, of_heads in zip(gradients[1:], (of_scores.mT @ q, weights.mT @ of_output), strict=True):
            gradient[keys] = torch.unflatten(of_heads, 0, (key.shape[1], -1)).sum(1).transpose(0, 1)
    return tuple(gradients)


STAND_INS = {
    torch.ops.torch_attn._varlen_attn.default: _attention,
    torch.ops.torch_attn._varlen_attn_backward.default: _attention_backward,
    torch.ops.aten.mm.dtype: lambda left, right, dtype: left.to(dtype) @ right.to(dtype),
    torch.ops.aten.histc.default: lambda values, *bins: values.float().histc(*bins).to(values.dtype),
    # CUDA rounds a square root correctly, and a CPU's vectorized one does not.
    torch.ops.aten.sqrt.default: lambda values: values.double().sqrt().to(values.dtype),
}
"""What the CPU computes for these operations on the device."""


def install(launch):
    """`launch(function, args, kwargs)` runs a function that may change all its tensors, as one kernel."""
    patch("torch.backends.cuda.can_use_flash_attention", lambda given: given.query.dtype in _SIXTEEN_BITS).start()
    if os.environ.get("TRITON_INTERPRET") == "1":
        _interpret(launch)
        return
    from zoray.model.forward.kernels import Kernel
    from zoray.model.forward.self_check import kernels

    trials = kernels._trials

    def without_triton(kernel, *others):
        return trials(kernel, *others) if kernel is Kernel.ATTENTION else ()

    patch.object(kernels, "_trials", without_triton).start()


def _interpret(launch):
    import triton.language
    from triton.runtime import interpreter

    run = interpreter.GridExecutor.__call__
    convert = interpreter._implicit_cvt

    def converted(value):
        """Make a float32 of a Python number, as a compiled kernel's launch does."""
        is_float = isinstance(value, float)
        return triton.language.full((), value, triton.language.float32) if is_float else convert(value)

    def launched(kernel, *args, **kwargs):
        return launch(lambda *args, **kwargs: run(kernel, *args, **kwargs), args, kwargs)

    patch.object(interpreter, "_implicit_cvt", converted).start()
    patch.object(interpreter.GridExecutor, "__call__", launched).start()
    # The interpreter has none of libdevice's functions.
    patch("liger_kernel.ops.rms_norm.rsqrt", lambda values: triton.language.rsqrt(values)).start()
