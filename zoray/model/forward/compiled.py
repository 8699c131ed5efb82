"""A model's forward as compiled code, for GPUs: what slots add is then fused into the surrounding kernels."""

from __future__ import annotations

import logging
import os
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from zoray.errors import reason
from zoray.system.devices import out_of_memory

_SHAPES = 64
"""Number of shapes that are compiled; further ones run eagerly."""

_FEW_TOKENS = 4096
"""Number of tokens up to which a GPU waits for the CPU's launches, so passes run as CUDA graphs."""


class CompiledForward:
    """Runs a model's forward compiled, or eagerly if the compiler fails.

    Args:
        model: A resident model, with slots for all that is trained. Its forward is taken as it is now.
    """

    def __init__(self, model: nn.Module) -> None:
        from torch._inductor import config as inductor_config

        self._eager = model.forward
        self.failed = False
        torch._dynamo.config.cache_size_limit = max(_SHAPES, torch._dynamo.config.cache_size_limit)
        if "TORCHINDUCTOR_COMPILE_THREADS" not in os.environ:
            # The default is a process for each core of the node, whatever the limits of the pod are.
            inductor_config.compile_threads = torch.get_num_threads()
        # Kernels that are chosen by their speed add up in another order on each machine.
        exact: dict[str, Any] = {"deterministic": True} if hasattr(inductor_config, "deterministic") else {}
        self._compiled = torch.compile(self._eager, dynamic=False, options=exact)
        self._graphed = torch.compile(self._eager, dynamic=False, options={**exact, "triton.cudagraphs": True})

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self.failed:
            return self._eager(*args, **kwargs)
        tokens = max(leaf.shape[:2].numel() for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor))
        try:
            return (self._graphed if tokens <= _FEW_TOKENS else self._compiled)(*args, **kwargs)
        except Exception as error:
            if out_of_memory(error):
                raise
            output = self._eager(*args, **kwargs)  # if this fails too, the compiler is not to blame
            self.failed = True
            cause = getattr(error, "inner_exception", error)  # the error around it may name the backend alone
            text = "passes run without torch.compile, which fails: %s: %s"
            logging.getLogger(__name__).warning(text, type(cause).__name__, reason(cause))
            return output
