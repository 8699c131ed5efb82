"""Carries a forward from shard to shard, by hooks on the model's blocks, and its gradient back.

Hidden states cross a cut as the input of the block above it. After the top block, rank 0 sends them to all shards, so
that the forward has its usual result in each. In a *one-way* forward it does not, and the other shards go on at once
with outputs that mean nothing.

A block's error travels in place of the hidden states, and is raised after the top block. The self-check tries inputs
that a model may refuse, and the shards must stay in step afterward.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray.errors import reason
from zoray.shards import turns
from zoray.shards.pipeline.channel import Channel, OutOfStep
from zoray.shards.pipeline.cuts import Cuts
from zoray.system import capture
from zoray.system.devices import device_failed

_GRADIENT = "gradient"


class BlockFailed(RuntimeError):
    """A block has raised an error, in this shard or in another."""


@dataclass
class _Forward:
    """One forward in this shard.

    Attributes:
        block: Number of the block that runs, or that must run next.
        fault: The error of an earlier block. Later ones then hand their input on.
    """

    block: int = 0
    fault: BlockFailed | None = None


_forward: ContextVar[_Forward | None] = ContextVar("forward", default=None)
"""The running forward. Works that take turns each have their own context."""


class Relay:
    """The hooks of one shard, which are permanent.

    Attributes:
        is_one_way: Whether only rank 0 gets the result of a forward.
        anchor: `Taps.anchor` during a backward pass.
        tuple_sizes: For each block that returns a tuple, its length.
    """

    def __init__(self, blocks: Mapping[str, nn.Module], cuts: Cuts, rank: int, channel: Channel) -> None:
        self.is_one_way = False
        self.anchor: torch.Tensor | None = None
        self.tuple_sizes: dict[int, int] = {}
        self._cuts = cuts
        self._rank = rank
        self._channel = channel
        self._layers = [int(name.rpartition(".")[2]) for name in blocks]
        for number, block in enumerate(blocks.values()):
            is_own = cuts.owners[number] == rank
            run = partial(self._run, number, block.forward) if is_own else partial(self._hand_on, number)
            vars(block)["forward"] = run
            block.register_forward_pre_hook(partial(self._before, number), prepend=True, with_kwargs=True)
        block.register_forward_hook(self._after_top)

    def _before(self, number: int, _: nn.Module, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        if number == 0:
            _forward.set(_Forward())
        forward = _forward.get()
        if forward is None or number != forward.block + bool(number):
            raise BlockFailed("its blocks are not called once each, in order")
        forward.block = number
        if number == self._cuts.turn:  # no shard may wait for an upper cut while others need its lower blocks
            turns.wait_for_turn(self, (args, kwargs))
            capture.cut()
        source = self._cuts.owners[max(0, number - 1)]
        target = self._cuts.owners[number]
        if source == target or self._rank not in (source, target):
            return None
        hidden = hidden_states(args, kwargs)
        if self._rank == source:
            self._send(forward, target, hidden)
            hidden = self._linked(hidden, hidden, partial(self._receive_gradient, target))
        else:
            hidden = self._linked(hidden, self._receive(forward, source, hidden), partial(self._send_gradient, source))
        return ((hidden, *args[1:]), kwargs) if args else (args, {**kwargs, "hidden_states": hidden})

    def _run(self, number: int, run: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        forward = _forward.get()
        if forward is None or forward.block != number:  # a backward pass computes the block again
            return run(*args, **kwargs)
        if forward.fault is None:
            try:
                return run(*args, **kwargs)
            except Exception as error:
                if device_failed(error):
                    raise
                forward.fault = BlockFailed(f"{type(error).__name__}: {reason(error)}")
                forward.fault.__cause__ = error
        return self.output(number, hidden_states(args, kwargs))

    def _hand_on(self, number: int, /, *args: Any, **kwargs: Any) -> Any:
        hidden = hidden_states(args, kwargs)
        for argument in (*args, *kwargs.values()):
            if hasattr(argument, "get_seq_length"):
                _count_tokens(argument, self._layers[number], hidden)
        return self.output(number, hidden)

    def output(self, number: int, hidden: torch.Tensor) -> Any:
        """Return hidden states in the form of a block's output."""
        size = self.tuple_sizes.get(number)
        return hidden if size is None else (hidden, *[None] * (size - 1))

    def _after_top(self, _: nn.Module, args: Any, output: Any) -> Any:
        forward = _forward.get()
        assert forward is not None
        _forward.set(None)
        hidden = output if isinstance(output, torch.Tensor) else output[0]
        if not self.is_one_way and self._rank == 0:
            for rank in range(1, max(self._cuts.owners) + 1):
                self._send(forward, rank, hidden)
        elif not self.is_one_way:
            hidden = self._linked(hidden, self._receive(forward, 0, hidden), torch.zeros_like)
        if forward.fault is not None:
            raise forward.fault
        return self.output(forward.block, hidden)

    def _send(self, forward: _Forward, rank: int, hidden: torch.Tensor) -> None:
        if capture.is_capturing():
            capture.in_replays(partial(self._send, _Forward(forward.block), rank, capture.staged(hidden).copy_(hidden)))
            capture.cut()
            return
        with torch._C.DisableTorchFunction():  # the self-check watches what is done with tensors
            fault = None if forward.fault is None else str(forward.fault)
            self._channel.send(rank, None if fault else hidden, [forward.block, list(hidden.shape), fault])

    def _receive(self, forward: _Forward, rank: int, like: torch.Tensor) -> torch.Tensor:
        if capture.is_capturing():
            staged = capture.staged(like)
            capture.in_replays(partial(self._receive_into, staged, forward.block, rank))
            capture.cut()
            return staged.clone()
        with torch._C.DisableTorchFunction():
            hidden, note = self._channel.receive(rank)
        if not isinstance(note, list) or note[:2] != [forward.block, list(like.shape)]:
            raise OutOfStep
        if note[2] is None:
            return hidden
        forward.fault = forward.fault or BlockFailed(note[2])
        return like

    def _receive_into(self, staged: torch.Tensor, block: int, rank: int) -> None:
        forward = _Forward(block)
        staged.copy_(self._receive(forward, rank, staged))
        if forward.fault is not None:  # all shards replay the same forwards, and a replay has no error
            raise OutOfStep

    def _linked(self, before: torch.Tensor, values: torch.Tensor, back: Callable[[torch.Tensor], torch.Tensor]) -> Any:
        """Return `values` in place of `before`. In a backward pass, `back` turns the gradient into that of `before`."""
        if self.anchor is None or not torch.is_grad_enabled():
            return values
        return _Cut.apply(before, values.detach(), self.anchor, back)

    def _send_gradient(self, rank: int, gradient: torch.Tensor) -> torch.Tensor:
        self._channel.send(rank, gradient, _GRADIENT)
        return torch.zeros_like(gradient)

    def _receive_gradient(self, rank: int, like: torch.Tensor) -> torch.Tensor:
        gradient, note = self._channel.receive(rank)
        if note != _GRADIENT or gradient.shape != like.shape:
            raise OutOfStep
        return gradient


class _Cut(torch.autograd.Function):
    """See `Relay._linked`. It depends on the anchor, so that both shards at a cut visit it, whatever they train."""

    @staticmethod
    def forward(ctx: Any, before: torch.Tensor, values: torch.Tensor, anchor: torch.Tensor, back: Any) -> torch.Tensor:
        ctx.back = back
        return values.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None, None]:
        return ctx.back(gradient), None, None, None


def hidden_states(args: Any, kwargs: Any) -> torch.Tensor:
    """Return the hidden states among a block's arguments."""
    hidden: torch.Tensor = args[0] if args else kwargs["hidden_states"]
    return hidden


def _count_tokens(cache: Any, layer: int, hidden: torch.Tensor) -> None:
    """Give a KV cache one number for each token of a block that is elsewhere.

    transformers takes positions and masks from the first or the last layer of each kind. The numbers are NaN, so that
    the survey finds a block which reads them.
    """
    layers = getattr(cache, "layers", ())
    held = layers[layer] if layer < len(layers) else None
    nothing = hidden.new_full((len(hidden), 1, hidden.shape[1], 1), torch.nan)
    if hasattr(held, "update_conv_state"):
        cache.update_conv_state(nothing[:, :, 0], layer)
    if held is None or hasattr(held, "keys"):
        cache.update(nothing, nothing, layer)
