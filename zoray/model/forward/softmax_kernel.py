"""The Triton kernel of a frozen head's loss: the terms of each token's softmax, from one pass over its logits.

Liger's cross entropy waits for the host, and takes no label words.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl

_BLOCK = 8192
"""Logits that a program reads at a time."""


@triton.jit  # type: ignore[untyped-decorator]
def _softmax_terms(  # type: ignore[no-untyped-def]
    logits, targets, terms, sums, factor, WIDTH: tl.constexpr, WRITES: tl.constexpr, BLOCK: tl.constexpr
):
    row = tl.program_id(0).to(tl.int64)
    logits += row * WIDTH
    target = tl.load(targets + row)
    largest = tl.load(logits + target).to(tl.float32) * factor
    others = tl.zeros_like(largest)
    for start in range(0, WIDTH, BLOCK):
        columns = start + tl.arange(0, BLOCK)
        values = tl.load(logits + columns, mask=columns < WIDTH, other=float("-inf")).to(tl.float32) * factor
        before = largest
        largest = tl.maximum(before, tl.max(values))
        others = others * tl.exp(before - largest) + tl.sum(tl.where(columns == target, 0.0, tl.exp(values - largest)))
    tl.store(sums + 2 * row, largest)
    tl.store(sums + 2 * row + 1, others)
    if WRITES:
        tl.debug_barrier()  # the terms may take the place of the logits
        for start in range(0, WIDTH, BLOCK):
            columns = start + tl.arange(0, BLOCK)
            values = tl.load(logits + columns, mask=columns < WIDTH, other=0.0).to(tl.float32) * factor
            shares = tl.where(columns == target, 0.0, tl.exp(tl.minimum(values - largest, 0.0)))
            tl.store(terms + row * WIDTH + columns, shares.to(terms.dtype.element_ty), mask=columns < WIDTH)


def softmax_terms(
    logits: torch.Tensor, targets: torch.Tensor, temperature: float, terms: torch.Tensor | None
) -> torch.Tensor:
    """Return each row's largest logit m, and the sum of exp(logit - m) without its target's; float32 (rows, 2).

    Args:
        logits: Contiguous values (rows, vocabulary), which are divided by the temperature.
        targets: Column of each row's target, (rows,).
        terms: Where to write each exp(logit - m), with 0 for the target. It may be `logits` itself.
    """
    rows, width = logits.shape
    sums = logits.new_empty(rows, 2, dtype=torch.float32)
    _softmax_terms[(rows,)](
        logits,
        targets.contiguous(),
        logits if terms is None else terms,
        sums,
        1 / temperature,
        WIDTH=width,
        WRITES=terms is not None,
        BLOCK=min(_BLOCK, triton.next_power_of_2(width)),
        num_warps=16,
    )
    return sums
