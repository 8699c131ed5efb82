"""Spreads a model that is too large for one GPU over several, for a few passes in one process."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import torch
from torch import nn

from zoray._core.memory.blocks import transformer_blocks
from zoray._core.models.linear import linear_shape


def split_across_devices(model: nn.Module, devices: Sequence[str]) -> None:
    """Divide the blocks' linear layers and experts among devices, and move all else to the first device.

    A layer returns its output to the first device, so other code sees a model on one device.
    """
    from accelerate.hooks import AlignDevicesHook, add_hook_to_module

    @cache  # tied weights stay tied
    def moved(tensor: torch.Tensor, device: str) -> torch.Tensor:
        if type(tensor) is nn.Parameter:
            return nn.Parameter(tensor.to(device), requires_grad=False)
        return tensor.to(device)

    blocks = transformer_blocks(model)
    device_map: dict[nn.Module, str] = {}
    for number, block in enumerate(blocks):
        block_device = devices[number * len(devices) // len(blocks)]
        for module in block.modules():
            if linear_shape(module) or type(module).__name__.endswith("Experts"):
                device_map |= dict.fromkeys(module.modules(), block_device)
    for module in model.modules():
        device = device_map.get(module, devices[0])
        for name, tensor in [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]:
            setattr(module, name, moved(tensor, device))
        if device != devices[0]:
            add_hook_to_module(module, AlignDevicesHook(torch.device(device), io_same_device=True))
