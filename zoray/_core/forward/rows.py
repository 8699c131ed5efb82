"""Where the rows of the batch are in the tensors that a module is given.

In a forward of several points, a module must know which part of a tensor belongs to which point. Sizes do not tell: 8
positions look like 8 rows. Two forwards with different numbers of rows do. A tensor that grows with them has them in
front. One that keeps its shape, with a leading 1, is shared by all rows. Anything else rules out a shared forward.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import zip_longest
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from zoray.errors import ModelError

FEW = 2
"""The first of the two forwards has so many rows."""

MORE = 3
"""The second forward has so many rows."""

Call = tuple[str, list[torch.Size]]
"""The name of a module that was called, and the shapes of the tensors it was given."""

RowsInFront = tuple[bool, ...]
"""For each tensor that a module is given: whether it has the rows in front, or they share it."""


class RowsUnclear(ModelError):
    """A tensor cannot be divided into the rows of each sign."""


@contextmanager
def recorded_calls(names: Mapping[nn.Module, str]) -> Iterator[list[Call]]:
    """Yield the calls of these modules during the block, in order."""
    calls: list[Call] = []

    def record(module: nn.Module, args: Any, kwargs: Any) -> None:
        shapes = [leaf.shape for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        calls.append((names[module], shapes))

    with ExitStack() as hooks:
        for module in names:
            hooks.enter_context(module.register_forward_pre_hook(record, with_kwargs=True))
        yield calls


def find_rows(few: Sequence[Call], more: Sequence[Call]) -> dict[str, RowsInFront]:
    """Return what each module is given, from the calls of a forward of `FEW` rows and of one of `MORE`.

    Raises:
        RowsUnclear: a tensor is of neither kind, or a module is not always given the same kinds.
    """
    by_module: dict[str, RowsInFront] = {}
    for (name, shapes), (other, others) in zip_longest(few, more, fillvalue=("", [])):
        if name != other or len(shapes) != len(others):
            raise RowsUnclear("which modules are called, and with what, depends on the rows")
        rows = tuple(_has_rows(name, *pair) for pair in zip(shapes, others, strict=True))
        if by_module.setdefault(name, rows) != rows:
            raise RowsUnclear(f"{name} is called with the rows and without")
    return by_module


def _has_rows(name: str, few: torch.Size, more: torch.Size) -> bool:
    if few and more and few[1:] == more[1:] and few[0] * MORE == more[0] * FEW:
        return True
    if few == more and few[:1] == (1,):
        return False
    shapes = f"{tuple(few)} for {FEW} rows and {tuple(more)} for {MORE}"
    raise RowsUnclear(f"the rows are not in front of a tensor that {name} is given (its shape is {shapes})")
