"""`trainable: scales`: the scales of a model in 4 bits, whose codes stay as they are.

With SPSA it is QZO (Shang et al. 2025), and with a backward pass PEQA (Kim et al. 2023). `zoray.model.forward.scaled`
has the arithmetic, and `zoray.model.weights.scales` the checkpoint and the export.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from zoray.errors import ModelError, RunError
from zoray.step.trainables.base import Trainable

if TYPE_CHECKING:
    from torch import nn

    from zoray.data.base import Task


class Scales(Trainable):
    """A relative change of each scale in the language model, and a new classification head."""

    def select(self, model: nn.Module, new: Sequence[str]) -> nn.Module:
        """Give the quantized layers their changes, which start at 0.

        Raises:
            ModelError: The model has no scales that could be trained and exported.
        """
        import torch

        from zoray.model.forward.scaled import CHANGE

        shapes = self._scale_shapes(model)
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(name in new)
        for layer, shape in shapes.items():
            zeros = torch.zeros(shape, dtype=torch.float32, device=next(layer.parameters()).device)
            layer.register_parameter(CHANGE, torch.nn.Parameter(zeros))
        return model

    def _scale_shapes(self, model: Any) -> dict[nn.Module, tuple[int, ...]]:
        """Return the shape of the scales in each layer that text reaches."""
        from zoray.model.forward.scaled import scaled_forward
        from zoray.model.weights.scales import FORMATS_WITH_SCALES, require_scales
        from zoray.model.weights.target_names import fused_experts
        from zoray.shards.blocks import text_modules

        require_scales(self._keys)
        if fused_experts(model):
            advice = "Set trainable to lora and optimizer to adamw."
            raise self._refusal("has experts, which transformers cannot load in 4 bits", advice)
        if all(parameter.is_meta for parameter in model.parameters()):
            return self._expected_shapes(model)
        forwards = filter(None, map(scaled_forward, text_modules(model).values()))
        if shapes := {forward.layer: forward.scale_shape for forward in forwards}:
            return shapes
        raise self._refusal("has no quantized layer in its language model", FORMATS_WITH_SCALES)

    def _expected_shapes(self, model: Any) -> dict[nn.Module, tuple[int, ...]]:
        """Return those of a dry run, whose model is not quantized. All linear layers of the blocks count."""
        from zoray.model.forward.modules import linear_shape
        from zoray.model.weights.scales import block_size
        from zoray.shards.blocks import text_blocks

        size = block_size(self._keys)
        layers = (layer for block in text_blocks(model) for layer in block.modules())
        shapes = {layer: shape for layer in layers if (shape := linear_shape(layer))}
        return {layer: (height, math.ceil(width / (size or width))) for layer, (height, width) in shapes.items()}

    def _refusal(self, fault: str, advice: str) -> ModelError:
        what = f"`trainable: scales` trains the scales of 4-bit weights, and {self._keys.model} {fault}."
        return ModelError(what, where="trainable", advice=advice)

    def make_file(self, runnable_model: Callable[[], nn.Module], task: Task[Any]) -> bytes:
        """Return no file, and name the tokens of the data that the frozen embeddings have not learned."""
        from zoray.step.trainables.new_tokens import warn_of_untrained

        warn_of_untrained(self._keys, runnable_model(), task, "Use trainable: lora with optimizer: adamw")
        return b""

    def merged(self, model: Any) -> Any:
        """Return the quantized model, with the trained scales in place of its own."""
        from zoray.model.weights.scales import store_scales

        store_scales(model)
        return model.cpu()

    def check_adapter_export(self, run: str) -> None:
        what = f"{run} has trained the scales of its model, which no adapter can hold."
        raise RunError(what, where="--adapter", advice="leave --adapter out: the whole model stays in 4 bits")
