"""What a whole self-check has found. A later replica on the same platform confirms it with two forwards.

A *platform* is all that the trials depend on besides the run itself: the kind of device, the libraries, Zoray's code,
and the weight store. Findings have names and verdicts, and no number that comes from the data.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Callable
from importlib import metadata
from typing import Any, Self

import torch
from pydantic import BaseModel, ValidationError
from torch import nn

from zoray.model.forward.batch import Batch, shorten_rows
from zoray.model.forward.model_loss import ModelLoss
from zoray.model.forward.perturbed_model import IndirectUses, PerturbedModel
from zoray.model.forward.prober import Losses, Prober
from zoray.model.forward.rows import RowsInFront
from zoray.model.forward.self_check.loss import linear_head
from zoray.model.forward.self_check.questions import on_all_shards, result_or_error
from zoray.model.forward.self_check.trials import EPSILON, POINTS, SHORT_ROW, rounding_limit, tolerance
from zoray.shards.sweeps import Sweeps
from zoray.spsa.directions import Directions
from zoray.system.progress import expect_forwards
from zoray.system.sources import code_digest

_LIBRARIES = (
    *("torch", "transformers", "peft", "deepspeed", "bitsandbytes", "compressed-tensors"),
    *("triton", "liger-kernel", "kernels", "flash-attn", "flash-linear-attention", "mamba-ssm", "causal-conv1d"),
)
"""Packages whose presence or version can change how a model computes."""

_USUAL_ROWS = (True,)

_LOSS_TOLERANCE = 1e-3
"""Relative difference between a model's own loss and that of a pass, in float32."""


class Perturbing(BaseModel, frozen=True):
    """How SPSA's forwards run. Modules and parameters are given by name.

    Attributes:
        obstacle: What rules out one forward for all points, or None.
        takes_short_rows: Whether the model runs on the first batch after `shorten_rows`.
        rows: `Layer.rows` of the layers that are given anything else than one tensor with the rows in front.
    """

    obstacle: str | None
    takes_short_rows: bool
    indirect_uses: list[tuple[str | None, list[str]]]
    rows: dict[str, RowsInFront]
    shared_blocks: list[str]

    @classmethod
    def of(cls, prober: Prober, indirect: IndirectUses, obstacle: str | None, takes_short_rows: bool) -> Self:
        """Describe the prober that the trials have set up."""
        model = prober.model.model
        names: dict[Any, str] = {part: name for name, part in (*model.named_modules(), *model.named_parameters())}
        return cls(
            obstacle=obstacle,
            takes_short_rows=takes_short_rows,
            indirect_uses=[(names.get(user), [names[weight] for weight in used]) for user, used in indirect.items()],
            rows={layer.name: layer.rows for layer in prober.model.layers.values() if layer.rows != _USUAL_ROWS},
            shared_blocks=[names[block] for block in prober.shared_blocks],
        )

    def make_prober(self, model: nn.Module, directions: Directions, losses: Losses) -> Prober:
        """Return the prober that `of` has described."""
        modules = dict(model.named_modules())
        parameters = dict(model.named_parameters())
        indirect = {
            None if user is None else modules[user]: [parameters[name] for name in used]
            for user, used in self.indirect_uses
        }
        prober = Prober(PerturbedModel(model, directions, indirect), losses)
        for layer in prober.model.layers.values():
            layer.rows = self.rows.get(layer.name, _USUAL_ROWS)
        prober.by_row = self.obstacle is None
        prober.shared_blocks = [modules[name] for name in self.shared_blocks]
        return prober


class Findings(BaseModel, frozen=True):
    """The answers of all trials. `SelfCheck` describes `shifted` and `chunked`, and `Sweeps` describes `takes_turns`.

    Attributes:
        perturbing: How SPSA's forwards run, or None if that was not tried.
        packed: Whether backward passes run their rows as one, or None if no backward pass was tried.
        follows_trees: Whether the model can read rows with a shared prefix as a tree. False if that was not tried.
    """

    shifted: bool
    chunked: bool
    takes_turns: bool
    perturbing: Perturbing | None = None
    packed: bool | None = None
    follows_trees: bool = False

    @classmethod
    def of(cls, losses: Losses, memory: Sweeps, **answers: Any) -> Self:
        """Return the findings about a loss and a store, with further `answers` by the names of their attributes."""
        shifted = isinstance(losses, ModelLoss) and losses.shifted
        chunked = isinstance(losses, ModelLoss) and losses.head is not None
        return cls(shifted=shifted, chunked=chunked, takes_turns=bool(memory.takes_turns), **answers)

    @classmethod
    def read(cls, text: str) -> Self | None:
        """Return the findings in a JSON text. If it has none, return None: the whole check makes them again."""
        try:
            return cls.model_validate_json(text)
        except ValidationError:
            return None

    def model_loss(self, model: nn.Module) -> ModelLoss:
        """Return the loss that `find_loss` has found."""
        return ModelLoss(model, self.shifted, linear_head(model) if self.chunked else None)

    def hold_for_spsa(self, model: nn.Module, directions: Directions, batch: Batch, memory: Sweeps) -> bool:
        """Return whether a point has the same loss in a forward of its own, and in one with all shortcuts."""
        perturbing = self.perturbing
        if perturbing is None:
            return False

        def trial() -> bool:
            prober = perturbing.make_prober(model, directions, self.model_loss(model))
            rows = shorten_rows(batch, SHORT_ROW) if perturbing.takes_short_rows else batch
            (alone,) = prober.joined_losses(POINTS[1:2], [rows], EPSILON)
            if not prober.by_row:
                return math.isfinite(alone.loss)
            plus, minus = prober.joined_losses(POINTS[:2], [rows, rows], EPSILON)
            return _are_close(model, minus.loss, alone.loss, tolerance(model) * abs(plus.loss - minus.loss))

        return self._hold(memory, trial)

    def hold_for_backprop(self, model: nn.Module, of_pass: Losses, batch: Batch, memory: Sweeps) -> bool:
        """Return whether the loss that the model reports is that of a forward with the shortcuts of a pass."""

        def trial() -> bool:
            plain = self.model_loss(model)
            with memory.forwards(first=True):
                output = plain.run(batch, with_labels="labels" in plain.accepted)
            reported = getattr(output, "loss", None)
            expected = plain.from_logits(plain.logits(output), batch).mean() if reported is None else float(reported)
            return _are_close(model, of_pass(batch).mean(), expected, _LOSS_TOLERANCE * max(1.0, abs(expected)))

        return self._hold(memory, trial)

    @torch.no_grad()
    def _hold(self, memory: Sweeps, trial: Callable[[], bool]) -> bool:
        """Run a trial. If it succeeds, also let the store follow the findings."""
        expect_forwards(2)
        if not on_all_shards(memory, result_or_error(trial) is True):
            logging.getLogger(__name__).warning("a replica cannot confirm the recorded self-check, and runs all of it")
            return False
        if memory.takes_turns is None:
            memory.takes_turns = self.takes_turns
        return True


def _are_close(model: nn.Module, actual: float, expected: float, allowed: float) -> bool:
    limit = max(allowed, float(rounding_limit(model, torch.tensor(expected))))
    return math.isfinite(expected) and abs(actual - expected) <= limit


def platform_key(model: nn.Module, memory: Sweeps, device: str, settings: str) -> str:
    """Return a digest (hex) of the platforms of all of a replica's processes. Each of them must call this.

    Args:
        settings: What can change the trials, and can differ among the replicas of a run.
    """
    own = process_platform(model, device, settings)
    return hashlib.sha256(repr(sorted(set(memory.from_all(own)))).encode()).hexdigest()[:16]


def process_platform(model: nn.Module, device: str, settings: str) -> str:
    """Describe the hardware and the software of this process."""
    if device == "cuda":
        hardware = [torch.cuda.get_device_name(), torch.version.cuda]
    else:
        hardware = [torch.cpu.get_capabilities().get("cpu_name"), torch.backends.cpu.get_cpu_capability()]
    # The modules of a model's own code have a digest of that code in their names.
    classes = sorted({f"{type(module).__module__}.{type(module).__name__}" for module in model.modules()})
    attention = getattr(getattr(model, "config", None), "_attn_implementation", None)
    return repr([hardware, list(map(_version, _LIBRARIES)), code_digest(), classes, attention, settings])


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None
