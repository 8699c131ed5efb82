"""What a private run trains of a classifier's head: a linear probe, or beside LoRA the head's last layer.

The probe's scale is measured on fixed texts, so that the run's file tells of no row. The features of all texts are much
alike, and differ most in a few directions. Clipping would spend most of an example's gradient on those, so the probe
shrinks them, and any texts show them well enough.

An encoder's head has a hidden layer, which is random or was trained for another task. The probe puts a whitening in its
place. That layer is part of the plain model, so the export needs no code of its own.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from safetensors.torch import save
from torch import nn
from torch.nn import functional

from zoray.model.forward.batch import Batch
from zoray.model.forward.linear import SMALL_MATRIX
from zoray.model.forward.modules import is_linear, replaced_forwards
from zoray.model.weights.heads import output_parameters
from zoray.schema.replica_keys import TrainableKeys
from zoray.schema.tasks.base import TaskSection
from zoray.schema.traits import Trait
from zoray.step.trainables.linear_probe import LinearProbe, feature_statistics, head_inputs, head_of, unwrap_probe

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_HIDDEN_LAYER = re.compile(r"(^|\.)(pooler|pooler\.dense|pre_classifier|(classifier|classification_head)\.dense)$")

_HEAD_COPY = ".modules_to_save.default"
"""The part of a parameter's name that marks the copy of a head, which `peft` trains."""

_WHITENING_FLOOR = 0.02
"""Share of the variance far below which a direction keeps its size: few texts tell only of large ones."""

_OFFSET = 0.5
_DEVIATION = 0.1
"""Mean and standard deviation of the hidden layer's outputs. There ReLU, GELU and tanh are all nearly linear."""

_SHARED_SIZE = 0.25
"""Norm of what all texts share, which serves as a bias. The rest of a feature has norm 1."""

_TEXTS = (
    "The train to the coast leaves at nine.",
    "Could you send me the report before Friday?",
    "a warm and clever film that never drags",
    "The patient has had a dry cough for three weeks, but no fever.",
    "My card was charged twice for the same order.",
    "Shares fell by 4% after the company cut its forecast.",
    "Preheat the oven, and beat the eggs with the sugar.",
    "Why does the printer keep losing its connection?",
    "The tenant shall give two months' notice in writing.",
    "Thanks a lot, that fixed it!",
    "Copper conducts heat better than iron does.",
    "The home team won in extra time, after trailing for most of the match.",
    "worst hotel I have ever stayed in",
    "Is there a cheaper plan for students?",
    "She opened the window and listened to the rain.",
    "Error 503: the server did not respond in time.",
    "Parliament passed the bill on Tuesday, by a narrow majority.",
    "Blood pressure 140/90, pulse regular. Follow-up in six months.",
    "Please reset my password.",
    "We propose a method that needs fewer samples, and test it on three problems.",
    "lol no idea, ask him tomorrow",
    "The river rises in the mountains and flows north for 300 kilometers.",
    "How do I cancel my subscription?",
    "The battery lasts all day, but the screen is too dim outdoors.",
    "Dear Sir or Madam, I am writing to apply for the position of accountant.",
    "Heavy snow is expected overnight.",
    "He was born in 1921, studied law, and later became a painter.",
    "You have won a prize! Reply now to claim it.",
    "I feel tired all the time and cannot sleep.",
    "Which of the two offers would you take?",
    "The meeting has been moved to room 12.",
    "It is not a bad book, only a very long one.",
)


@contextmanager
def limiting_head(model: nn.Module, config: TrainableKeys, is_probed: bool) -> Iterator[None]:
    """With privacy or a probe, train only the last layer of the head that `peft` copies into the model in this block.

    Args:
        is_probed: Whether that layer starts from a linear probe. Its weights are large, and AdamW's first step on the
            layer below would raise the loss a hundredfold.
    """
    is_limited = is_probed or (config.privacy and config.task.architecture == "classifier")
    output = output_parameters(model) if is_limited else ()
    yield
    # With privacy, each weight gets noise, and a hidden layer has more of them than LoRA.
    if output and not (config.privacy and Trait.WHOLE_PRIVATE_HEAD in config.traits):
        _freeze_hidden_head(model, output)


def _freeze_hidden_head(model: nn.Module, output: tuple[str, ...]) -> None:
    for name, parameter in model.named_parameters():
        if _HEAD_COPY in name and not name.replace(_HEAD_COPY, "").endswith(output):
            parameter.requires_grad_(False)


class PrivateLinearProbe(LinearProbe):
    """A `LinearProbe` on a classifier, from the file of `public_scale`.

    Attributes:
        is_new: Whether the probe replaces the model's head, which is random. Otherwise it is added to it.
        whitening, whitening_bias: The weights that replace those of the head's hidden layer, if the file has them.
    """

    is_new: torch.Tensor
    whitening: torch.Tensor
    whitening_bias: torch.Tensor

    def read(self, batch: Batch) -> dict[str, torch.Tensor]:
        """Run the frozen model, with the whitening in its head."""
        forwards = _onednn_forwards(self.model)
        if hasattr(self, "whitening"):
            forwards |= _whitened(self.model, self.whitening, self.whitening_bias)
        with replaced_forwards(forwards):
            features = super().read(batch)
        if self.is_new:
            features["logits"] = torch.zeros_like(features["logits"])
        return features

    def merged(self) -> nn.Module:
        """Return the plain model, with the probe in its head."""
        if hasattr(self, "whitening"):
            layer: Any = _hidden_layer(self.model)
            layer.weight.data = self.whitening
            layer.bias.data = self.whitening_bias
        if self.is_new:
            for parameter in head_of(self.model).parameters():
                parameter.data = torch.zeros_like(parameter)
        return unwrap_probe(self, adapter=False)


def public_scale(model: nn.Module, tokenizer: PreTrainedTokenizerBase, task: TaskSection, is_new: bool) -> bytes:
    """Return the file from which every replica makes the same `PrivateLinearProbe`, which describes `is_new`."""
    head = head_of(model)
    batches = _public_batches(tokenizer, task, head.weight.device)
    tensors = {"words": torch.arange(head.out_features), "is_new": torch.tensor(is_new)}
    forwards: dict[nn.Module, Callable[..., Any]] = {}
    layer = _hidden_layer(model) if is_new else None
    if layer is not None:
        weight, bias = _whitening(_inputs_of(layer, model, batches))
        tensors["whitening"] = weight.to(layer.weight.dtype)
        tensors["whitening_bias"] = bias.to(layer.weight.dtype)
        forwards = _whitened(model, tensors["whitening"], tensors["whitening_bias"])
    with replaced_forwards(forwards):
        features = torch.cat([head_inputs(model, batch, None) for batch in batches]).float()
    tensors |= _unit_statistics(features)
    return save({name: tensor.cpu().contiguous() for name, tensor in tensors.items()})


def _public_batches(tokenizer: PreTrainedTokenizerBase, task: TaskSection, device: torch.device) -> list[Batch]:
    """Return a batch for each of the fixed texts, or for a pair of them if the task has pairs."""
    has_pairs = getattr(task, "text_pair_column", None) is not None
    batches: list[Batch] = []
    for number, text in enumerate(_TEXTS):
        pair = _TEXTS[number - 1] if has_pairs else None
        encoded = tokenizer(text, pair, truncation=True, max_length=task.max_length, return_tensors="pt")
        batches.append(dict(encoded.to(device)))
    return batches


def _onednn_forwards(model: nn.Module) -> dict[nn.Module, Callable[..., Any]]:
    """Return forwards for a CPU's large float32 layers. On one short row, torch's MKL takes twice as long."""

    def forward(layer: nn.Linear, x: torch.Tensor) -> Any:
        if not x.numel():  # an expert that no token has chosen
            return functional.linear(x, layer.weight, layer.bias)
        return torch.ops.mkldnn._linear_pointwise(x.contiguous(), layer.weight, layer.bias, "none", [], "")

    if not hasattr(torch.ops.mkldnn, "_linear_pointwise"):
        return {}
    layers = [layer for layer in model.modules() if type(layer) is nn.Linear and is_linear(layer)]
    return {
        layer: partial(forward, layer)
        for layer in layers
        if layer.weight.is_cpu and layer.weight.dtype == torch.float32 and layer.weight.numel() >= SMALL_MATRIX
    }


def _hidden_layer(model: nn.Module) -> nn.Linear | None:
    """Return the square layer between the pooled state and the head's last layer, or None if there is none."""
    layers = [module for name, module in model.named_modules() if _HIDDEN_LAYER.search(name)]
    layer = layers[-1] if layers else None
    if type(layer) is not nn.Linear or layer._parameters.get("bias") is None:
        return None
    return layer if layer.in_features == layer.out_features == head_of(model).in_features else None


def _whitened(model: nn.Module, weight: torch.Tensor, bias: torch.Tensor) -> dict[nn.Module, Callable[..., Any]]:
    """Return the forward that the hidden layer has with these weights."""
    layer = _hidden_layer(model)
    assert layer is not None
    return {layer: partial(functional.linear, weight=weight, bias=bias)}


def _inputs_of(layer: nn.Module, model: nn.Module, batches: list[Batch]) -> torch.Tensor:
    inputs: list[torch.Tensor] = []
    with torch.no_grad(), layer.register_forward_pre_hook(lambda _, arguments: inputs.append(arguments[0])):
        for batch in batches:
            model(**batch)
    return torch.cat(inputs).float()


def _whitening(states: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the weight and the bias of a layer that centers states (texts, width), and shrinks their main axes."""
    mean = states.mean(0)
    residuals = states - mean
    _, sizes, axes = torch.linalg.svd(residuals, full_matrices=False)
    variances = sizes.square()
    floor = _WHITENING_FLOOR * variances.sum()
    factors = (floor / (variances + floor)).sqrt()
    weight = torch.eye(len(mean), device=mean.device) + axes.t() @ ((factors - 1)[:, None] * axes)
    weight *= _DEVIATION / (residuals @ weight).std()
    return weight, _OFFSET - weight @ mean


def _unit_statistics(features: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the statistics with which scaled features have a norm of about 1, so that one rate suits all models."""
    statistics = feature_statistics(features)
    mean = statistics["mean"]
    residuals = features - (features @ mean)[:, None] * mean
    statistics["across"] *= (residuals / statistics["across"]).square().sum(1).mean().sqrt()
    statistics["along"] /= _SHARED_SIZE
    return statistics
