"""What a real model learns of real tasks: python -m benchmarks.real MODEL DATA [options].

    python ../shared/tools/smollm2.py /tmp/SmolLM2-135M-Instruct
    nice python -m benchmarks.real /tmp/SmolLM2-135M-Instruct ../shared/data

MODEL is a Hugging Face folder. DATA has a folder for each task, with train.jsonl and validation.jsonl. Each run adds a
line to benchmarks/real.jsonl when it ends, and is not repeated, so the command can be stopped and started again.
Without options it makes the runs that the table of docs/learning.md lacks. That table, docs/learning.svg and the
section of RESULTS.md are made of all lines.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import time
from collections import Counter
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from statistics import mean, median, mode
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import AutoTokenizer

import zoray
from benchmarks.common import Row, processor, write_section
from benchmarks.mezo import descend, normals
from zoray.config import RunConfig, TrainableCore, load
from zoray.config.schema import CORE
from zoray.data.base import Task
from zoray.data.examples import sample_ids
from zoray.data.load import Batches, load_task
from zoray.evaluation import Evaluation
from zoray.forward.model_loss import ModelLoss
from zoray.models.bases import SCALE_EXAMPLES, count_basis_examples
from zoray.models.core_file import make_core_file, with_core
from zoray.models.layer_cores import merge_cores
from zoray.models.load import load_model, load_tokenizer
from zoray.protocol.messages import PassResult

LINES, DOCS = Path(__file__).with_name("real.jsonl"), Path(__file__).parents[1] / "docs"
LORA = "trainable={lora: {r: 8, lora_alpha: 16, target_modules: all-linear}}"

EXAMPLES, BACKWARD, POINTS = 16, 3, 5
"""Of AdamW: examples per step, and the cost of one in forward passes. Evaluations of a run."""

CORE_METHOD = "`trainable: core`"
MEZO, LORA_METHOD = "MeZO, one direction on 16 examples, rate 3e-5", "LoRA with AdamW"
PUBLISHED = "MeZO as published, rate 3e-5"
NEW_BASES = "cores in the layers, new bases for each of 3 runs of 20 steps"

METHODS: dict[str, tuple[str, float | None, list[str]]] = {
    CORE_METHOD: ("forward passes", None, ["trainable=core"]),
    f"{CORE_METHOD}, 256 examples": ("forward passes", None, ["trainable=core", "per_direction_batch_size=32"]),
    f"{CORE_METHOD}, 20 of 30 layers": ("forward passes", None, ["trainable=core", "layers=20"]),
    **{
        f"cores in the layers, `bases: {bases}`": (how, None, [f"trainable.core.bases={bases}", "max_steps=40"])
        for bases, how in (
            ("gradient", "one gradient, then forward passes"), ("inputs", "forward passes"),
            ("weights", "forward passes"),
        )
    },
    "cores in the layers, `bases: gradient`, 100 steps": (
        "one gradient, then forward passes", None, ["trainable.core.bases=gradient", "max_steps=100"]
    ),
    NEW_BASES: ("three gradients, and forward passes", None, ["trainable.core.bases=gradient", "max_steps=20"]),
    "`trainable: full`": ("forward passes", None, ["max_steps=40"]),
    "`trainable: full`, rate 0.3": ("forward passes", None, ["max_steps=40", "learning_rate=0.3"]),
    "`trainable: full`, 200 steps": ("forward passes", None, ["max_steps=200"]),
    MEZO: (
        "forward passes", None,
        ["method=mezo", "learning_rate=3e-5", "directions=1", "per_direction_batch_size=16", "max_steps=500"],
    ),
    PUBLISHED: ("forward passes", 3e-5, ["max_steps=500"]),
    f"{PUBLISHED}, 165 steps": ("forward passes", 3e-5, ["max_steps=165"]),  # as many passes as `trainable: full`
    "FZOO, 8 directions on 8 examples, rate 0.01": (
        "forward passes", None,
        ["method=fzoo", "learning_rate=0.01", "directions=8", "per_direction_batch_size=8", "max_steps=70"],
    ),
    "`trainable: full`, one direction per example": (
        "forward passes", None, ["per_direction_batch_size=1", "max_steps=160"]
    ),
    **{
        f"{LORA_METHOD}, rate {rate}": ("backpropagation", float(rate), [LORA, "max_steps=60"])
        for rate in ("3e-4", "1e-3", "3e-3", "1e-2")
    },
    **{
        f"AdamW on all weights, rate {rate}": ("backpropagation", float(rate), ["max_steps=60"])
        for rate in ("2e-5", "1e-4", "3e-4")
    },
}  # fmt: skip
"""How each method learns, AdamW's rate, and keys of its configuration."""

TASKS = {"sst2": "SST-2", "trec": "TREC", "cb": "CB", "rte": "RTE"}


def table_rows(task: str) -> dict[str, str]:
    """The rows of the table in docs/learning.md, each with its method for a task."""
    long_examples = task in ("cb", "rte")  # too slow for 500 steps of MeZO
    # docs/learning.md shows how AdamW's rates were chosen.
    lora_rate, all_weights_rate = {"cb": ("3e-3", "2e-5"), "rte": ("1e-3", "2e-5")}.get(task, ("3e-3", "1e-4"))
    return {
        "**`trainable: core`**": CORE_METHOD,
        "cores in the layers, bases from a gradient": "cores in the layers, `bases: gradient`",
        "cores in the layers, bases from the weights": "cores in the layers, `bases: weights`",
        "`trainable: full`": "`trainable: full`",
        "`full`, one direction per example (GRZO)": "`trainable: full`, one direction per example",
        "`full`, `method: fzoo`": "FZOO, 8 directions on 8 examples, rate 0.01",
        "MeZO as published": f"{PUBLISHED}, 165 steps" if long_examples else PUBLISHED,
        LORA_METHOD: f"{LORA_METHOD}, rate {lora_rate}",
        "AdamW on all weights": f"AdamW on all weights, rate {all_weights_rate}",
    }


def evaluate(replica: zoray.Replica, task: Task, batches: Batches) -> Evaluation:
    """The held-out examples at the current weights."""
    return Evaluation.total(replica.evaluate(batches.of_evaluation(k)).summary() for k in range(task.eval_batches))


def forward_only(config: RunConfig, replica: zoray.Replica, task: Task, batches: Batches) -> Iterator[int]:
    """Train with the configuration's method; yields after each step how many forward passes of one example it took."""
    method, last, passes = config.method_rule, None, 0
    if isinstance(config.trainable, TrainableCore):
        core = config.trainable.core
        passes = count_basis_examples(task, core) * (BACKWARD if core.bases == "gradient" else 1) + 2 * SCALE_EXAMPLES
    for step in range(config.max_steps):
        probes = []
        for number, directions in enumerate(config.passes):
            curvature = method.measures_curvature and number == 0
            given = batches.of_pass(step, number)
            found = replica.run_pass(
                step, directions, given, config.epsilon, one_sided=method.one_sided, curvature=curvature
            )
            probes += PassResult.of(found).probes(step, directions.start)  # as exactly as replicas send them
            if config.trainable != CORE:
                losses = len(directions) + (number == 0) if method.one_sided else 2 * len(directions) + curvature
                passes += config.per_direction_batch_size * losses
            elif step == 0:
                passes += len(given[0]["labels"])
        last = zoray.commit(step, probes, learning_rate=config.rate_at(step), method=method, after=last)
        replica.apply(last)
        yield passes


def micro_batches(config: RunConfig, task: Task, step: int) -> list[Any]:
    """The 16 examples of a step in four batches, sorted by length: the same loss, with less padding and memory."""
    ids = task.longest_first(sample_ids(config.seed, task.train_size, step, EXAMPLES))
    return [task.batch(some) for some in ids.reshape(4, -1)]


def baseline_loss(replica: zoray.Replica) -> ModelLoss:
    """The loss for AdamW and MeZO. Like Zoray's own passes, it computes the logits of answer tokens only."""
    assert replica.proof is not None
    model: Any = replica.model
    return ModelLoss(model, replica.proof.shifted, model.get_output_embeddings() if replica.proof.chunked else None)


def adamw(config: RunConfig, replica: zoray.Replica, task: Task, rate: float) -> Iterator[int]:
    """Train by backpropagation on 16 examples per step; a backward pass counts as two forward passes."""
    torch.set_flush_denormal(True)  # gradients of examples that are learnt would take a hundred times as long
    optimizer = torch.optim.AdamW([p for p in replica.model.parameters() if p.requires_grad], rate)
    run = baseline_loss(replica)
    for step in range(config.max_steps):
        for batch in micro_batches(config, task, step):
            losses = replica.objective.by_example(run(batch), batch)
            (losses.sums.sum() / losses.counts.sum() / 4).backward()
        optimizer.step()
        optimizer.zero_grad()
        for group in optimizer.param_groups:
            group["lr"] = rate * (1 - (step + 1) / config.max_steps)
        yield (step + 1) * EXAMPLES * BACKWARD


def published(config: RunConfig, replica: zoray.Replica, task: Task, rate: float) -> Iterator[int]:
    """Train with MeZO's own Gaussian directions, each on 16 examples. Each is drawn once per step, not four times."""
    run = baseline_loss(replica)
    for step in range(config.max_steps):
        batches = micro_batches(config, task, step)

        def loss(batches: list[Any] = batches) -> float:
            losses = [replica.objective.by_example(run(batch), batch) for batch in batches]
            return float(sum(each.sums.sum() for each in losses) / sum(each.counts.sum() for each in losses))

        direction = list(normals(replica.model, config.seed * config.max_steps + step))
        descend(lambda direction=direction: direction, loss, config.epsilon, rate)
        yield (step + 1) * EXAMPLES * 2


def benchmark_method(model: Path, data: Path, method: str, seed: int) -> dict[str, Any]:
    """A line of real.jsonl. Its `curve` has rows of forward passes, CPU minutes, held-out accuracy and loss."""
    if method == NEW_BASES:
        curve = train_three_runs(model, data, seed)
    else:
        curve, _ = train_once(model, data, method, seed, POINTS)
    run = {"model": model.name, "task": data.name, "method": method, "seed": seed, "curve": curve}
    return {**run, "processor": processor()}


def train_three_runs(model: Path, data: Path, seed: int) -> list[Any]:
    """The curve of three runs. Each trains the exported model of the run before, with another seed."""
    curve, network = train_once(model, data, NEW_BASES, seed, 1)
    for later_seed in (seed + 10, seed + 20):
        with TemporaryDirectory() as exported:
            merge_cores(network).save_pretrained(exported)
            AutoTokenizer.from_pretrained(model).save_pretrained(exported)
            later, network = train_once(Path(exported), data, NEW_BASES, later_seed, 1)
        passes, minutes, accuracy, loss = later[-1]
        curve.append((curve[-1][0] + passes, round(curve[-1][1] + minutes, 2), accuracy, loss))
    return curve


def configure(model: Path, data: Path, keys: list[str]) -> RunConfig:
    """The configuration of real.yaml for a model and a task's folder, with some keys set."""
    given = [f"model={model.resolve()}", f"task.template={data.name}", *keys]
    given += [f"task.train={(data / 'train.jsonl').resolve()}", f"task.eval={(data / 'validation.jsonl').resolve()}"]
    return load(Path(__file__).with_name("real.yaml"), given)


def train_once(model: Path, data: Path, method: str, seed: int, points: int) -> tuple[list[Any], Any]:
    """One run: its curve, with `points` evaluations after the first, and the trained model."""
    _, rate, keys = METHODS[method]
    config = configure(model, data, [f"seed={seed}", *keys])
    torch.set_num_threads(config.threads_per_replica)
    task, network = load_task(config, load_tokenizer(config)), load_model(config)
    began = time.process_time()
    network = with_core(config, network, make_core_file(config, network, task))
    used = time.process_time() - began
    replica, batches = zoray.Replica(network, config.seed, objective=task.objective), Batches(config, task, network)
    replica.prove(batches.first())
    before = evaluate(replica, task, batches)
    curve, began = [(0, 0.0, before.accuracy, before.loss)], time.process_time()
    if rate is None:
        steps = forward_only(config, replica, task, batches)
    else:
        steps = (published if method.startswith(PUBLISHED) else adamw)(config, replica, task, rate)
    for step, passes in enumerate(steps, 1):
        if step % -(-config.max_steps // points) == 0 or step == config.max_steps:
            used += time.process_time() - began
            found = evaluate(replica, task, batches)
            curve.append((passes, round(used / 60, 2), found.accuracy, round(found.loss, 4)))
            began = time.process_time()
    return curve, network


def table(found: dict[str, dict[str, list[Any]]]) -> list[Row]:
    """A row for each task and method, over its seeds, and the comparisons that have a target."""
    rows = []
    for task, methods in found.items():
        for method, curves in methods.items():
            before, (passes, _, accuracy, loss) = curves[0][0][2], (mean(each) for each in ends(curves))
            all_of_them = ", ".join(f"{curve[-1][2]:.1%}" for curve in curves)
            text = f"{before:.1%} to **{accuracy:.1%}** ({all_of_them}), loss {loss:.3f}; "
            text += f"{passes:,.0f} forward passes of one example"
            if minutes := [curve[-1][1] for curve in curves if has_minutes(curve)]:
                text += f", {mean(minutes):.1f} min of one core"
            rows.append(Row(f"{task}: {method}, {METHODS[method][0]}", f"{text} (means)", "", None))
        for method, less, unit, most in ((MEZO, 0.0, 1, 0.1), (table_rows(task)[LORA_METHOD], 0.03, BACKWARD, 20)):
            if CORE_METHOD not in methods or method not in methods:
                continue
            passes, _, accuracy, _ = (mean(each) for each in ends(methods[method]))
            if accuracy < methods[method][0][0][2] + 0.05:
                continue  # it has learnt nothing that one could compare with
            enough = {
                name: mean(core[0]) / (passes / unit)
                for name, curves in methods.items()
                if name.startswith(CORE_METHOD) and mean((core := ends(curves))[2]) >= accuracy - less
            }
            what = "forward passes to its accuracy" if method == MEZO else "examples to its accuracy less 3 points"
            figure, ratio = f"{CORE_METHOD} / {method}: {what}", enough.get(CORE_METHOD, math.inf)
            value = f"{ratio:.2g}" if CORE_METHOD in enough else "not reached"
            rows.append(Row(f"{task}: default {figure}", value, f"≤ {most}", ratio <= most))
            cheapest = min(enough, key=enough.__getitem__, default=CORE_METHOD)
            if cheapest != CORE_METHOD:
                figure = figure.replace(CORE_METHOD, cheapest)
                rows.append(Row(f"{task}: {figure}", f"{enough[cheapest]:.2g}", "reported", None))
    return rows


def write_comparison(found: dict[str, dict[str, list[Any]]], path: Path) -> None:
    """Replace the table of a page: the last accuracy of each seed, and the median of their minutes."""
    tasks = [task for task in (*TASKS, *sorted(found.keys() - TASKS.keys())) if task in found]
    lines = [["method", *(TASKS.get(task, task) for task in tasks)], ["---"] * (1 + len(tasks))]
    for label in table_rows(""):
        lines.append([label])
        for task in tasks:
            method = table_rows(task)[label]
            curves = found[task].get(method, [])
            percents = ", ".join(f"{100 * curve[-1][2] + 1e-6:.0f}" for curve in curves)  # a half rounds up
            minutes = median_minutes(found[task], method)
            took = f" ({minutes[-1]:.0f} min)" if minutes else ""
            lines[-1].append(f"{percents} %{took}" if curves else "")
    text = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    path.write_text(re.sub(r"(?s)(?<=<!-- real -->\n).*(?=<!-- /real -->)", lambda _: f"\n{text}\n", path.read_text()))


def ends(curves: list[Any]) -> list[tuple[float, ...]]:
    """The columns of the last rows of curves."""
    return list(zip(*(curve[-1] for curve in curves), strict=True))


def median_minutes(methods: dict[str, list[Any]], method: str) -> list[float]:
    """A method's CPU minutes at each evaluation. Runs at any learning rate count, since they do the same work."""
    rate = re.compile(r", rate [^,]+")
    curves = [curve for name in methods if rate.sub("", name) == rate.sub("", method) for curve in methods[name]]
    return [median(row[1] for row in rows) for rows in zip(*filter(has_minutes, curves), strict=True)]


def has_minutes(curve: list[Any]) -> bool:
    """Whether the run was timed on the processor with the most runs. Other runs have NaN minutes."""
    return not math.isnan(curve[-1][1])


def draw(found: dict[str, dict[str, list[Any]]], path: Path) -> None:
    """Plot the table's runs: accuracy over CPU minutes, and below it over forward passes; a column for each task."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    size = (3 * len(found), 5.6)
    figure, panels = plt.subplots(2, len(found), figsize=size, sharey="col", squeeze=False, layout="constrained")
    for (above, below), (task, methods) in zip(panels.T, found.items(), strict=True):
        for number, (label, method) in enumerate(table_rows(task).items()):
            style = {"label": re.sub("[`*]", "", label), "color": f"C{number}", "linewidth": 1}
            for curve in methods.get(method, []):
                percents = [100 * accuracy for _, _, accuracy, _ in curve]
                below.plot([row[0] for row in curve], percents, **style)
                if minutes := median_minutes(methods, method):
                    above.plot(minutes, percents, **style)
        above.set_title(task, fontsize=10)
        above.set_xlabel("minutes of one core")
        below.set_xlabel("forward passes of one example")
        below.set_xscale("symlog", linthresh=100, linscale=0.3)  # it begins at 0
        for axis in (above, below):
            axis.spines[["top", "right"]].set_visible(False)
    figure.supylabel("held-out accuracy, %", fontsize=10)
    shown = {label: line for axis in panels[1] for line, label in zip(*axis.get_legend_handles_labels(), strict=True)}
    figure.legend(shown.values(), shown.keys(), loc="outside lower center", ncols=3, fontsize=8, frameon=False)
    figure.savefig(path, format="svg", metadata={"Date": None})


def main() -> None:
    """Make the runs that are missing, and write the section `real` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("data", type=Path)
    parser.add_argument("--tasks", nargs="*", default=list(TASKS))
    parser.add_argument("--methods", nargs="*", help="whole names, or parts: `core` starts its variants too")
    parser.add_argument("--seeds", nargs="*", type=int, default=[0, 1, 2])
    asked = parser.parse_args()
    LINES.touch()
    for seed, task, method in product(asked.seeds, asked.tasks, METHODS):
        parts = table_rows(task).values() if asked.methods is None else asked.methods
        wanted = any(part == method if part in METHODS else part in method for part in parts)
        if wanted and all((row["task"], row["method"], row["seed"]) != (task, method, seed) for row in lines()):
            row = benchmark_method(asked.model, asked.data / task, method, seed)
            print(row, flush=True)
            with LINES.open("a") as file:
                file.write(json.dumps(row) + "\n")
    found = curves_by_task()
    write_section("real", "Real models", "python -m benchmarks.real", table(found), processors())
    write_comparison(found, DOCS / "learning.md")
    draw(found, DOCS / "learning.svg")


def curves_by_task() -> dict[str, dict[str, list[Any]]]:
    """The curves of all seeds, by task and method. Minutes are NaN except on the processor with the most runs."""
    found: dict[str, dict[str, list[Any]]] = {}
    usual = mode(row["processor"] for row in lines())
    for row in sorted(lines(), key=lambda row: (row["task"], list(METHODS).index(row["method"]), row["seed"])):
        curve = row["curve"]
        if row["processor"] != usual:
            curve = [(passes, math.nan, accuracy, loss) for passes, _, accuracy, loss in curve]
        found.setdefault(row["task"], {}).setdefault(row["method"], []).append(curve)
    return found


def processors() -> str:
    """A note on which runs the minutes come from."""
    usual, count = Counter(row["processor"] for row in lines()).most_common(1)[0]
    return f"Minutes come only from the runs on {usual}: {count} of {len(lines())}."


def lines() -> list[dict[str, Any]]:
    """The runs so far."""
    return [json.loads(line) for line in LINES.read_text().splitlines()]


if __name__ == "__main__":
    main()
