"""Makes a backward pass repeat its bits on a GPU."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch

from zoray.shards.turns import own_state

_REFUSAL = " does not have a deterministic implementation"


class Determinism:
    """Runs the passes of one model with torch's deterministic algorithms, unless one of its operations has none.

    Without them, a GPU's fused attention adds in whichever order its threads finish, so gradients vary in the last
    bits.
    """

    _refused = False

    def run[T](self, device: torch.device, work: Callable[[], T]) -> T:
        """Call `work`, a forward and a backward pass. If it has no deterministic form, warn, and call it without."""
        if device.type == "cpu" or self._refused:
            return work()
        try:
            with _deterministic_algorithms():
                return work()
        except RuntimeError as error:
            operation, refusal, _ = str(error).partition(_REFUSAL)
            if not refusal:
                raise
        self._refused = True
        text = "torch has no deterministic %s, so another run will write another ledger; the replicas still agree"
        # This logger is exempt from a private run's filter of the logs: the message reveals nothing about the data.
        logging.getLogger(__name__).warning(text, operation)
        return work()


def _deterministic_algorithms() -> AbstractContextManager[None]:
    settings: Any = torch.utils.deterministic
    # With `warn_only`, attention would stay as it is. Filling new memory would cost a kernel for each allocation.
    other = [True, False, False]

    def swap() -> None:
        is_enabled, only_warns, fills = other
        other[0] = torch.are_deterministic_algorithms_enabled()
        other[1] = torch.is_deterministic_algorithms_warn_only_enabled()
        other[2] = settings.fill_uninitialized_memory
        torch.use_deterministic_algorithms(is_enabled, warn_only=only_warns)
        settings.fill_uninitialized_memory = fills

    return own_state(swap)
