"""A model's forward as compiled code, for GPUs: what slots add then melts into the operations around it."""

from __future__ import annotations

import logging
import os
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from zoray.errors import reason
from zoray.forward.loss import Batch, padded

_SHAPES = 64
"""Shapes of passes that are compiled; further ones run as they are written."""

_FEW_TOKENS = 4096
"""Up to here a GPU waits for the processor, so that its work is recorded once and replayed."""


class CompiledForward:
    """Runs a model's forward compiled, or as it is written if the compiler fails.

    Args:
        model: resident, and with slots for all that is trained. Its forward is taken as it is now.
    """

    def __init__(self, model: nn.Module) -> None:
        from torch._inductor import config as inductor_config

        self._written = model.forward
        self.failed = False
        torch._dynamo.config.cache_size_limit = max(_SHAPES, torch._dynamo.config.cache_size_limit)
        if "TORCHINDUCTOR_COMPILE_THREADS" not in os.environ:
            # The default is a process for each core of the node, whatever the limits of the pod are.
            inductor_config.compile_threads = torch.get_num_threads()
        # Kernels that are chosen by their speed add up in another order on each machine.
        exact: dict[str, Any] = {"deterministic": True} if hasattr(torch._inductor.config, "deterministic") else {}
        self._compiled = torch.compile(self._written, dynamic=False, options=exact)
        self._recorded = torch.compile(self._written, dynamic=False, options={**exact, "triton.cudagraphs": True})

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """The model's output."""
        if self.failed:
            return self._written(*args, **kwargs)
        tokens = max(leaf.shape[:2].numel() for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor))
        try:
            return (self._recorded if tokens <= _FEW_TOKENS else self._compiled)(*args, **kwargs)
        except torch.OutOfMemoryError:
            raise
        except Exception as error:
            output = self._written(*args, **kwargs)  # if this fails too, the compiler is not to blame
            self.failed = True
            cause = getattr(error, "inner_exception", error)  # the error around it may name the backend alone
            text = "passes run without torch.compile, which fails: %s: %s"
            logging.getLogger(__name__).warning(text, type(cause).__name__, reason(cause))
            return output


def of_few_widths(batch: Batch, padding: int, longest: int | None = None) -> Batch:
    """The batch, its rows padded to the next of 8, 12, 16, 24, 32, 48, ...: each width is compiled by itself.

    Args:
        padding: token to pad with.
        longest: most tokens that the model takes.
    """
    if "attention_mask" not in batch:
        return batch
    tokens = batch["attention_mask"].shape[1]
    # The labels of an encoder-decoder model have a width of their own. `words` has a column for each label word.
    return {
        name: padded(name, tensor, _next_width(tensor.shape[1], longest), padding)
        if tensor.dim() > 1 and (tensor.shape[1] == tokens or name == "labels") and name != "words"
        else tensor
        for name, tensor in batch.items()
    }


def _next_width(tokens: int, longest: int | None) -> int:
    width = 8
    while width < tokens:
        width += width // 2 if width & (width - 1) == 0 else width // 3
    return max(tokens, min(width, longest or width))
