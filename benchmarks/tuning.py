"""Would tuning improve the defaults of `trainable: full`? python -m benchmarks.tuning MODEL DATA.

A real run takes up to 35 minutes, and its accuracy varies by several points between seeds. So this script compares
settings on the linearised model: each example's logits are its initial logits plus its Jacobian times the change of the
weights. A run then takes under a second. The steps come from Zoray's own `commit`.

The linearised model leaves out how the features change. So two rows of each task also show the real runs of
benchmarks/real.jsonl. MODEL and DATA are as for benchmarks/real.py; each label must be one token, and the head must
be tied to the embedding. The Jacobians take 4 to 20 minutes per task and are kept in --cache. Empty that folder after
changing the data or the constants below.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev
from tempfile import gettempdir
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

import zoray
from benchmarks import real
from benchmarks.common import Row, write_section
from zoray.data.examples import sample_ids
from zoray.data.load import load_task
from zoray.forward.loss import IGNORED, Batch
from zoray.methods.curvature import Curvature
from zoray.methods.step import ProbeResult
from zoray.models.load import load_model, load_tokenizer

TRAINING_EXAMPLES, SEEDS, EXAMPLES_PER_RUN = 800, 40, 2560

WIDTH, BUCKETS, DIMENSIONS = 48, 1 << 14, 1024
"""A Jacobian is compressed three times: random projections of each layer's inputs and outputs to `WIDTH`, a count
sketch of all layers to `BUCKETS`, and the largest principal components over all examples."""

CURVATURE_NOISE = 2.0
"""Standard deviation that the network's own second derivative adds to a sample of the curvature, relative to the mean
curvature at the start. A rough guess for all tasks and batch sizes, from 19 steps of a real run on CB."""


class Setting(NamedTuple):
    """Keys of a run. The number of steps follows from `EXAMPLES_PER_RUN`."""

    directions: int
    examples: int
    rate: float

    def __str__(self) -> str:
        return f"{self.directions} directions × {self.examples} example{'s' * (self.examples > 1)}, rate {self.rate}"


DEFAULT, ONE_EXAMPLE = Setting(16, 4, 0.1), Setting(16, 1, 0.1)
SHAPES, RATES = ((16, 4), (16, 1), (64, 1), (4, 4), (4, 16), (16, 16)), (0.03, 0.1, 0.3, 1.0)
REAL_RUNS = {DEFAULT: "`trainable: full`", ONE_EXAMPLE: "`trainable: full`, one direction per example"}


class Jacobians:
    """Computes the logits of an example's label words, and their compressed gradients for all weights."""

    def __init__(self, model: Any) -> None:
        if model.get_output_embeddings().weight is not model.get_input_embeddings().weight:
            raise SystemExit("This script needs a model whose head is tied to its embedding.")
        self.model = model.requires_grad_(False)
        self.norm_weights = [each.requires_grad_(True) for each in model.parameters() if each.dim() == 1]
        layers = [each for each in model.base_model.modules() if isinstance(each, nn.Linear)]
        self.inputs = {layer: torch.randn(layer.in_features, WIDTH) / WIDTH**0.5 for layer in layers}
        self.outputs = {layer: torch.randn(layer.out_features, WIDTH) / WIDTH**0.5 for layer in layers}
        self.tokens = torch.randn(model.config.vocab_size, 256) / 16
        self.signs = torch.empty(0)
        self.calls: dict[Any, tuple[torch.Tensor, torch.Tensor]] = {}
        for layer in layers:
            layer.register_forward_hook(self._remember)

    def _remember(self, layer: Any, inputs: Any, output: torch.Tensor) -> None:
        self.calls[layer] = inputs[0].detach()[0] @ self.inputs[layer], output

    def __call__(self, batch: Batch, row: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Logits (labels,) minus the first label's logit, their Jacobian (labels, BUCKETS), and the right label."""
        if "words" not in batch:
            raise SystemExit("This script needs a task whose labels are one token each.")
        end = int((batch["labels"][row] != IGNORED).nonzero()[0])
        ids, words = batch["input_ids"][row, :end][batch["attention_mask"][row, :end].bool()], batch["words"][row]
        embedded = self.model.get_input_embeddings()(ids)[None].requires_grad_(True)
        hidden = self.model.base_model(inputs_embeds=embedded, use_cache=False).last_hidden_state[0, -1]
        logits = self.model.get_output_embeddings().weight[words] @ hidden
        logits, rows, count = logits - logits[0], [torch.zeros(BUCKETS)], len(self.calls)
        for logit, word in zip(logits[1:], words[1:], strict=True):
            wanted = [*(output for _, output in self.calls.values()), *self.norm_weights, embedded]
            *gradients, of_embedded = torch.autograd.grad(logit, wanted, retain_graph=True)
            layers = zip(self.calls.items(), gradients[:count], strict=True)
            parts = [inputs.T @ (gradient[0] @ self.outputs[layer]) for (layer, (inputs, _)), gradient in layers]
            head = torch.outer(self.tokens[word] - self.tokens[words[0]], hidden.detach())
            parts += [*gradients[count:], self.tokens[ids].T @ of_embedded[0] + head]  # the head is the embedding
            rows.append(self._sketch(torch.cat([part.flatten() for part in parts])))
        return logits.detach(), torch.stack(rows), batch["right"][row]

    def _sketch(self, vector: torch.Tensor) -> torch.Tensor:
        if not len(self.signs):
            self.signs = torch.randint(2, vector.shape) * 2.0 - 1
        return functional.pad(vector * self.signs, (0, -len(vector) % BUCKETS)).view(-1, BUCKETS).sum(0)


def linearise(model: Path, data: Path) -> dict[str, Any]:
    """The fields of a `LinearModel`."""
    config = real.configure(model, data, [])
    task = load_task(config, load_tokenizer(config))
    torch.manual_seed(0)
    jacobian_of, train = Jacobians(load_model(config)), task.first(0, TRAINING_EXAMPLES)
    batches = [task.batch([each]) for each in train] + [task.eval_batch(k) for k in range(task.eval_batches)]
    found = [jacobian_of(batch, row) for batch in batches for row in range(len(batch["right"]))]
    logits, jacobians, labels = map(torch.stack, zip(*found, strict=True))
    flat = jacobians[:, 1:].flatten(0, 1)
    values, vectors = torch.linalg.eigh(flat @ flat.T)
    components = (vectors * values.clamp(min=0).sqrt())[:, -DIMENSIONS:].reshape(len(labels), logits.shape[1] - 1, -1)
    jacobians = functional.pad(components, (0, 0, 1, 0))  # the first label's logit is always 0
    return {"logits": logits, "jacobians": jacobians, "labels": labels, "train": len(train)}


@dataclass(frozen=True)
class LinearModel:
    """Logits (examples, labels) and their Jacobians. The first `train` examples are trained on, the rest held out."""

    logits: torch.Tensor
    jacobians: torch.Tensor
    labels: torch.Tensor
    train: int

    def predict(self, ids: Any, change: torch.Tensor) -> torch.Tensor:
        """Log-probabilities of the labels, after a change of the weights."""
        return (self.logits[ids] + self.jacobians[ids] @ change).log_softmax(-1)

    def run(self, setting: Setting, seed: int) -> tuple[float, float]:
        """Held-out accuracy in percent and loss after a run."""
        random, (count, size, rate) = torch.Generator().manual_seed(seed), setting
        change, last, steps = torch.zeros(self.jacobians.shape[-1]), None, EXAMPLES_PER_RUN // (count * size)
        noise = CURVATURE_NOISE * float(curvatures(self.logits.softmax(1), self.jacobians).sum(1).mean())
        for step in range(steps):
            ids = torch.from_numpy(sample_ids(seed, self.train, step, count * size)).view(count, size)
            directions = torch.randn(count, len(change), generator=random)
            predicted, right = self.predict(ids, change), functional.one_hot(self.labels[ids], self.logits.shape[1])
            logit_slopes = torch.einsum("kbcd,kd->kbc", self.jacobians[ids], directions)
            slopes, losses = ((predicted.exp() - right) * logit_slopes).sum(2), -(predicted * right).sum(2).mean(1)
            slope_noise = (slopes[:, : size // 2].mean(1) - slopes[:, size // 2 :].mean(1)) / 2  # NaN for one example
            curvature = curvatures(predicted[0].exp(), logit_slopes[0, :, :, None]).mean()
            curvature += noise * torch.randn((), generator=random)
            measured = zip(slopes.mean(1).tolist(), losses.tolist(), slope_noise.tolist(), strict=True)
            probes = [ProbeResult(step, k, *each, float(curvature)) for k, each in enumerate(measured)]
            last = zoray.commit(step, probes, learning_rate=rate * (1 - step / steps), method=Curvature(), after=last)
            change -= last.eta * torch.tensor(last.coefficients, dtype=torch.float32) @ directions
        predicted, labels = self.predict(slice(self.train, None), change), self.labels[self.train :]
        accuracy = float((predicted.argmax(1) == labels).float().mean())
        return 100 * accuracy, float(functional.nll_loss(predicted, labels))


def curvatures(probabilities: torch.Tensor, logit_slopes: torch.Tensor) -> torch.Tensor:
    """Second derivatives of the loss (examples, directions), from the logits' slopes (examples, labels, directions)."""
    weights = probabilities[:, :, None]
    return (weights * logit_slopes.square()).sum(1) - (weights * logit_slopes).sum(1).square()


def describe(runs: list[tuple[float, float]]) -> str:
    """Mean accuracy, its standard deviation between seeds, and mean loss."""
    accuracies, losses = zip(*runs, strict=True)
    return f"{mean(accuracies):.1f} % (std {stdev(accuracies):.1f}), loss {mean(losses):.3f}"


def compare(model_name: str, task: str, model: LinearModel) -> list[Row]:
    """The settings that also have real runs, then the best of all settings by accuracy and by loss."""
    settings = [Setting(*shape, rate) for shape in SHAPES for rate in RATES]
    runs = {setting: [model.run(setting, seed) for seed in range(SEEDS)] for setting in settings}
    accuracy, loss = ({setting: mean(run[k] for run in runs[setting]) for setting in settings} for k in (0, 1))
    rows = []
    for setting, method in REAL_RUNS.items():
        text = describe(runs[setting])
        same = [run for run in real.lines() if (run["model"], run["task"], run["method"]) == (model_name, task, method)]
        ends = [(100 * run["curve"][-1][2], run["curve"][-1][3]) for run in same]
        if len(ends) > 1:
            text += f"; {len(ends)} real runs: {describe(ends)}"
        rows.append(Row(f"{task}: {setting}{' (default)' * (setting == DEFAULT)}", text, "", None))
    winners = {"accuracy": max(settings, key=accuracy.__getitem__), "loss": min(settings, key=loss.__getitem__)}
    for figure, best in winners.items():
        rows.append(Row(f"{task}: best {figure} of {len(settings)} settings: {best}", describe(runs[best]), "", None))
    return rows


def main() -> None:
    """Write the section `tuning` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("data", type=Path)
    parser.add_argument("--cache", type=Path, default=Path(gettempdir()) / "zoray-jacobians")
    asked, rows = parser.parse_args(), []
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    asked.cache.mkdir(parents=True, exist_ok=True)
    for task in real.TASKS:
        path = asked.cache / f"{asked.model.name}-{task}.pt"
        if not path.exists():
            torch.save(linearise(asked.model, asked.data / task), unfinished := path.with_suffix(".part"))
            unfinished.rename(path)
        rows += compare(asked.model.name, task, LinearModel(**torch.load(path)))
    title = f"Tuning `trainable: full`, simulated: means of {SEEDS} seeds"
    write_section("tuning", title, "python -m benchmarks.tuning", rows)


if __name__ == "__main__":
    main()
