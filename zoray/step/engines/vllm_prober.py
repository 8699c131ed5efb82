"""A replica whose model runs in vLLM: its passes and evaluations, and the placeholders that it has for the weights.

Only to calibrate adapters or to find their bases does it load the weights itself, before vLLM starts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from typing import Any, cast

import torch
from torch import nn

from zoray.errors import ModelError, reason
from zoray.generation.completion import Completion
from zoray.generation.turns import Context
from zoray.model.forward.batch import Batch, count_rows, join_batches, split_batch
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.modules import linear_shape, zeroed
from zoray.model.forward.prober import mean_losses
from zoray.model.forward.slots import Point, Slots
from zoray.model.weights.adapter_source import only_whole_weights
from zoray.model.weights.checkpoint import align, load_checkpoint, meta_model
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import digest_of_weights
from zoray.schema.replica_keys import EngineKeys
from zoray.shards.blocks import transformer_blocks
from zoray.spsa.directions import Directions
from zoray.spsa.methods.probes import MeanLoss
from zoray.step.engines.dequantizing import can_dequantize, load_quantized
from zoray.step.engines.vllm_server import VllmServer
from zoray.step.rollouts.episodes import Episode, OnEnd
from zoray.step.trainables.adapter_files import save_adapter


class VllmProber:
    """Measures rewards at perturbed weights, as a `Prober` does losses, with completions from vLLM.

    Args:
        model: A model whose only trained parameters are LoRA or subspace adapters.
        objective: The `Rewarded` of the run's task.
    """

    def __init__(self, model: nn.Module, directions: Directions, objective: Any, server: VllmServer) -> None:
        named = dict(model.named_parameters())
        self._specs = {named[spec.name]: spec for spec in directions.layout.specs}
        self._model = model
        self._slots = Slots(directions)
        self._objective = objective
        self._server = server

    def losses(self, points: Sequence[Point], batches: Sequence[Batch], epsilon: float) -> list[MeanLoss]:
        """Return the negative rewards at each point, on its own batch."""
        all_rows = join_batches(batches)
        sizes = [count_rows(batch) for batch in batches]
        folders = [self._write_adapter(number, point, epsilon) for number, point in enumerate(points)]
        scoring = self._objective.scoring
        losses = self._objective.losses_of(
            self._play(folders, sizes, all_rows, None if scoring.compares else scoring.early())
        )
        costs = map(self._objective.minimized, losses.split(sizes), split_batch(all_rows, sizes))
        return mean_losses(self._objective.compared(list(costs), batches))

    def evaluate(self, batch: Batch) -> RowLosses:
        """Return the losses of held-out prompts, at the unperturbed weights."""

        def play(temperature: float, base: bool) -> list[Episode]:
            unperturbed = ((0, 0), 0)  # any direction, with the sign 0
            folder = self._write_zeros() if base else self._write_adapter(0, unperturbed, 0.0)
            return self._play([folder], [count_rows(batch)], batch)

        objective = self._objective
        losses: RowLosses = objective.scoring.held_out(play, objective.generator.temperature, torch.device("cpu"))
        return losses

    def _play(
        self, folders: Sequence[Path], sizes: Sequence[int], batch: Batch, on_end: OnEnd | None = None
    ) -> list[Episode]:
        """Play the rows at the run's temperature. `sizes` has the number of rows of the adapter in each folder."""
        adapters = [number for number, size in enumerate(sizes) for _ in range(size)]

        def turns(contexts: Mapping[int, Context]) -> Iterator[dict[int, Completion]]:
            rows = {row: (adapters[row], *context) for row, context in contexts.items()}
            with self._server.loaded(folders) as names:
                yield from self._server.completions(names, rows, self._objective.generator, self._model)

        episodes: list[Episode] = self._objective.player.play(batch, nullcontext(turns), on_end=on_end)
        return episodes

    def _write_zeros(self) -> Path:
        """Save an adapter that leaves the base model as it is, and return its folder."""
        with zeroed(self._specs):
            return save_adapter(self._model, self._server.folder / "0")

    def _write_adapter(self, number: int, point: Point, epsilon: float) -> Path:
        """Save the adapter as it is at a point, and return its folder."""
        self._slots.write(self._slots.upload([point], epsilon, torch.device("cpu")), 1)
        with self._slots.applied(self._specs):
            return save_adapter(self._model, self._server.folder / str(number))


# The base model in this process


def placeholder_model(config: EngineKeys) -> nn.Module:
    """Return the frozen model, with zeros that take no memory in place of its weights.

    It has a digest of its files as a buffer. That makes them a part of the run's identity, as weights otherwise are.
    """
    model = meta_model(config).requires_grad_(False)
    zero = torch.zeros((), dtype=getattr(torch, config.dtype))
    replace_frozen(model, lambda parameter: zero.expand(parameter.shape))
    model.register_buffer("files", torch.tensor(digest_of_weights(config)))
    return model


def replace_frozen(model: nn.Module, change: Callable[[nn.Parameter], torch.Tensor]) -> None:
    """Replace each frozen parameter by `change(parameter)`. Tied parameters stay tied."""
    frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    replacements = {parameter: nn.Parameter(change(parameter), requires_grad=False) for parameter in frozen}
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            if parameter in replacements:
                module.register_parameter(name, replacements[parameter])


def load_runnable(config: EngineKeys, scheme: Mapping[str, Any]) -> nn.Module:
    """Load the frozen model to the devices that vLLM will use later. `scheme` is its `quantization_config`.

    Raises:
        ModelError: `transformers` cannot run the model.
    """
    gpus = [f"cuda:{index}" for index in range(math.ceil(config.gpus_per_replica))]
    try:
        if can_dequantize(scheme):
            model: Any = load_quantized(config)
        else:
            with quiet(), only_whole_weights(config):
                model = load_checkpoint(config).model.requires_grad_(False).eval()
            align(model)
        if hasattr(model, "set_experts_implementation"):
            model.set_experts_implementation("eager")  # or `generate` copies an expert's weights for each token
        split_across_devices(model, gpus or ["cpu"])
        if model(torch.zeros(1, 1, dtype=torch.long, device=model.device)).logits.isnan().any():
            raise ModelError("Its output is NaN.")
    except Exception as error:
        what = f"To prepare the adapters, Zoray must run the model once without vLLM: {reason(error)}."
        advice = "Use trainable: lora with optimizer: adamw. Or give trainable.subspace.file from an unquantized run."
        raise ModelError(what, where="trainable", advice=advice) from error
    return cast(nn.Module, model)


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
