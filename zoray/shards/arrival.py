"""Moves each weight to its place as soon as `from_pretrained` has read it, so that no other place holds the model."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from zoray.system.borrowed import replacing
from zoray.system.progress import Ticker, share_line

_NO_THREADS = "HF_DEACTIVATE_ASYNC_LOAD"
"""Without this variable, transformers reads ahead in threads, faster than weights are moved."""


@contextmanager
def on_arrival(
    hook: Callable[[nn.Module, str, nn.Parameter], nn.Parameter | None], is_first: bool = False
) -> Iterator[None]:
    """Call a function with each parameter that a module gets during the block. It may return one to take its place.

    Args:
        is_first: Whether it acts before the functions of outer blocks, and not after them.
    """
    before = os.environ.get(_NO_THREADS)
    handle: Any = register_module_parameter_registration_hook(hook)  # type: ignore[arg-type]
    handle.hooks_dict_ref().move_to_end(handle.id, last=not is_first)
    os.environ[_NO_THREADS] = "1"
    try:
        yield
    finally:
        handle.remove()
        if before is None:
            os.environ.pop(_NO_THREADS, None)
        else:
            os.environ[_NO_THREADS] = before


def was_read(parameter: nn.Parameter) -> bool:
    """Return whether a parameter has its values from the checkpoint."""
    return getattr(parameter, "_is_hf_initialized", False) and not parameter.is_meta


def announce(module: nn.Module, name: str) -> None:
    """Let a parameter that was computed from the checkpoint's tensors arrive as one that was read."""
    parameter = module.get_parameter(name)
    vars(parameter)["_is_hf_initialized"] = True
    module.register_parameter(name, parameter)


@contextmanager
def loading_to_device(device: str | torch.device) -> Iterator[None]:
    """Move the weights of a checkpoint to a device during the block. The caller moves the rest of the model after it.

    With a `device_map`, the device would convert the weights, compute the buffers and draw new weights. The CPU does it
    here, so the model has the same bits on every device.
    """

    def move(module: nn.Module, name: str, parameter: nn.Parameter) -> nn.Parameter | None:
        if not (was_read(parameter) and parameter.is_cpu and type(parameter) is nn.Parameter):
            return None
        moved = nn.Parameter(parameter.detach().to(device), parameter.requires_grad)
        vars(moved).update(vars(parameter))
        return moved

    if torch.device(device).type == "cpu":
        yield
        return
    with on_arrival(move):
        yield


@contextmanager
def loading_to_host() -> Iterator[None]:
    """Move the weights that a GPU quantizes back to the host during the block."""

    def move(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        if not parameter.is_meta and not parameter.is_cpu:
            parameter.data = parameter.data.cpu()

    with on_arrival(move):
        yield


@contextmanager
def reserving_nothing() -> Iterator[None]:
    """Keep `from_pretrained` from reserving a GPU's memory for the whole model during the block."""
    loss = "loading a quantized model may reserve more of a GPU's memory than it needs"
    with replacing("transformers.modeling_utils:caching_allocator_warmup", lambda *_, **__: None, loss):
        yield


@contextmanager
def noting_progress() -> Iterator[None]:
    """Say now and then during the block how much has been loaded, which shows that the process does not hang."""
    # transformers builds the model with empty parameters, and then replaces them one by one.
    built: set[tuple[int, str]] = set()
    loaded: set[tuple[int, str]] = set()
    ticker = Ticker()

    def note(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        place = (id(module), name)
        if place in built and not parameter.is_meta:
            loaded.add(place)
        if not loaded:  # adapters come later
            built.add(place)
        ticker.say("{}", share_line("loading the model", len(loaded) / len(built)))

    with register_module_parameter_registration_hook(note):
        yield
