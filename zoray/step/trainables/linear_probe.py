"""A linear probe for classification: a small trained matrix R beside the head of a frozen model.

The logits of the label words become W h + B R V h. W is the head, and h is the hidden state that predicts the label.
V scales and whitens h, and B holds contrasts between the words. Only R is trained: at most 576 parameters for
SmolLM2-135M and two words.

One replica reads the examples before the first step, and the run keeps V and their features (`probe_whitening`). Steps
compute only the formula above (`probe_losses`). The result is a LoRA adapter of the head, of rank words - 1.

With a classification head, classes replace label words, and h is the pooled state. Export merges R into the head.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from safetensors.torch import load
from torch import nn
from torch.nn import functional

from zoray.data.base import Task
from zoray.data.tasks.supervised import alike
from zoray.errors import ConfigError, DataError, ModelError
from zoray.model.forward.batch import IGNORED, MASKED, Batch, in_parts, join_batches, predicts_label
from zoray.model.forward.loss import RowLosses
from zoray.model.forward.model_loss import ModelLoss, has_multiple_labels
from zoray.model.forward.modules import ordered_product, replaced_forwards
from zoray.model.forward.self_check.questions import on_all_shards
from zoray.model.forward.self_check.trials import is_hardware_error
from zoray.model.forward.self_check.turns import try_turns
from zoray.model.weights.heads import is_classifier, output_layer
from zoray.model.weights.masked import peft_task
from zoray.model.weights.outputs import logits_of, moved
from zoray.model.weights.quiet import quiet
from zoray.shards.process_group import processes_of
from zoray.shards.sweeps import Sweeps
from zoray.system.progress import expect_forwards

EXAMPLES_PREFIX = "examples_"
"""Start of the names under which a probe's file has the features of the training examples."""

_EXAMPLES = 32
_BATCHES = 4

_VARIANCE_FLOOR = 0.1
"""Share of the mean variance that is added to each feature's: a few examples cannot tell which ones hardly vary."""

_MIN_PREFIX_TOKENS = 8
"""Length of the shortest shared prefix that is worth a cache."""


class LinearProbe(nn.Module):
    """A model that chooses between label words or classes, with R as its only trained parameter.

    Args:
        model: A language model or a classifier. It is frozen.
        scale: The file from `make_probe_file`. That of a private probe, and of a run with `Trait.UNWHITENED_PROBE`,
            has no whitening, penalty or examples.

    Attributes:
        core: R. The name is part of the parameter's name, and so of the run's identity.
        words: The head's row for each label word or class, int64 (words,).
        mean: Unit vector in the direction of the mean of h, (width,).
        along: Typical length of h along `mean`, a scalar.
        across: Typical size of each element of the rest of h, (width,).
        contrasts: B, (words, words - 1). In a multi-label task, where classes do not compete, the identity.
        whitening: The last factor of V, (axes, width).
        penalty: Passes add half of sum(penalty * R^2) to the loss; (axes,).
        store: What runs the frozen model's forwards.

    Raises:
        ModelError: The model has no linear head.
    """

    words: torch.Tensor
    mean: torch.Tensor
    along: torch.Tensor
    across: torch.Tensor
    contrasts: torch.Tensor
    whitening: torch.Tensor
    penalty: torch.Tensor

    def __init__(self, model: nn.Module, scale: bytes) -> None:
        super().__init__()
        self.model = model.requires_grad_(False)
        self.store = Sweeps()
        device = head_of(model).weight.device
        buffers = load(scale)
        self.is_whitened = "whitening" in buffers
        self.problem_type = getattr(model.config, "problem_type", None)
        start = buffers.pop("start", None)
        buffers["contrasts"] = contrasts_of(model, len(buffers["words"]))
        rank = buffers["contrasts"].shape[1]
        for name, tensor in buffers.items():
            self.register_buffer(name, tensor.to(device), persistent=False)
        axes = len(self.whitening if self.is_whitened else self.mean)
        self.core = nn.Linear(axes, rank, bias=False, device=device, dtype=torch.float32)
        nn.init.zeros_(self.core.weight)
        if start is not None:
            self.core.weight.data.copy_(start)

    @property
    def examples(self) -> Batch:
        """Return the features of all training examples, as `read` gave them when the run began."""
        return {name: self.get_buffer(EXAMPLES_PREFIX + name) for name in ("hidden", "logits", "labels")}

    @cached_property
    def _prefix(self) -> PrefixCache | None:
        """Return the prefix KV cache. It is made late, since a sharded model runs only once it is in its store."""
        return PrefixCache(self.model, self.get_buffer("beginning")) if hasattr(self, "beginning") else None

    def forward(self, hidden: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        """Return the logits of the words (rows, words), from the features that `read` returns."""
        return torch.addmm(logits, self.core(hidden), self.contrasts.t())

    def read(self, batch: Batch) -> dict[str, torch.Tensor]:
        """Run the frozen model: V h as `hidden`, the words' `logits` without R, and the right class as `labels`."""
        return self._read(self._prefix, batch)

    def read_all(self, batches: Sequence[Batch]) -> list[Batch]:
        """Return `read` of each batch, on the CPU. All processes of the store must call it, and divide the work."""
        with self.store.forwards(first=self.store.takes_turns is None):
            return read_in_store(self.store, partial(self._read, self._prefix), batches)

    def _read(self, prefix: PrefixCache | None, batch: Batch) -> dict[str, torch.Tensor]:
        features = raw_features(self.model, self.words, prefix, batch)
        return features | {"hidden": self.scaled(features["hidden"])}

    def row_gradients(self, features: Batch) -> torch.Tensor:
        """Return the gradient of each row's loss with respect to R, (rows, weights)."""
        hidden = features["hidden"]
        with torch.enable_grad():
            logits = self(hidden, features["logits"]).detach().requires_grad_()
            losses = ModelLoss(self).from_logits(logits, features)
            (delta,) = torch.autograd.grad(losses.sums.sum(), logits)
        gradients: torch.Tensor = (delta @ self.contrasts)[:, :, None] * hidden[:, None, :]
        return gradients.flatten(1)

    def scaled(self, hidden: torch.Tensor) -> torch.Tensor:
        """Return V h, for rows of h."""
        features = standardized(hidden, self.mean, self.along, self.across)
        return features @ self.whitening.t() if self.is_whitened else features

    def adapter(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the probe as a LoRA adapter of the head: lora_A = R V (rank, width), and lora_B (vocabulary, rank)."""
        vocabulary = head_of(self.model).weight.shape[0]
        rank = self.core.weight.shape[0]
        weights = self.core.weight.detach()
        if self.is_whitened:
            weights = _portable_product(weights, self.whitening)
        identity = torch.eye(len(self.mean), device=self.mean.device)
        lora_a = _portable_product(weights, standardized(identity, self.mean, self.along, self.across).t())
        lora_b = self.contrasts.new_zeros(vocabulary, rank).index_copy_(0, self.words, self.contrasts)
        return lora_a, lora_b


def unwrap_probe(probe: LinearProbe, *, adapter: bool) -> nn.Module:
    """Return a plain Hugging Face model with R merged into its head, or a `PeftModel` with R as its adapter."""
    lora_a, lora_b = probe.adapter()
    if adapter:
        return _with_head_adapter(probe.model, lora_a, lora_b)
    model: Any = probe.model
    head = head_of(model)
    change = lora_a.new_zeros(len(lora_b), lora_a.shape[1])
    change[probe.words] = _portable_product(probe.contrasts, lora_a)
    # A new parameter, so that embeddings that are tied to the head stay as they are.
    head.weight = nn.Parameter(head.weight + change.to(head.weight.dtype), requires_grad=False)
    if head._parameters.get("bias") is not None:  # without ties, BERT's head loads each name of its bias by itself
        head.bias = nn.Parameter(head.bias.clone(), requires_grad=False)
    if not is_classifier(model):
        for settings in (model.config, model.config.get_text_config()):
            settings.tie_word_embeddings = False
    return probe.model


def _portable_product(left: torch.Tensor, right: torch.Tensor) -> torch.Tensor:
    """Return `left @ right` with the same bits on every CPU. A BLAS picks the order of its sums by the CPU.

    The order is that of MKL's matrix-vector product on AMD, which exports of stored runs have: four interleaved partial
    sums, of which the first also takes the first four terms.
    """
    lanes = torch.arange(len(right), device=right.device) % 4
    lanes[:4] = 0
    sums = [ordered_product(left[:, lanes == lane], right[lanes == lane]) for lane in range(4)]
    return (sums[0] + sums[2]) + (sums[1] + sums[3])


def _with_head_adapter(model: Any, lora_a: torch.Tensor, lora_b: torch.Tensor) -> nn.Module:
    import peft

    head = head_of(model)
    path = next(name for name, module in model.named_modules() if module is head)
    rank = len(lora_a)
    targets = [path.rpartition(".")[2]]
    settings = peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=targets, task_type=peft_task(model))
    with quiet():
        wrapped = peft.get_peft_model(model, settings)
    for module in wrapped.modules():
        if isinstance(module, peft.tuners.lora.Linear):
            module.lora_A["default"].weight.data = lora_a
            module.lora_B["default"].weight.data = lora_b
    return wrapped


def label_logits(words: torch.Tensor, model: nn.Module, batch: Batch) -> torch.Tensor:
    """Return the logits of a probe's `words` before each row's last token, from the probe or from its export."""
    rows = torch.arange(len(batch["labels"]))
    last = batch["attention_mask"].sum(1).cpu() - 1
    if not isinstance(model, LinearProbe):
        logits = logits_of(model, batch)
        if logits.dim() == 3:  # a language model
            logits = logits[rows, last - 1]
        return logits[:, words]
    labels = torch.full_like(batch["input_ids"], IGNORED)
    labels[rows, last] = 0  # only the position of the label matters
    with torch.no_grad():
        features = model.read({**batch, "labels": labels})
        word_logits: torch.Tensor = model(features["hidden"], features["logits"])
    return word_logits.cpu()


def contrasts_of(model: nn.Module, count: int) -> torch.Tensor:
    """Return B for this number of label words or classes."""
    return torch.eye(count) if has_multiple_labels(model) else _helmert_contrasts(count)


def _helmert_contrasts(count: int) -> torch.Tensor:
    """Return B (words, words - 1), whose orthonormal column k compares word k + 1 with the words before it."""
    earlier_words = torch.tril(torch.ones(count, count))[:-1]
    next_word = torch.diag(torch.arange(1.0, count), 1)[:-1]
    return functional.normalize(earlier_words - next_word).t().contiguous()


# The scale of the features


def first_batches(model: nn.Module, task: Task[Any]) -> list[Batch]:
    """Return a few training examples on the model's device, the shortest in the last batch."""
    ids = task.longest_first(task.first(0, _EXAMPLES))
    device = head_of(model).weight.device
    return [moved(task.batch(part), device) for part in np.array_split(ids, min(_BATCHES, len(ids)))]


def words_and_prefix(
    model: nn.Module, task: Task[Any], batches: Sequence[Batch]
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Return the head's row for each class, and the `common_prefix` of a language model's prompts."""
    if is_classifier(model):
        return torch.arange(head_of(model).out_features), None
    if "words" not in batches[0]:
        what = f"The label words {' and '.join(map(repr, alike(task)))} begin with the same token."
        advice = "Choose words that the tokenizer splits differently; in most models, English ones."
        raise ConfigError(what, where="task.label_words", advice=advice)
    _require_plain_logits(model, batches[-1])
    return batches[0]["words"][0], None if MASKED in batches[0] else common_prefix(model, batches)


def standardized(hidden: torch.Tensor, mean: torch.Tensor, along: torch.Tensor, across: torch.Tensor) -> torch.Tensor:
    """Return rows of h in the units of their `feature_statistics`."""
    shared = (hidden @ mean)[:, None] * mean
    return (hidden - shared) / across + shared / along


def feature_statistics(hidden: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return `mean`, `along` and `across` of hidden states (examples, width). See `LinearProbe`."""
    mean = functional.normalize(hidden.mean(0), dim=0)
    along = hidden @ mean
    residuals = hidden - along[:, None] * mean
    residuals -= residuals.mean(0)
    variances = residuals.square().mean(0)
    if not variances.sum().sqrt() > 1e-5 * along.abs().mean():  # also if one of them is NaN
        what = "A linear probe needs examples that differ."
        raise DataError(what, where="task.train", advice="Add rows, or check the prompt.")
    across = (variances + _VARIANCE_FLOOR * variances.mean()).sqrt()
    # The first principal component of the scaled features gets a standard deviation of 1.
    across *= torch.linalg.matrix_norm(residuals / across, 2) / len(residuals) ** 0.5
    return {"mean": mean, "along": along.abs().mean(), "across": across}


def _require_plain_logits(model: nn.Module, batch: Batch) -> None:
    """Refuse a model that scales or caps the output of its head: the probe would compute other logits."""
    head_outputs: list[torch.Tensor] = []
    with torch.no_grad(), head_of(model).register_forward_hook(lambda _, inputs, output: head_outputs.append(output)):
        logits = model(input_ids=batch["input_ids"][:1], attention_mask=batch["attention_mask"][:1]).logits
    if not head_outputs or not torch.equal(head_outputs[0].to(logits), logits):  # MobileBERT never calls its head
        what = f"{type(model).__name__} changes the logits of its head, which a linear probe does not support."
        raise ModelError(what, where="trainable", advice="Use trainable: lora with optimizer: adamw.")


# The features: the hidden state that the frozen model passes to its head


class PrefixCache:
    """The prefix KV cache: the keys and values of the tokens that all prompts start with, computed once."""

    def __init__(self, model: nn.Module, tokens: torch.Tensor) -> None:
        self.tokens = tokens
        with torch.no_grad():
            outputs = model(input_ids=tokens[None], use_cache=True)
        self._argument = "cache" if "cache" in outputs else "past_key_values"  # transformers has renamed it
        self._cache = getattr(outputs, self._argument)

    def model_inputs(self, input_ids: torch.Tensor) -> dict[str, Any]:
        """Return arguments with which the model runs only the tokens after the prefix, or all if a row lacks it."""
        length = len(self.tokens)
        if input_ids.shape[1] <= length or not (input_ids[:, :length] == self.tokens).all():
            return {"input_ids": input_ids, "use_cache": False}
        cache = copy.deepcopy(self._cache)
        cache.update = self._prepend
        return {"input_ids": input_ids[:, length:], self._argument: cache}

    def _prepend(self, keys: torch.Tensor, values: torch.Tensor, layer_idx: int, *rest: Any, **named: Any) -> Any:
        """Return the prefix's keys and values followed by the new ones. Unlike `Cache.update`, store none.

        With long prompts, the keys and values of all layers could take as much memory as the weights.
        """
        layer = copy.copy(self._cache.layers[layer_idx])
        layer.batch_repeat_interleave(len(keys))
        return layer.update(keys, values, *rest, **named)


def common_prefix(model: nn.Module, batches: Sequence[Batch]) -> torch.Tensor | None:
    """Return the tokens that all prompts start with, or None if they are too few or a `PrefixCache` fails."""
    shortest_prompt = min(int(_first_label_positions(batch).min()) for batch in batches)
    candidate = batches[0]["input_ids"][0, : shortest_prompt - 1]
    matches = [(batch["input_ids"][:, : len(candidate)] == candidate).all(0) for batch in batches]
    is_shared = torch.stack(matches).all(0)
    prefix = candidate[: int(is_shared.cumprod(0).sum())]
    if len(prefix) < _MIN_PREFIX_TOKENS:
        return None
    return prefix if on_all_shards(processes_of(model), _cache_works(model, prefix, batches[-1])) else None


def _cache_works(model: nn.Module, prefix: torch.Tensor, batch: Batch) -> bool:
    """Return whether the model computes the same features with the prefix cached as without."""
    two_rows = {name: tensor[[0, -1]] for name, tensor in batch.items()}  # also from a batch of one
    expected = head_inputs(model, two_rows, None)
    try:
        cached = head_inputs(model, two_rows, PrefixCache(model, prefix))
    except (AttributeError, TypeError, ValueError, RuntimeError) as error:  # no cache, or one that cannot be repeated
        if is_hardware_error(error):
            raise
        return False
    tolerance = 0.01 if expected.element_size() == 4 else 0.05
    return bool((cached - expected).norm() < tolerance * expected.norm())


def read_in_store(store: Sweeps, read: Callable[[Batch], Batch], batches: Sequence[Batch]) -> list[Batch]:
    """Return the features of each batch on the CPU. Shards divide the batches, which share transfers of the weights."""

    def trial(batch: Batch) -> RowLosses:
        hidden = read(batch)["hidden"]
        return RowLosses(hidden.sum(1), torch.ones(len(hidden)))

    def read_in_parts(batch: Batch) -> Batch:
        return moved(join_batches(list(in_parts(batch, read))), "cpu")

    try_turns(store, trial, batches[-1])
    expect_forwards(len(batches) / store.lanes)
    return store.divide([partial(read_in_parts, batch) for batch in batches])


def raw_features(
    model: nn.Module, words: torch.Tensor, prefix: PrefixCache | None, batch: Batch
) -> dict[str, torch.Tensor]:
    """Run the frozen model: h as `hidden`, the `logits` of the words, and the right class as `labels`."""
    head = head_of(model)
    hidden = head_inputs(model, batch, prefix).float()  # in bfloat16, two words would often tie
    logits = functional.linear(hidden, head.weight[words].float())
    if head._parameters.get("bias") is not None:
        logits += head.bias[words]
    # With label words, `labels` holds tokens and `right` holds the class.
    return {"hidden": hidden, "logits": logits, "labels": batch.get("right", batch["labels"])}


def head_inputs(model: nn.Module, batch: Batch, prefix: PrefixCache | None) -> torch.Tensor:
    """Return the hidden state that predicts each row's first label, or a classifier's pooled state; (rows, width)."""
    if is_classifier(model):
        # With the identity as head, `.logits` is the pooled state. A hook would miss that decoders pool after the head.
        with torch.no_grad(), replaced_forwards({head_of(model): nn.Identity()}):
            pooled: torch.Tensor = model(**{name: tensor for name, tensor in batch.items() if name != "labels"}).logits
        return pooled
    captured: list[torch.Tensor] = []

    def capture(hidden: torch.Tensor) -> torch.Tensor:
        captured.append(hidden)
        return hidden

    input_ids = batch["input_ids"]
    inputs: dict[str, Any] = prefix.model_inputs(input_ids) if prefix else {"input_ids": input_ids, "use_cache": False}
    with torch.no_grad(), replaced_forwards({head_of(model): capture}):
        model(attention_mask=batch["attention_mask"], **inputs)
    cached_tokens = input_ids.shape[1] - inputs["input_ids"].shape[1]
    positions = predicts_label(batch).int().argmax(1) - cached_tokens
    return captured[0][torch.arange(len(positions), device=positions.device), positions]


def _first_label_positions(batch: Batch) -> torch.Tensor:
    return (batch["labels"] != IGNORED).int().argmax(1)


def head_of(model: Any) -> nn.Linear:
    """Return the layer that computes the logits; in a classifier, the last one with an output per class.

    Raises:
        ModelError: It is not an unquantized `nn.Linear`.
    """
    if is_classifier(model):
        head = output_layer(model, model.config.num_labels)
    else:
        head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    if not isinstance(head, nn.Linear) or not head.weight.is_floating_point():
        what = "A linear probe needs a model with a plain linear head."
        raise ModelError(what, where="trainable", advice="Use trainable: lora with optimizer: adamw.")
    return head
