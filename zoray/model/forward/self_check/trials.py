"""What the trials of the self-check have in common: where they probe, and how far two results may differ.

In 16 bits, two forwards that add up a product in different orders soon round many activations differently. Their losses
then differ by as much as a small perturbation changes them. A GPU chooses the order by the shapes of the operands. So
only forwards of equal shapes can be held to a share of the perturbation's effect (`tolerance`), and others only to what
rounding can explain (`rounding_limit`).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from zoray.errors import ModelError, ZorayError, reason
from zoray.model.forward.slots import Point
from zoray.shards.process_group import peer_failed
from zoray.system.devices import device_failed

POINTS: list[Point] = [((0, 0), 1), ((0, 0), -1), ((0, 1), 1), ((0, 0), 0)]
"""Both signs of a direction, another direction, and the weights themselves."""

EPSILON = 1e-2

SHORT_ROW = 7
"""Tokens of a row in the trials with many rows: the first, a few to attend to, a label, and padding.

No trial has a multiple of this number of rows, so positions that are taken for rows cannot fit by chance.
"""


def is_low_precision(model: nn.Module) -> bool:
    """Return whether a model has weights of fewer than 32 bits."""
    return any(parameter.element_size() < 4 for parameter in model.parameters())


def tolerance(model: nn.Module) -> float:
    """Return the share of a perturbation's effect by which two results may differ.

    Real faults can be small: taking a position table of T5 or MPNet for rows changes slopes by 0.4 to 8 %.
    """
    return 0.05 if is_low_precision(model) else 0.01


def rounding_limit(model: nn.Module, loss: torch.Tensor) -> torch.Tensor:
    """Return how far rounding alone may move a row's mean loss. Logits of 20 have a spacing of 1/8 in bfloat16."""
    return 0.5 + loss.abs() / 8 if is_low_precision(model) else torch.zeros_like(loss)


def is_hardware_error(error: BaseException) -> bool:
    """Return whether an error of a trial says nothing about the model, and so must not decide how a run computes."""
    return device_failed(error) or peer_failed(error)


@contextmanager
def first_forward(model: nn.Module, inputs: str) -> Iterator[None]:
    """Turn what a model raises in its first, unperturbed forward into a `ModelError`, which names the `inputs`."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ZorayError) or is_hardware_error(error):
            raise
        base = getattr(model, "get_base_model", None)  # peft's wrapper says nothing to the user
        model = base() if base else model
        what = f"{type(model).__name__} fails on {inputs}, with {type(error).__name__}: {reason(error)}."
        raise ModelError(what, where="model", advice=_advice_for_forward(model, error)) from error


def _advice_for_forward(model: nn.Module, error: Exception) -> str:
    if is_low_precision(model) and re.search("dtype|scalar type|BFloat16|Half", str(error)):
        return "Set dtype to float32."
    if type(model).__module__.startswith("transformers_modules."):
        return "Its own code may be for another version of transformers. Try trust_remote_code: false."
    settings = getattr(model, "config", None)
    has_towers = any(hasattr(settings, name) for name in ("vision_config", "audio_config"))
    if has_towers or getattr(model, "main_input_name", "input_ids") != "input_ids":
        return "A model that needs images or audio beside its tokens cannot be trained: choose another one."
    return "Check that `transformers` can run this model on tokens alone."
