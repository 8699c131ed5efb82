"""What passes need to run a module in another way than its own `forward`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import nn


@contextmanager
def replaced_forwards(forwards: Mapping[nn.Module, Callable[..., Any]]) -> Iterator[None]:
    """Give modules another `forward` for the time of the block."""
    before = {module: module.__dict__.get("forward") for module in forwards}
    try:
        for module, forward in forwards.items():
            module.__dict__["forward"] = forward
        yield
    finally:
        for module, own in before.items():
            if own is None:
                module.__dict__.pop("forward", None)
            else:
                module.__dict__["forward"] = own


def is_conv1d(module: nn.Module) -> bool:
    """Return whether a module is GPT-2's `Conv1D`: a linear layer whose weight is stored (in, out)."""
    library = sys.modules.get("transformers.pytorch_utils")  # without transformers there is none
    return library is not None and type(module).forward is library.Conv1D.forward
