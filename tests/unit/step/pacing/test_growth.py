"""A schedule of batches keeps its promises with every estimator and loss, on the tiny model."""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import pairwise, product
from pathlib import Path
from typing import Any

import pytest

from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from zoray.data.base import Task
from zoray.data.examples import ids_after
from zoray.errors import ConfigError
from zoray.ledger.commits import Commit, Pace
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.step.loading.memory_plan import ledger_bytes
from zoray.step.step import Worker

pytestmark = pytest.mark.slow

NOUNS = ("list", "dict", "file", "name", "number", "object", "string", "class", "module", "function")
ROWS = 100

TEXT = {"kind": "causal_lm", "prompt": "{prompt}", "text_column": "chosen", "max_length": 32}
DATA = {"train": "rows.jsonl", "eval": "rows.jsonl", "score_trained_rows": True}
PAIRS = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "max_length": 32}
REWARD = {"kind": "reward", "prompt": "{prompt}", "reward": "zoray.rewards:overlap", "max_new_tokens": 4, "samples": 4}
LABELS = {"kind": "classification", "prompt": "{prompt}", "label_words": {"0": "not", "1": "a"}, "examples": 0}
SITES = {"north": {"train": "rows.jsonl"}, "south": {"train": "fewer.jsonl"}}

SIZES = {0: 4, 2: 8, 3: 2, 4: 7, 5: 4}
"""Up, down, to no multiple of a pass, and back."""

SPSA = {"method": "curvature", "directions": SIZES, "directions_per_pass": 2, "per_direction_batch_size": 2}
ADAMW = {"optimizer": "adamw", "batch_size": SIZES, "per_pass_batch_size": 2}
MUON = ADAMW | {"optimizer": "muon", "bytes_per_step": 4000}
ROBUST = {"batch_size": {0: 8, 2: 16, 3: 6, 4: 11, 5: 8}}
PROBE = {"task": LABELS | DATA, "trainable": "head", "directions_per_pass": 16, "per_direction_batch_size": 60}

KINDS: dict[str, dict[str, Any]] = {
    "curvature": SPSA,
    "mezo": SPSA | {"method": "mezo", "learning_rate": 1e-4},
    "fzoo": SPSA | {"method": "fzoo", "learning_rate": 1e-3},
    "evolution": SPSA | {"method": "evolution"},
    "adamw": ADAMW | {"weight_decay": 0.1},
    "muon": MUON,
    "hybrid": MUON | {"backprop_blocks": 1, "lower_blocks": "spsa"},
    "dpo": ADAMW | {"task": PAIRS | DATA, "loss": "dpo"},
    "policy gradient": ADAMW | {"task": REWARD | DATA},
    "spsa with a reward": SPSA
    | {"method": "evolution", "task": REWARD | DATA | {"samples": 1}, "trainable": {"lora": {"r": 1}}},
    "median": ADAMW | ROBUST | {"aggregation": "median"},
    "trimmed mean": MUON | ROBUST | {"aggregation": "trimmed_mean"},
    "sites": ADAMW | {"task": TEXT, "sites": SITES},
    "sites with spsa": SPSA | {"task": TEXT, "sites": SITES},
}
LEARN_AT_ONCE = ("adamw", "muon", "hybrid", "dpo", "median", "trimmed mean")
"""The kinds whose loss falls by more than chance in a few steps."""


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    rows = [
        {
            "prompt": f"Return the {one} of the {other}",
            "chosen": " if it is valid.",
            "rejected": " or None.",
            "answer": "of the a to be in is and , .",
            "label": int(one in NOUNS[:5]),
        }
        for one, other in product(NOUNS, NOUNS)
    ]
    lines = [json.dumps(row) + "\n" for row in rows]
    Path("rows.jsonl").write_text("".join(lines))
    Path("fewer.jsonl").write_text("".join(lines[:90]))


def configure(keys: dict[str, Any]) -> RunConfig:
    base = {"model": str(MODEL), "task": TEXT | DATA, "max_steps": 8, "max_eval_samples": 16}
    Path("run.yaml").write_text(dump_yaml(base | keys))
    return load("run.yaml")


@dataclass
class Trained:
    """What a run has done.

    Attributes:
        rates: Learning rate that the optimizer got in each step.
        passes: For the size of each data set and each step, the examples of each batch of each pass.
    """

    commits: list[Commit] = field(default_factory=list)
    rates: list[float] = field(default_factory=list)
    passes: dict[int, dict[int, list[list[list[int]]]]] = field(
        default_factory=lambda: defaultdict(lambda: defaultdict(list))
    )

    def examples(self, rows: int, step: int) -> list[int]:
        return [example for batches in self.passes[rows][step] for batch in batches for example in batch]


def train(run: LocalRun) -> Trained:
    trained = Trained()
    optimizer = type(run.worker.recipe.optimizer)
    make_batch = type(run.task).batch
    make_commit = optimizer.commit
    run_pass = Worker.run_pass
    batches: list[list[int]] = []

    def batch(task, ids, step=0):
        batches.append([int(example) for example in ids])
        return make_batch(task, ids, step)

    def watched_pass(worker, step, *arguments):
        batches.clear()
        result = run_pass(worker, step, *arguments)
        trained.passes[worker.data.task.train_size][step].append(list(batches))
        return result

    def commit(self, step, combined):
        trained.rates.append(step.learning_rate)
        return make_commit(self, step, combined)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(run.task), "batch", batch)
        patch.setattr(Worker, "run_pass", watched_pass)
        patch.setattr(optimizer, "commit", commit)
        trained.commits = list(run.steps())
    return trained


def size_at(config: RunConfig, step: int) -> int:
    (sizes,) = config.scheduled_keys.values()
    return sizes[max(first for first in sizes if first <= step)]


@pytest.mark.every(18)
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_follows_its_schedule(kind: str) -> None:
    config = configure(KINDS[kind])
    run = LocalRun(config)
    before = run.evaluate().loss if kind in LEARN_AT_ONCE else None
    trained = train(run)
    commits = trained.commits
    sizes = [size_at(config, step) for step in range(len(commits))]
    assert len(commits) >= 6 and all(math.isfinite(commit.loss) for commit in commits)
    assert before is None or run.evaluate().loss < before

    # The steps before the first change are those of the fixed run. The later ones replay, and each moves the weights.
    fixed = LocalRun(config.with_fixed_batch())
    steps = fixed.steps()
    assert [next(steps).encode() for _ in range(2)] == [commit.encode() for commit in commits[:2]]
    digests = {fixed.replica.digest()}
    for commit in commits[2:]:
        fixed.replica.apply(Commit.decode(commit.encode(), commit.previous))
        digests.add(fixed.replica.digest())
    assert fixed.replica.digest() == run.replica.digest() and len(digests) == len(commits) - 1

    # Each data set is read in the order of the fixed run, in passes of one size.
    assert sorted(trained.passes) == ([90, ROWS] if config.sites else [ROWS])
    per_unit = config.plan.examples // config.plan.size
    for rows, passes in trained.passes.items():
        read = 0
        for step, size in enumerate(sizes):
            examples = trained.examples(rows, step)
            in_passes = [sum(map(len, batches)) for batches in passes[step]]
            if kind == "fzoo":  # each direction gets the same batch
                examples = set(examples)
                assert in_passes == [2 * min(2, size - first) for first in range(0, size, 2)] and len(examples) == 2
            else:
                assert in_passes == [per_unit * min(2, size - first) for first in range(0, size, 2)]
            assert sorted(examples) == sorted(ids_after(config.seed, rows, read, len(examples)))
            read += len(examples)
        assert commits[-1].pace.examples == read

    # The rate and the end go by the progress.
    paces = [commit.pace for commit in commits[2:]]
    assert [pace.size for pace in paces] == sizes[2:]
    assert paces[0].start == 2 and all(one.progress == other.start for one, other in pairwise(paces))
    assert paces[-1].start < config.max_steps <= paces[-1].progress
    for pace, rate in zip(paces, trained.rates[2:], strict=True):
        growth = pace.size / config.plan.size
        assert min(1, growth) <= pace.gain <= max(1, growth)
        factor = run.worker.recipe.optimizer.rate_factor(pace.gain)
        assert rate == pytest.approx(config.peak_rate * (1 - pace.start / config.max_steps) * factor)
        assert min(1, growth) <= factor <= max(1, growth)
    shortest, longest = (sum(span.steps for span in config.spans(longest)) for longest in (False, True))
    assert shortest <= len(commits) <= longest


@pytest.mark.parametrize(
    "keys",
    [
        ADAMW | {"batch_size": {0: 10, 2: 7, 5: 48}, "per_pass_batch_size": 8},
        ADAMW | {"batch_size": {0: 20, 2: 39}, "per_pass_batch_size": 8, "aggregation": "trimmed_mean"},
        {"method": "curvature", "directions": {0: 2, 2: 1, 5: 7}, "per_direction_batch_size": 5},
    ],
    ids=["adamw", "a robust mean with one pass left", "spsa"],
)
def test_epochs_stay_epochs(keys: dict[str, Any]) -> None:
    config = configure(keys | {"max_steps": None, "num_train_epochs": 2})
    trained = train(LocalRun(config))
    steps = range(len(trained.commits))
    assert Counter(example for step in steps for example in trained.examples(ROWS, step)) == Counter([*range(ROWS)] * 2)
    assert len(steps) == sum(span.steps for span in config.spans()) < config.max_steps
    assert trained.commits[-1].pace.progress == config.max_steps and math.isfinite(trained.commits[-1].loss)
    assert ledger_bytes(config) == pytest.approx(sum(len(commit.encode()) for commit in trained.commits), rel=0.3)


def test_a_linear_probe_tries_more_directions_on_the_same_examples() -> None:
    config = configure(PROBE | {"directions": {0: 32, 2: 128, 4: 72, 6: 32}})
    run = LocalRun(config)
    before = run.evaluate().loss
    trained = train(run)
    commits = trained.commits
    assert [len(commit.coefficients) for commit in commits] == [32, 32, 128, 128, 72, 72, 32, 32]
    assert trained.rates == pytest.approx([config.rate_at(step) for step in range(8)])
    assert [span.steps for span in config.spans()] == [2, 2, 2, 2]
    first = [run.batches.of_pass(0, number)[0] for number in range(2)]
    larger = [run.batches.of_pass(4, number, Extent(72, 0)) for number in range(5)]
    assert [len(batches) for batches in larger] == [16, 16, 16, 16, 8]
    assert all(batch is first[number % 2] for number, batches in enumerate(larger) for batch in batches)
    assert commits[-1].loss < commits[2].loss < commits[0].loss and run.evaluate().loss < before
    steps = LocalRun(config.with_fixed_batch()).steps()
    assert [next(steps).encode() for _ in range(2)] == [commit.encode() for commit in commits[:2]]


def test_adamws_moments_keep_the_scale_of_the_first_batch() -> None:
    """A quarter of the gradient's squared norm, at a gain of 4, must leave what the whole would at a gain of 1."""
    run = LocalRun(configure(ADAMW | {"batch_size": 4, "max_grad_norm": 0.0}))
    commit = next(run.steps())
    grown = LocalRun(run.config, run.task).replica
    grown.apply(commit.with_pace(Pace(16, 16, 0.0, 4.0, 4.0, 0.0, 1)))
    assert run.replica.moments["first"].any()
    assert grown.moments["first"].allclose(2 * run.replica.moments["first"])
    assert grown.moments["second"].allclose(4 * run.replica.moments["second"])


def test_a_task_with_its_own_order_of_examples_refuses_another_batch() -> None:
    class Ordered(Task):
        def of_step(self, seed, step, count):
            return range(step * count, (step + 1) * count)

    Ordered.__abstractmethods__ = frozenset()
    with pytest.raises(ConfigError, match="of_step"):
        Ordered.__new__(Ordered).following(0, 4, 8)
