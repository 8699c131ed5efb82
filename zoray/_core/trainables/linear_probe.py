"""A linear probe for classification: a small trained matrix R beside the head of a frozen model.

The logits of the label words become W h + B R V h. W is the head, and h is the hidden state that predicts the label.
V scales h (`zoray._core.trainables.linear_probe_scale`), and B holds contrasts between the words. Only R is trained: 576
parameters for SmolLM2-135M and two words.

The frozen model runs once for each example (`zoray._core.trainables.linear_probe_features`). Its features are cached, so
later steps compute only the formula above. The result is a LoRA adapter of the head, of rank words - 1.

With a classification head, classes replace label words, and h is the pooled state. Export merges R into the head.
"""

from __future__ import annotations

from typing import Any

import torch
from safetensors.torch import load
from torch import nn
from torch.nn import functional

from zoray._core.forward.batch import IGNORED, Batch
from zoray._core.forward.model_loss import ModelLoss, has_multiple_labels
from zoray._core.models.linear import ordered_product
from zoray._core.models.outputs import logits_of
from zoray._core.models.quiet import quiet
from zoray._core.trainables.linear_probe_features import PrefixCache, head_inputs, head_of, is_classifier


class LinearProbe(nn.Module):
    """A model that chooses between label words or classes, with R as its only trained parameter.

    Args:
        model: is a language model or a classifier; it is frozen.
        scale: is the file from `measure_scale`.

    Attributes:
        core: is R. The name is part of the parameter's name, and so of the run's identity.
        words: holds the head's row for each label word or class, int64 (words,).
        mean: is the unit vector in the direction of the mean of h, (width,).
        along: is the typical length of h along `mean`, a scalar.
        across: is the typical size of each element of the rest of h, (width,).
        contrasts: is B, (words, words - 1). In a multi-label task, where classes do not compete, the identity.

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
        weight = head_of(model).weight
        device = weight.device
        buffers = load(scale)
        prefix = buffers.pop("beginning", None)
        self.problem_type = getattr(model.config, "problem_type", None)
        count = len(buffers["words"])
        buffers["contrasts"] = torch.eye(count) if has_multiple_labels(model) else _helmert_contrasts(count)
        rank = buffers["contrasts"].shape[1]
        for name, tensor in buffers.items():
            self.register_buffer(name, tensor.to(device), persistent=False)
        self._prefix = None if prefix is None else PrefixCache(self.model, prefix.to(device))
        self.core = nn.Linear(weight.shape[1], rank, bias=False, device=device, dtype=torch.float32)
        nn.init.zeros_(self.core.weight)

    def forward(self, hidden: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
        """Return the logits of the words (rows, words), from the features that `read` returns."""
        return torch.addmm(logits, self.core(hidden), self.contrasts.t())

    def read(self, batch: Batch) -> dict[str, torch.Tensor]:
        """Run the frozen model: V h as `hidden`, the words' `logits` without R, and the right class as `labels`."""
        head = head_of(self.model)
        hidden = head_inputs(self.model, batch, self._prefix).float()  # in bfloat16, two words would often tie
        logits = functional.linear(hidden, head.weight[self.words].float())
        if head._parameters.get("bias") is not None:
            logits += head.bias[self.words]
        # With label words, `labels` holds tokens and `right` holds the class.
        return {"hidden": self.scaled(hidden), "logits": logits, "labels": batch.get("right", batch["labels"])}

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
        along = (hidden @ self.mean)[:, None] * self.mean
        return (hidden - along) / self.across + along / self.along

    def adapter(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the probe as a LoRA adapter of the head: lora_A = R V (rank, width), and lora_B (vocabulary, rank)."""
        vocabulary = head_of(self.model).weight.shape[0]
        rank = self.core.weight.shape[0]
        v = self.scaled(torch.eye(len(self.mean), device=self.mean.device)).t()
        lora_a = _portable_product(self.core.weight.detach(), v)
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
    settings = peft.LoraConfig(r=rank, lora_alpha=rank, target_modules=[path.rpartition(".")[2]], task_type="CAUSAL_LM")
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


def _helmert_contrasts(count: int) -> torch.Tensor:
    """Return B (words, words - 1), whose orthonormal column k compares word k + 1 with the words before it."""
    earlier_words = torch.tril(torch.ones(count, count))[:-1]
    next_word = torch.diag(torch.arange(1.0, count), 1)[:-1]
    return functional.normalize(earlier_words - next_word).t().contiguous()
