"""Lines of progress from the forwards of a replica's start or of an evaluation, whichever code runs them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from torch import distributed, nn

from zoray.shards.blocks import text_blocks
from zoray.system.progress import metering_forwards


@contextmanager
def block_progress(model: nn.Module, doing: str) -> Iterator[None]:
    """Say every few seconds how far a phase is, as in "running the self-check: 40%"."""
    is_first_shard = not distributed.is_initialized() or distributed.get_rank() == 0  # the others are in step with it
    blocks = text_blocks(model) if is_first_shard else []
    with metering_forwards(doing) as meter, ExitStack() as hooks:
        for block in blocks:
            hooks.enter_context(block.register_forward_pre_hook(lambda *_: meter.advance(1 / len(blocks))))
        yield
