"""The losses of a model's logits on a batch's `labels`.

| labels | logits | loss |
|---|---|---|
| (rows,) | (rows, classes) | cross entropy |
| (rows,) | (rows, 1) | squared error |
| (rows, classes), floats | (rows, classes) | binary cross entropy, if the model's `problem_type` says so |
| (rows, T) | (rows, T, vocabulary) | cross entropy of each token |

For any other head, the user gives a loss. Labels of -100 are no targets.

Cross entropies of tokens are computed a slice of the vocabulary at a time. The logits of a slice stay in a CPU's cache,
and those of all tokens never exist together.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from zoray.errors import ModelError
from zoray.model.forward.batch import IGNORED, TEMPERATURE, Batch, are_tokens
from zoray.model.forward.frozen_head import FrozenLogits
from zoray.model.forward.linear import linear
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.token_rows import Logits, TokenRows
from zoray.shards.sweeps import is_discarded
from zoray.system.transfers import on_host, upload_all

_SHORT_ANSWER = 8
"""Labeled tokens of a row up to which logits are computed in float32. In 16 bits their rounding is larger than what a
perturbation changes, and only over many tokens does it average out."""

OWN_LOSS = "give zoray.Replica a `loss` of your own"

_OF_CANDIDATES = {"words", "right", "candidate", "correct"}
_OF_GENERATION = {"prompt_ids", "prompt_mask", "references", "chats", "examples", "draws", "repeats"}
_NO_INPUTS = {"labels", *_OF_CANDIDATES, *_OF_GENERATION}
"""What a batch has besides the model's inputs: labels, and what objectives need. Losses add names with `_`."""

_CPU_LOGITS = 1 << 20
_GPU_LOGITS = 1 << 26
"""Numbers of logits that exist at a time."""

_WIDEST = 1 << 14
"""Tokens of the vocabulary in a slice. Of 16-bit weights, a slice may be copied to float32."""


class ModelLoss:
    """Losses of each row of a batch.

    Args:
        model: Module that returns logits, or an output with `logits`.
        shifted: Whether the logits at t belong to the label at t + 1, as in causal language models.
        head: Module that computes the logits, if the model returns its output untouched. It then runs for
            labeled tokens only, a slice of the vocabulary at a time.

    Attributes:
        accepted: Names of the arguments that the model's forward takes.
        checkpointing: Whether a backward pass computes the logits of each slice again, and keeps none.
    """

    checkpointing = False

    def __init__(self, model: nn.Module, shifted: bool = False, head: nn.Linear | None = None) -> None:
        self.model = model
        self.shifted = shifted
        self.head = head
        base = getattr(model, "get_base_model", None)  # the forward of peft's wrapper takes any argument
        self.accepted = frozenset(inspect.signature((base() if base else model).forward).parameters)

    def __call__(self, batch: Batch) -> RowLosses:
        """Return the losses of each row (see `token_losses` for a batch with `words`)."""
        head = self.head
        if head is None:
            return self.from_logits(self.logits(self.run(batch)), batch)
        outputs = _outputs_of(head)
        results: list[RowLosses] = []
        with replaced_forwards({head: identity_forward}):
            hidden = self.logits(self.run(batch))
        if hidden.shape[:2] != batch["labels"].shape:
            raise ModelError("The head is not called with all tokens at once.", advice=OWN_LOSS)
        if is_discarded():
            return token_losses(batch, self.shifted, partial(logits_of_tokens, hidden), vocabulary=1)

        def forward(hidden: torch.Tensor) -> torch.Tensor:
            def logits_at(row: torch.Tensor, place: torch.Tensor) -> Logits:
                tokens = hidden[row, place]
                short = len(tokens) <= _SHORT_ANSWER * len(batch["labels"])
                logits = outputs(tokens.float() if short else tokens, row)
                trained: TokenRows | None = getattr(head, "token_rows", None)
                return logits if trained is None else trained.add_to(logits, trained.change(hidden)[row, place])

            results.append(token_losses(batch, self.shifted, logits_at, head.out_features, self.checkpointing))
            return hidden

        # A sharded head has its weights only while it is called.
        with replaced_forwards({head: forward}):
            head(hidden)
        return results[0]

    def run(self, batch: Batch, with_labels: bool = False) -> Any:
        inputs: dict[str, Any] = {
            name: tensor for name, tensor in batch.items() if name not in _NO_INPUTS and not name.startswith("_")
        }
        if "use_cache" in self.accepted:
            inputs["use_cache"] = False
        if with_labels:
            inputs["labels"] = batch["labels"]
        elif "decoder_input_ids" in self.accepted - inputs.keys() and are_tokens(batch["labels"]):
            inputs["decoder_input_ids"] = _decoder_inputs(self.model, batch["labels"])
        return self.model(**inputs)

    def logits(self, output: Any) -> torch.Tensor:
        """Return the logits in the model's output, or raise `ModelError`."""
        logits = output if isinstance(output, torch.Tensor) else getattr(output, "logits", None)
        if not isinstance(logits, torch.Tensor):
            raise ModelError(f"{type(self.model).__name__} returns no logits.", advice=OWN_LOSS)
        return logits

    def from_logits(self, logits: torch.Tensor, batch: Batch) -> RowLosses:
        """Return the losses of each row from logits of one of the shapes above. Any other raises `ModelError`."""
        labels = batch["labels"]
        shape = logits.shape
        if labels.dim() == 1 and shape == (len(labels), 1):
            losses = (logits.double().squeeze(1) - labels).square()
            return RowLosses(losses, torch.ones_like(labels, dtype=torch.int64), outputs=logits)
        if labels.is_floating_point() and labels.shape == shape and has_multiple_labels(self.model):
            return _multi_label_losses(logits, labels)
        if labels.is_floating_point() or labels.shape != shape[:-1] or labels.dim() not in (1, 2):
            what = f"logits of shape {tuple(shape)} for labels of shape {tuple(labels.shape)}"
            name = type(self.model).__name__
            raise ModelError(f"{name} returns {what}, and no loss is known for these.", advice=OWN_LOSS)
        if labels.dim() == 1:
            losses = functional.cross_entropy(logits.double(), labels, reduction="none", ignore_index=IGNORED)
            return RowLosses(losses, (labels != IGNORED).long(), logits.argmax(1) == labels, outputs=logits)
        by_row = token_losses(batch, self.shifted, partial(logits_of_tokens, logits), shape[2])
        return by_row if "words" in batch else replace(by_row, outputs=logits)


def has_multiple_labels(model: nn.Module) -> bool:
    """Return whether a classifier lets an example have several classes."""
    return getattr(getattr(model, "config", model), "problem_type", None) == "multi_label_classification"


def _multi_label_losses(logits: torch.Tensor, labels: torch.Tensor) -> RowLosses:
    """Return the losses, whether all classes of a row are predicted right, and the F1 of its labels as its score."""
    losses = functional.binary_cross_entropy_with_logits(logits.double(), labels.double(), reduction="none").mean(1)
    predicted = logits > 0
    right = labels > 0.5
    sizes = (predicted.sum(1) + right.sum(1)).double()
    f1 = torch.where(sizes > 0, 2 * (predicted & right).sum(1) / sizes, 1.0)
    return RowLosses(losses, torch.ones_like(losses, dtype=torch.int64), (predicted == right).all(1), f1, logits)


def identity_forward(hidden: torch.Tensor) -> torch.Tensor:
    """Stand in for a head, so that the model returns its hidden states."""
    return hidden


def _outputs_of(head: nn.Linear) -> Callable[[torch.Tensor, torch.Tensor], Logits]:
    """Return a function that computes a linear layer's outputs for some tokens, perturbed or tapped if it is."""
    layer = head.__dict__.get("forward")
    of_tokens: Callable[[torch.Tensor, torch.Tensor], Logits] | None = getattr(layer, "of_tokens", None)
    if of_tokens is not None:
        return of_tokens
    bias = head._parameters.get("bias")

    def outputs(x: torch.Tensor, part: slice) -> torch.Tensor:
        product = functional.linear if torch.is_grad_enabled() else linear
        return product(x, head.weight[part].to(x.dtype), None if bias is None else bias[part].to(x.dtype))

    return lambda x, row: partial(outputs, x)


def _decoder_inputs(model: Any, labels: torch.Tensor) -> torch.Tensor:
    """Return what a decoder is given for these labels: each token's predecessor."""
    if hasattr(model, "prepare_decoder_input_ids_from_labels"):
        prepared: torch.Tensor = model.prepare_decoder_input_ids_from_labels(labels=labels)
        return prepared
    tokens = labels.roll(1, 1).masked_fill(labels.roll(1, 1) == IGNORED, model.config.pad_token_id)
    tokens[:, 0] = model.config.decoder_start_token_id
    return tokens


def token_losses(
    batch: Batch,
    shifted: bool,
    logits_at: Callable[[torch.Tensor, torch.Tensor], Logits],
    vocabulary: int,
    checkpointing: bool = False,
) -> RowLosses:
    """Return the losses of each row, and the log-likelihoods of its `words`. `ModelLoss` describes the flags.

    Args:
        batch: Batch with `labels` (rows, T). With `words` (rows, n), a row has one label, and these are other tokens
            that could stand in its place. A scalar `TEMPERATURE` divides the logits.
        logits_at: Function that returns the logits of tokens, given their rows and their places in them.
    """
    labels = batch["labels"]
    words = batch.get("words")
    chosen = on_host(labels) != IGNORED
    if shifted:
        chosen[:, 0] = False
    row, place, counts = upload_all([*chosen.nonzero(as_tuple=True), chosen.sum(1)], labels.device)
    targets = labels[row, place][:, None]
    if words is not None:
        targets = torch.cat([targets, words[row]], 1)
    logits = logits_at(row, place - int(shifted))
    temperature = float(on_host(batch[TEMPERATURE])) if TEMPERATURE in batch else 1.0
    if isinstance(logits, FrozenLogits) and words is None:
        costs = logits.cross_entropies(targets, temperature, _slice_width(len(targets), targets.is_cuda))
    else:
        costs = _cross_entropies(_divided(logits, temperature), vocabulary, targets, checkpointing)
    by_token = costs.new_zeros(labels.shape)
    by_token[row, place] = costs[:, 0]
    likelihoods = None if words is None else costs.new_zeros(words.shape).index_put((row,), -costs[:, 1:])
    return RowLosses(by_token.sum(1), counts, outputs=likelihoods, tokens=by_token)


def logits_of_tokens(logits: torch.Tensor, row: torch.Tensor, place: torch.Tensor) -> Logits:
    """Return the logits of some tokens, from logits that exist as a whole."""
    if not logits.requires_grad:
        return lambda part: logits[row, place, part]
    # The gradient of each slice would have the size of all logits. That of a split is made once.
    slices = torch.split(logits[row, place], _slice_width(len(row), logits.is_cuda), 1)
    return lambda part: slices[part.start // slices[0].shape[1]]


def _divided(logits: Logits, temperature: float) -> Logits:
    return logits if temperature == 1 else lambda part: logits(part).float() / temperature


def _cross_entropies(logits: Logits, vocabulary: int, targets: torch.Tensor, checkpointing: bool) -> torch.Tensor:
    """Return -log p of each target, float64 and in the shape of `targets`."""
    width = _slice_width(len(targets), targets.is_cuda)
    starts = torch.arange(0, vocabulary, width, device=targets.device)[:, None, None]
    wanted = targets - starts  # (slices, tokens, targets of a token)
    columns = wanted.clamp(0, width - 1).minimum(vocabulary - 1 - starts)

    def of_slice(start: int, column: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the log-sum-exp of a slice, and its logits at some columns."""
        values = logits(slice(start, min(start + width, vocabulary))).float()
        return values.logsumexp(1), values.gather(1, column)

    run = partial(checkpoint, of_slice, use_reentrant=False, preserve_rng_state=False) if checkpointing else of_slice
    sums, at_columns = zip(*map(run, range(0, vocabulary, width), columns.unbind()), strict=True)
    at_targets = torch.stack(at_columns).where(columns == wanted, 0.0).sum(0)
    return torch.stack(sums).double().logsumexp(0)[:, None] - at_targets.double()


def _slice_width(tokens: int, on_gpu: bool) -> int:
    return max(256, min(_WIDEST, (_GPU_LOGITS if on_gpu else _CPU_LOGITS) // max(1, tokens)))
