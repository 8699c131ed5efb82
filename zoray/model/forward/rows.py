"""Where the rows of the batch are in the tensors that a module is given.

In a forward of several points, a module must know which part of a tensor belongs to which point. Sizes do not tell: 8
positions look like 8 rows. Two forwards with different numbers of rows do. A tensor that grows with them has them in
front. One that keeps its shape, with a leading 1, is shared by all rows. Anything else rules out a shared forward.

Blocks below the first trained layer give the same output at every point, so they can compute each distinct row once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import zip_longest
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves, tree_map_only

from zoray.errors import ModelError
from zoray.shards.turns import own_hook

FEW = 2
MORE = 3
"""Numbers of rows in the two forwards."""

Forward = Callable[..., Any]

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
            hooks.enter_context(module.register_forward_pre_hook(own_hook(record), with_kwargs=True))
        yield calls


def find_rows(few: Sequence[Call], more: Sequence[Call]) -> dict[str, RowsInFront]:
    """Return what each module is given, from the calls of a forward of `FEW` rows and of one of `MORE`.

    Raises:
        RowsUnclear: A tensor is of neither kind, or a module is not always given the same kinds.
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


def selecting_forwards(
    blocks: Sequence[nn.Module], selected: torch.Tensor, restored: torch.Tensor
) -> dict[nn.Module, Forward]:
    """Return a forward for each block that computes `block(inputs[selected])[restored]`."""
    select = partial(_select, selected, len(restored))
    restore = partial(_select, restored, len(selected))

    def run(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        return restore(forward(*map(select, args), **{name: select(value) for name, value in kwargs.items()}))

    return {block: partial(run, block.forward) for block in blocks}


def _select(index: torch.Tensor, rows: int, value: Any) -> Any:
    """Return some rows of each tensor in a value. A tensor that all rows share stays as it is."""
    if value is None or isinstance(value, int):  # the usual values need no pytree, which is slow
        return value
    if type(value) is tuple:
        return tuple(_select(index, rows, part) for part in value)
    if not isinstance(value, torch.Tensor):
        return tree_map_only(torch.Tensor, partial(_select, index, rows), value)
    size = value.shape[0]
    if size == rows:
        return value[index]
    if size % rows == 0:
        return torch.unflatten(value, 0, (rows, -1))[index].flatten(0, 1)
    if size > 1:
        raise RowsUnclear(f"a frozen block has a tensor of shape {tuple(value.shape)} for {rows} rows")
    return value
