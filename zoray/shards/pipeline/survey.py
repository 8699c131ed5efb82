"""The self-check of a pipeline: a model's blocks must share nothing but their hidden states.

No shard has the whole model to compare with. So the survey closes each other way from one block to the next, in a
forward of a few tokens:

| way | example | how it is found |
|---|---|---|
| a further output | a position bias, the tokens that sparse attention has chosen | a later block is given it |
| a tensor that a block keeps | a KV cache for later layers, in a dict or an attribute | it outlives the block's call |
| the model's own loop | a connection that skips blocks | absent blocks return NaN |
| the KV cache of generation | a layer that reads another's keys | absent layers have NaN there |

On the way, the shards learn what form each other's blocks return.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any
from weakref import WeakSet

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from zoray.errors import reason
from zoray.shards.pipeline.cuts import Cuts
from zoray.shards.pipeline.relay import Relay, hidden_states
from zoray.shards.process_group import peer_failed
from zoray.shards.sweeps import Sweeps
from zoray.shards.turns import own_attributes
from zoray.system.devices import device_failed

_TOKENS = (5, 6, 7, 8)


class _Shared(Exception):
    """What the survey has found. All shards raise it at the same block."""


class Survey:
    """Looks for the ways above. All shards must make one, and call `obstacle`."""

    def __init__(self, blocks: Mapping[str, nn.Module], cuts: Cuts, relay: Relay, shards: Sweeps) -> None:
        self._blocks = blocks
        self._cuts = cuts
        self._relay = relay
        self._shards = shards
        self._further_output = torch.tensor(torch.nan)
        self._calls = 0

    @torch.no_grad()
    def obstacle(self, model: Any, generates: bool) -> str | None:
        """Return why the model cannot be cut, or None."""
        tokens = torch.tensor([_TOKENS], device=model.device)
        fault = self._agreed(partial(self._try_blocks, model, tokens))
        return self._agreed(partial(self._try_cache, model, tokens)) if generates and not fault else fault

    def _agreed(self, trial: Callable[[], None]) -> str | None:
        fault = None
        try:
            trial()
        except Exception as error:  # whatever a model may do without what its blocks share
            if device_failed(error) or peer_failed(error):
                raise
            fault = reason(error)
        return next(filter(None, self._shards.from_all(fault)), None)

    def _try_blocks(self, model: Any, tokens: torch.Tensor) -> None:
        numbered = enumerate(self._blocks.items())
        watched = [(block, "forward", partial(self._watch, at, name, block.forward)) for at, (name, block) in numbered]
        inputs = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}
        with own_attributes(watched):
            with_nan = model(**inputs).logits
        if self._calls != len(self._blocks):
            raise _Shared("its blocks are not called once each, in order")
        if not torch.equal(with_nan.isnan(), model(**inputs).logits.isnan()):  # a damaged model is explained later
            raise _Shared("it uses the output of a block again after the next block")

    def _watch(self, number: int, name: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a block in its shard, and tell the others what it has returned."""
        self._calls += 1
        if any(leaf is self._further_output for leaf in tree_leaves((args, kwargs))):
            raise _Shared(f"{name} takes a further output of an earlier block")
        owner = self._cuts.owners[number]
        hidden = torch.full_like(hidden_states(args, kwargs), torch.nan)
        further = None
        fault = None
        if owner == self._shards.rank:
            hidden, further, fault = _run_traced(forward, args, kwargs)
        further, fault = self._shards.from_all((further, fault))[owner]
        if fault:
            raise _Shared(f"{name} {fault}")
        if further is None:
            return hidden
        self._relay.tuple_sizes[number] = 1 + len(further)
        return hidden, *(self._further_output if is_there else None for is_there in further)

    def _try_cache(self, model: Any, tokens: torch.Tensor) -> None:
        inputs = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}
        is_nan = model(**inputs).logits.isnan().any()
        output = model(input_ids=tokens[:, :-1], use_cache=True)
        caches = {name: value for name, value in output.items() if hasattr(value, "layers")}
        if not caches:
            raise _Shared("it generates with a cache of its own kind")
        if model(input_ids=tokens[:, -1:], use_cache=True, **caches).logits.isnan().any() and not is_nan:
            raise _Shared("a block reads the KV cache of another")


def _run_traced(forward: Callable[..., Any], args: Any, kwargs: Any) -> tuple[Any, list[bool] | None, str | None]:
    """Return a block's hidden states, whether each further output has a value, and what rules the block out."""
    before = hidden_states(args, kwargs)
    with _Tracing(before) as tracing:
        hidden = forward(*args, **kwargs)
    further = None
    if isinstance(hidden, tuple | list):
        further = [value is not None for value in hidden[1:]]
        hidden = hidden[0]
    if not isinstance(hidden, torch.Tensor) or hidden.shape != before.shape:
        return before, further, "does not return hidden states of the shape that it is given"
    tracing.derived -= {before.untyped_storage(), hidden.untyped_storage()}
    if tracing.derived:
        gc.collect()
    return hidden, further, "keeps tensors that later blocks may read, such as its keys" if tracing.derived else None


class _Tracing(TorchDispatchMode):
    """Notes the memory of all tensors that are computed from one, for as long as that memory exists."""

    def __init__(self, source: torch.Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.derived = WeakSet([source.untyped_storage()])

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if any(storage in self.derived for storage in _storages((args, kwargs))):
            self.derived.update(_storages(result))
        return result


def _storages(values: Any) -> list[torch.UntypedStorage]:
    return [leaf.untyped_storage() for leaf in tree_leaves(values) if isinstance(leaf, torch.Tensor)]
