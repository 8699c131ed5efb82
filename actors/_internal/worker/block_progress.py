"""Lines of progress from the forwards of a replica's start, whichever code runs them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from torch import distributed, nn

from zoray._core.memory.blocks import transformer_blocks
from zoray._core.system.progress import Ticker


@contextmanager
def block_progress(model: nn.Module, doing: str) -> Iterator[None]:
    """Say every few seconds where the model is, as in "running the self-check: forward 3, block 12 of 24"."""
    is_first_shard = not distributed.is_initialized() or distributed.get_rank() == 0  # the others are in step with it
    blocks = transformer_blocks(model) if is_first_shard else []
    calls = [0] * len(blocks)
    ticker = Ticker()

    def note(index: int, *_: object) -> None:
        calls[index] += 1
        ticker.say("{}: forward {:,}, block {} of {}", doing, calls[index], index + 1, len(blocks))

    with ExitStack() as hooks:
        for index, block in enumerate(blocks):
            hooks.enter_context(block.register_forward_pre_hook(partial(note, index)))
        yield
