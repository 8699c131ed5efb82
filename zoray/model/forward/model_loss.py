"""The losses of a model's logits on a batch's `labels`.

| labels | logits | loss |
|---|---|---|
| (rows,) | (rows, classes) | cross entropy |
| (rows,) | (rows, 1) | squared error |
| (rows, classes), floats | (rows, classes) | binary cross entropy, if the model's `problem_type` says so |
| (rows, T) | (rows, T, vocabulary) | cross entropy of each token |

For any other head, the user gives a loss. Labels of -100 are no targets.

A loss has two parts, so that a CUDA graph can hold the second: `prepare` makes a record of the batch on the host, and
`losses` runs the model on that record.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

from zoray.errors import ModelError
from zoray.model.forward.batch import IGNORED, Batch, are_tokens, batch_device, pad_to_width, upload_batch
from zoray.model.forward.buckets import padded_size
from zoray.model.forward.frozen_head import FrozenHead
from zoray.model.forward.kernels import Kernel
from zoray.model.forward.labels import Labels, cross_entropies, find_labels, in_order, logits_of_tokens
from zoray.model.forward.layers import LinearLayer
from zoray.model.forward.linear import linear
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.modules import replaced_forwards
from zoray.model.forward.packed_rows import PackedRows
from zoray.model.forward.token_rows import Logits, TokenRows
from zoray.shards.sweeps import is_discarded
from zoray.system.transfers import on_host, upload_all

OWN_LOSS = "give zoray.Replica a `loss` of your own"

_OF_CANDIDATES = {"words", "right", "candidate", "correct"}
_OF_GENERATION = {"prompt_ids", "prompt_mask", "references", "chats", "examples", "draws", "repeats"}
_NO_INPUTS = {"labels", *_OF_CANDIDATES, *_OF_GENERATION}
"""What a batch has besides the model's inputs: labels, and what objectives need. Losses add names with `_`."""

_OF_TEXT = ("input_ids", "attention_mask", "token_type_ids")

_WIDEST_BUCKET = 2048
"""Width up to which padded rows get more padding. From about twice that on, LongRoPE changes its frequencies."""


class Inputs(NamedTuple):
    """All that `ModelLoss.compute` reads of a batch.

    Attributes:
        rows: The packed rows, or the model's arguments for padded ones.
        labels: The labeled tokens, if the head runs only for those.
        shape: The leading sizes of what the head must then be given.
        is_fixed: Whether all shapes and numbers are those of a bucket, as a CUDA graph needs.
    """

    rows: PackedRows | dict[str, torch.Tensor]
    labels: Labels | None
    shape: tuple[int, ...]
    is_fixed: bool


class Layout(NamedTuple):
    """How a model reads a batch.

    Attributes:
        outputs: The place of each of the batch's tokens among the model's outputs, on the CPU; (rows, T).
            None if the outputs are logits in the order of the batch, or if the labels know their places.
    """

    inputs: Inputs
    outputs: torch.Tensor | None

    @property
    def is_fixed(self) -> bool:
        """Return whether `ModelLoss.losses` reads nothing of the host, and all shapes are those of a bucket."""
        return self.inputs.is_fixed and self.outputs is None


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
        kernels: What it may use on a GPU.
    """

    checkpointing = False
    kernels: frozenset[Kernel] = frozenset()

    def __init__(self, model: nn.Module, shifted: bool = False, head: nn.Linear | None = None) -> None:
        self.model = model
        self.shifted = shifted
        self.head = head
        base = getattr(model, "get_base_model", None)  # the forward of peft's wrapper takes any argument
        self.accepted = frozenset(inspect.signature((base() if base else model).forward).parameters)

    def __call__(self, batch: Batch) -> RowLosses:
        """Return the losses of each row, and the log-likelihoods of its `words`."""
        return as_wide_as(batch, self.losses(self.prepare(batch), batch))

    def prepare(self, batch: Batch) -> Layout:
        """Return the batch's layout, with its labels if the head runs only for those."""
        inputs, outputs = self.lay_out(batch)
        if self.head is None or outputs is None:
            return Layout(inputs, outputs)
        padded_tokens = inputs.shape[0] * inputs.shape[1] if inputs.is_fixed else 0
        return Layout(inputs._replace(labels=find_labels(batch, self.shifted, outputs, padded_tokens)), None)

    def losses(self, layout: Layout, batch: Batch) -> RowLosses:
        """Run the model on what `prepare` has returned. If that `is_fixed`, the batch needs only its classes."""
        inputs, outputs = layout
        values = self.compute(inputs)
        if inputs.labels is None:
            return self.from_logits(_by_token(values, outputs), batch)
        return inputs.labels.by_row(values)

    def lay_out(self, batch: Batch) -> Layout:
        """Return the batch as padded rows. On a GPU they get the width of a bucket, if the model's loss allows it."""
        arguments = self._arguments(batch)
        shape = tuple(batch["labels"].shape)
        width = self._bucket_width(batch, arguments)
        if width:
            padding = getattr(self.model.config, "pad_token_id", None) or 0
            names = [name for name in _OF_TEXT if name in arguments]
            padded = {name: pad_to_width(name, on_host(arguments[name]), width, padding) for name in names}
            arguments = dict(upload_batch(padded, batch_device(batch)))
            shape = (shape[0], width)
        outputs = None if self.head is None else in_order(*shape)[:, : batch["labels"].shape[1]]
        return Layout(Inputs(arguments, None, shape, bool(width)), outputs)

    def compute(self, inputs: Inputs) -> torch.Tensor:
        """Run the model. Return the cross entropies of the labels' targets, or without a `head` its logits."""
        hidden = self.below_head(inputs)
        head = self.head
        labels = inputs.labels
        if head is None or labels is None:
            return hidden
        if hidden.shape[:2] != inputs.shape:
            raise ModelError("The head is not called with all tokens at once.", advice=OWN_LOSS)
        if is_discarded():
            return cross_entropies(logits_of_tokens(hidden, labels.places), 1, labels)
        costs: list[torch.Tensor] = []
        of_hidden = self._head_costs(head, labels)

        def forward(hidden: torch.Tensor) -> torch.Tensor:
            costs.append(of_hidden(hidden))
            return hidden

        # A sharded head has its weights only while it is called.
        with replaced_forwards({head: forward}):
            head(hidden)
        return costs[0]

    def below_head(self, inputs: Inputs) -> torch.Tensor:
        """Run the model, and return what its `head` is given, or without one its logits."""
        arguments = inputs.rows.inputs() if isinstance(inputs.rows, PackedRows) else inputs.rows
        with replaced_forwards({} if self.head is None else {self.head: identity_forward}):
            return self.logits(self._call(arguments))

    def states(self, batch: Batch) -> torch.Tensor:
        """Return `below_head` for each token of the padded batch, or for each row. That of padding means nothing."""
        inputs, outputs = self.lay_out(batch)
        return _by_token(self.below_head(inputs), outputs)

    def run(self, batch: Batch, with_labels: bool = False) -> Any:
        """Return the model's own output for a batch as it is."""
        return self._call(self._arguments(batch, with_labels))

    def _call(self, arguments: dict[str, Any]) -> Any:
        return self.model(**arguments, **({"use_cache": False} if "use_cache" in self.accepted else {}))

    def _arguments(self, batch: Batch, with_labels: bool = False) -> dict[str, torch.Tensor]:
        inputs = {name: tensor for name, tensor in batch.items() if name not in _NO_INPUTS and not name.startswith("_")}
        if with_labels:
            inputs["labels"] = batch["labels"]
        elif "decoder_input_ids" in self.accepted - inputs.keys() and are_tokens(batch["labels"]):
            inputs["decoder_input_ids"] = _decoder_inputs(self.model, batch["labels"])
        return inputs

    def _bucket_width(self, batch: Batch, arguments: dict[str, torch.Tensor]) -> int:
        """Return the width to which rows are padded, or 0 if they stay as they are.

        Each row gets some padding: transformers drops a mask without any, but not while it is captured.
        """
        if Kernel.BUCKETS not in self.kernels or not {*_OF_TEXT[:2]} <= arguments.keys() <= {*_OF_TEXT}:
            return 0
        settings: Any = self.model.config
        # A classifier over a decoder looks for the last token before the padding.
        has_one_output = not are_tokens(batch["labels"]) and getattr(settings, "pad_token_id", None) is not None
        width = padded_size(arguments["input_ids"].shape[1] + 1)
        # RoBERTa's first two positions are not for tokens.
        widest = min(_WIDEST_BUCKET, (getattr(settings, "max_position_embeddings", None) or 512) - 2)
        return width if width <= widest and (has_one_output or self.head is not None) else 0

    def _head_costs(self, head: nn.Linear, labels: Labels) -> Callable[[torch.Tensor], torch.Tensor]:
        """Return the function from the head's input to the cross entropies. It is made before the head is replaced."""
        layer: Any = head.__dict__.get("forward")
        trained: TokenRows | None = getattr(head, "token_rows", None)
        is_frozen = isinstance(layer, FrozenHead) or (layer is None and not torch.is_grad_enabled())
        outputs = _outputs_of(head)

        def costs(hidden: torch.Tensor) -> torch.Tensor:
            tokens = hidden.flatten(0, 1)[labels.places]
            if Kernel.LOSS in self.kernels and is_frozen and trained is None and len(tokens):
                frozen = FrozenHead(head).of_tokens(tokens)
                return frozen.fused_cross_entropies(labels.targets, labels.temperature, labels.in_float32)
            x = tokens.float() if labels.in_float32 else tokens
            widens = Kernel.LOSS in self.kernels and x.dtype != tokens.dtype == head.weight.dtype
            is_perturbed = isinstance(layer, LinearLayer)
            logits = layer.of_tokens(x, labels.rows, widens) if is_perturbed else outputs(x, labels.rows)
            if trained is not None:
                logits = trained.add_to(logits, trained.change(hidden).flatten(0, 1)[labels.places])
            return cross_entropies(logits, head.out_features, labels, self.checkpointing)

        return costs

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
        tokens = find_labels(batch, self.shifted, in_order(*labels.shape))
        by_row = tokens.by_row(cross_entropies(logits_of_tokens(logits, tokens.places), shape[2], tokens))
        return by_row if "words" in batch else replace(by_row, outputs=logits)


def as_wide_as(batch: Batch, losses: RowLosses) -> RowLosses:
    """Return losses whose `tokens` have the width of their batch, and not that of its bucket."""
    return losses if losses.tokens is None else replace(losses, tokens=losses.tokens[:, : batch["labels"].shape[1]])


def _by_token(values: torch.Tensor, outputs: torch.Tensor | None) -> torch.Tensor:
    """Return a model's outputs in the rows and columns of its batch."""
    if outputs is None:
        return values
    return functional.embedding(upload_all([outputs], values.device)[0], values.flatten(0, 1))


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
