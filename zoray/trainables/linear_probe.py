"""A linear probe: a small matrix R before the head, for classification.

The logits of the words become W h + B R V h. h is what the head gets at the place of the answer, V brings h to a common
scale, and B compares the words with each other. Only R is trained: 576 numbers for SmolLM2-135M and two words.

The rest of the model is frozen, so it runs once for each example, and once for what all prompts begin with. What it
finds is kept, and later steps compute the line above alone. The outcome is a LoRA adapter of the head, whose rank is
the number of words less one.

With a classification head, classes replace label words, and h is the pooled state. Export merges R into the head.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from safetensors.torch import load, save
from torch import nn
from torch.nn import functional

from zoray.data.base import Task
from zoray.data.choices import alike
from zoray.errors import ConfigError, DataError, ModelError
from zoray.forward.loss import IGNORED, Batch
from zoray.forward.perturbed_model import replaced_forwards
from zoray.models.heads import output_layer
from zoray.models.outputs import logits_of
from zoray.models.source import quiet

_EXAMPLES = 32
"""Examples from which the scale of h is measured."""

_SHORTEST_PREFIX = 8
"""Tokens that all prompts must have in common for them to be read once."""

_ADVICE = "use trainable: full or lora"


class LinearProbe(nn.Module):
    """A model that chooses between label words or classes, with R as its only trained parameter.

    Args:
        model: a language model or a classifier; it is frozen.
        scale: what `measure_scale` has found.

    Attributes:
        words: the head's row for each label word or class, int64 (words,).
        mean: direction of the mean of h, (width,), of length 1.
        along, across: typical size of h along the mean, and of each of its elements across it, (width,).
        contrasts: B.

    Raises:
        ModelError: the model has no linear head.
    """

    words: torch.Tensor
    mean: torch.Tensor
    along: torch.Tensor
    across: torch.Tensor
    contrasts: torch.Tensor

    def __init__(self, model: nn.Module, scale: bytes) -> None:
        super().__init__()
        self.model = model.requires_grad_(False)
        weight, found = _head(model).weight, load(scale)
        device = weight.device
        beginning = found.pop("beginning", None)
        for name, tensor in (found | {"contrasts": _contrasts(len(found["words"]))}).items():
            self.register_buffer(name, tensor.to(device), persistent=False)
        self._prefix = None if beginning is None else _PrefixCache(self.model, beginning.to(device))
        self.core = nn.Linear(weight.shape[1], len(self.words) - 1, bias=False, device=device, dtype=torch.float32)
        nn.init.zeros_(self.core.weight)

    def forward(self, hidden: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        """Logits of the words (rows, words), from what `read` has found."""
        return torch.addmm(logits, self.core(hidden), self.contrasts.t())

    def read(self, batch: Batch) -> dict[str, torch.Tensor]:
        """Run the frozen model: V h as `hidden`, the words' `logits` without R, and the right word as `labels`."""
        # In bfloat16, the logits of two words would often be equal.
        head, hidden = _head(self.model), _head_inputs(self.model, batch, self._prefix).float()
        logits = functional.linear(hidden, head.weight[self.words].float())
        if head._parameters.get("bias") is not None:
            logits += head.bias[self.words]
        # With label words, `labels` holds tokens and `right` holds the class.
        return {"hidden": self.scaled(hidden), "logits": logits, "labels": batch.get("right", batch["labels"])}

    def scaled(self, hidden: torch.Tensor) -> torch.Tensor:
        """V h, for rows of h."""
        along = (hidden @ self.mean)[:, None] * self.mean
        return (hidden - along) / self.across + along / self.along

    def adapter(self) -> tuple[torch.Tensor, torch.Tensor]:
        """The factors of the LoRA adapter that does to the head what R does: (rank, width) and (vocabulary, rank)."""
        vocabulary, rank = _head(self.model).weight.shape[0], self.core.weight.shape[0]
        words = self.contrasts.new_zeros(vocabulary, rank).index_copy_(0, self.words, self.contrasts)
        matrix = self.scaled(torch.eye(len(self.mean), device=self.mean.device)).t()
        return self.core.weight.detach() @ matrix, words


class _PrefixCache:
    """What all prompts begin with, and what the model has found there."""

    def __init__(self, model: nn.Module, tokens: torch.Tensor) -> None:
        self.tokens = tokens
        with torch.no_grad():
            self._cache = model(input_ids=tokens[None], use_cache=True).past_key_values

    def skipped(self, tokens: torch.Tensor) -> dict[str, Any]:
        """Arguments by which the model reads only what comes after the beginning; all tokens if a row has another."""
        size = len(self.tokens)
        if tokens.shape[1] <= size or not (tokens[:, :size] == self.tokens).all():
            return {"input_ids": tokens, "use_cache": False}
        cache = copy.deepcopy(self._cache)
        cache.update = self._prepend
        return {"input_ids": tokens[:, size:], "past_key_values": cache}

    def _prepend(self, keys: torch.Tensor, values: torch.Tensor, layer_idx: int, *rest: Any) -> Any:
        """Replaces `Cache.update`: returns the beginning's keys and values and then the new ones, but stores none."""
        layer = copy.copy(self._cache.layers[layer_idx])
        layer.batch_repeat_interleave(len(keys))
        return layer.update(keys, values, *rest)


def measure_scale(model: nn.Module, task: Task) -> bytes:
    """The scale of a probe: its label words, and how h varies over a few examples. The bytes are a safetensors file.

    Raises:
        ModelError: the model cannot have a linear probe.
        ConfigError: label words cannot be told apart by their first tokens.
        DataError: the examples are all the same.
    """
    ids, device = task.longest_first(task.first(0, _EXAMPLES)), _head(model).weight.device
    parts = np.array_split(ids, min(4, len(ids)))
    batches = [{name: each.to(device) for name, each in task.batch(part).items()} for part in parts]
    if _is_classifier(model):
        words, tokens = torch.arange(_head(model).out_features), None
    elif "words" in batches[0]:
        _require_plain_logits(model, batches[-1])
        words, tokens = batches[0]["words"][0], _common_prefix(model, batches)
    else:
        what = f"The label words {' and '.join(map(repr, alike(task)))} begin with the same token."
        advice = "Choose words that the tokenizer splits differently; in most models, English ones."
        raise ConfigError(what, where="task.label_words", advice=advice)
    beginning = None if tokens is None else _PrefixCache(model, tokens)
    hidden = torch.cat([_head_inputs(model, batch, beginning) for batch in batches]).float()
    mean = functional.normalize(hidden.mean(0), dim=0)
    along = hidden @ mean
    rest = hidden - along[:, None] * mean
    rest -= rest.mean(0)
    spread = rest.square().mean(0)
    if not spread.sum().sqrt() > 1e-5 * along.abs().mean():
        what, advice = "A linear probe needs examples that differ.", "Add rows, or check the prompt."
        raise DataError(what, where="task.train", advice=advice)
    across = (spread + 0.1 * spread.mean()).sqrt()  # few examples do not tell which elements hardly vary
    across *= torch.linalg.matrix_norm(rest / across, 2) / len(rest) ** 0.5  # V h varies by 1 where it varies most
    found = {"words": words, "mean": mean, "along": along.abs().mean(), "across": across}
    if tokens is not None:
        found["beginning"] = tokens
    return save({name: tensor.cpu().contiguous() for name, tensor in found.items()})


def unwrap_probe(probe: LinearProbe, *, adapter: bool) -> nn.Module:
    """A plain Hugging Face model with R merged into its head, or a `peft` model with R as its adapter."""
    model: Any = probe.model
    head, (inner, outer) = _head(model), probe.adapter()
    if not adapter:
        # The embeddings, which many models share with the head, stay as they are.
        head.weight = nn.Parameter(head.weight + (outer @ inner).to(head.weight.dtype), requires_grad=False)
        if not _is_classifier(model):
            model.config.tie_word_embeddings = False
        return model  # type: ignore[no-any-return]
    import peft

    name = next(name for name, module in model.named_modules() if module is head).rpartition(".")[2]
    settings = peft.LoraConfig(r=len(inner), lora_alpha=len(inner), target_modules=[name], task_type="CAUSAL_LM")
    with quiet():
        wrapped = peft.get_peft_model(model, settings)
    for module in wrapped.modules():
        if isinstance(module, peft.tuners.lora.Linear):
            module.lora_A["default"].weight.data, module.lora_B["default"].weight.data = inner, outer
    return wrapped


def label_logits(words: torch.Tensor, model: nn.Module, batch: Batch) -> torch.Tensor:
    """The logits of a probe's `words` before each row's last token, from the probe or from its export."""
    rows = torch.arange(len(batch["labels"]))
    last = batch["attention_mask"].sum(1).cpu() - 1
    if not isinstance(model, LinearProbe):
        logits = logits_of(model, batch)
        return (logits[rows, last - 1] if logits.dim() == 3 else logits)[:, words]
    labels = torch.full_like(batch["input_ids"], IGNORED)
    labels[rows, last] = 0  # a probe reads only the place of the label
    with torch.no_grad():
        features = model.read({**batch, "labels": labels})
        of_words: torch.Tensor = model(features["hidden"], features["logits"])
    return of_words.cpu()


def _contrasts(count: int) -> torch.Tensor:
    """B (words, words - 1): column k compares word k + 1 with the words before it; the columns are orthonormal."""
    columns = torch.tril(torch.ones(count, count))[:-1] - torch.diag(torch.arange(1.0, count), 1)[:-1]
    return functional.normalize(columns).t().contiguous()


def _common_prefix(model: nn.Module, batches: Sequence[Batch]) -> torch.Tensor | None:
    """The tokens that all prompts begin with, if there are enough of them and the model can continue after them."""
    shortest = min(int((batch["labels"] != IGNORED).int().argmax(1).min()) for batch in batches)
    first = batches[0]["input_ids"][0, : shortest - 1]
    same = torch.stack([(batch["input_ids"][:, : len(first)] == first).all(0) for batch in batches]).all(0)
    tokens = first[: int(same.cumprod(0).sum())]
    if len(tokens) < _SHORTEST_PREFIX:
        return None
    some = {name: each[[0, -1]] for name, each in batches[-1].items()}  # two rows, even of a batch of one
    whole = _head_inputs(model, some, None)
    try:
        found = _head_inputs(model, some, _PrefixCache(model, tokens))
    except (AttributeError, TypeError, ValueError, RuntimeError):  # no cache, or one that cannot be repeated
        return None
    rounding = 0.01 if whole.element_size() == 4 else 0.05
    return tokens if (found - whole).norm() < rounding * whole.norm() else None


def _head_inputs(model: nn.Module, batch: Batch, beginning: _PrefixCache | None) -> torch.Tensor:
    """What the head gets at the place before each row's answer, or a classifier's pooled state; (rows, width)."""
    if _is_classifier(model):
        # With the identity as head, `.logits` is the pooled state. A hook would miss that decoders pool after the head.
        with torch.no_grad(), replaced_forwards({_head(model): nn.Identity()}):
            pooled: torch.Tensor = model(**{name: each for name, each in batch.items() if name != "labels"}).logits
        return pooled
    found = list[torch.Tensor]()

    def head(hidden: torch.Tensor) -> torch.Tensor:
        found.append(hidden)
        return hidden

    tokens = batch["input_ids"]
    given: dict[str, Any] = beginning.skipped(tokens) if beginning else {"input_ids": tokens, "use_cache": False}
    with torch.no_grad(), replaced_forwards({_head(model): head}):
        model(attention_mask=batch["attention_mask"], **given)
    answers = (batch["labels"] != IGNORED).int().argmax(1) - (tokens.shape[1] - given["input_ids"].shape[1])
    return found[0][torch.arange(len(answers), device=answers.device), answers - 1]


def _require_plain_logits(model: nn.Module, batch: Batch) -> None:
    """Refuse models that do something with the logits of their head, which R would not know of."""
    found = list[torch.Tensor]()
    with torch.no_grad(), _head(model).register_forward_hook(lambda *call: found.append(call[-1])):
        logits = model(input_ids=batch["input_ids"][:1], attention_mask=batch["attention_mask"][:1]).logits
    if found[0].shape != logits.shape or not torch.equal(found[0].to(logits), logits):
        what = f"{type(model).__name__} changes the logits of its head, and a linear probe cannot."
        raise ModelError(what, where="trainable", advice=_ADVICE)


def _is_classifier(model: nn.Module) -> bool:
    return type(model).__name__.endswith("ForSequenceClassification")


def _head(model: Any) -> nn.Linear:
    """The layer that computes the logits; in a classifier, the last one with an output per class."""
    if _is_classifier(model):
        head = output_layer(model, model.config.num_labels)
    else:
        head = getattr(model, "get_output_embeddings", lambda: None)()
    if not isinstance(head, nn.Linear) or not head.weight.is_floating_point():
        raise ModelError("A linear probe needs a model with a plain linear head.", where="trainable", advice=_ADVICE)
    return head
