"""Differential privacy: one row moves a sum by at most the clip, the noise is right, and no budget is overspent."""

import json
import math
import shutil
import warnings
from dataclasses import asdict
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch

from actors.replica.redaction import redaction_for
from tests.support.local_run import LocalRun
from tests.support.private_runs import alone, shares_passes, vectors
from tests.support.run_builder import write_config
from tests.support.tiny_models import SENTENCES
from zoray.errors import ConfigError, DataError
from zoray.privacy.accounting import BudgetTerms, calibrated
from zoray.privacy.key import make_key
from zoray.privacy.randomness import Secret
from zoray.run_file.load import load
from zoray.step.gradients.curator import RADIUS, clipped_sum
from zoray.step.records import Step

SPSA = {"optimizer": None, "method": "mezo", "batch_size": None, "per_pass_batch_size": None, "learning_rate": 0.01}


def configure(folder, privacy=(), task=(), kind="classification", **keys):
    """Return a private run on 300 rows. Runs in one folder share their model and their key."""
    if not (folder / "key").exists():
        make_key(str(folder / "key"))
        Path(folder, "key", "key.json").write_text(json.dumps({"key": "07" * 32, "address": str(folder / "key")}))
    rows = [{"text": SENTENCES[i % len(SENTENCES)][: 9 + i % 40], "label": i % 2} for i in range(300)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    labels = {"labels": ["bad", "good"]} if kind == "classification" else {}
    task = {"train": "rows.jsonl", "eval": None, "max_length": 16, **labels, **dict(task)}
    keys = {"optimizer": "adamw", "batch_size": 8, "per_pass_batch_size": 4, "max_steps": 4, **keys}
    if keys["optimizer"]:
        keys.setdefault("trainable", "lora")
    base = str(folder / "base" / "llama") if (folder / "base").exists() else None
    privacy = {"epsilon": 2, "key": "key", **dict(privacy)}
    return load(write_config(folder, "llama", kind, base, task=task, privacy=privacy, **keys))


def curator(run):
    return run.worker.recipe.estimator.curator


@pytest.mark.parametrize("seed", range(20))
def test_one_row_moves_the_sum_by_at_most_the_clip(seed):
    rng = np.random.default_rng(seed)
    size = int(rng.choice([1, 3, 1000]))
    clip = float(10.0 ** rng.integers(-6, 7))
    rows = torch.tensor(rng.normal(size=(12, size)) * 10.0 ** rng.integers(-40, 40, (12, 1))).float()
    rows[0] = torch.finfo(torch.float32).max
    rows[1:4, 0] = torch.tensor([math.nan, math.inf, -math.inf])
    whole = clipped_sum([rows], size, clip)
    moves = [whole - clipped_sum([rows[row + 1 :], rows[:row]], size, clip) for row in range(len(rows))]
    squares = [int(move.square().sum()) for move in moves]
    assert max(squares) <= RADIUS**2 < 1.02 * squares[0] and squares[1:4] == [0, 0, 0]


@pytest.mark.parametrize("deviation", [1.3, 11.0])
def test_the_noise_is_a_discrete_gaussian(deviation):
    values, counts = np.unique(Secret(bytes(32)).gaussian(200_000, deviation), return_counts=True)
    expected = 200_000 * np.exp(-0.5 * (values / deviation) ** 2) / (deviation * math.sqrt(2 * math.pi))
    assert (np.abs(counts - expected) < 4.5 * np.sqrt(expected) + 1).all() and values.max() > 3.5 * deviation


def test_samples_are_poisson():
    sizes = [len(Secret(bytes(32)).derive(step).poisson(100, 0.02)) for step in range(4000)]
    assert (np.mean(sizes), np.var(sizes)) == pytest.approx((2, 1.96), rel=0.07)
    assert len(Secret(bytes(32)).poisson(100, 1.0)) == 100


@pytest.mark.slow
@pytest.mark.every(2)
@pytest.mark.parametrize(
    "keys",
    [
        {},
        pytest.param({"dtype": "bfloat16"}, marks=pytest.mark.slow),
        pytest.param({"kind": "causal_lm", "task": {"prompt": "a film"}}, marks=pytest.mark.slow),
        pytest.param({"trainable": "bias_and_norm"}, marks=pytest.mark.slow),
        pytest.param(SPSA, marks=pytest.mark.slow),
    ],
)
def test_a_row_moves_a_real_models_sum_by_at_most_the_clip(keys, tmp_path):
    run = LocalRun(configure(tmp_path, **keys))
    examples = [run.task.batch([row]) for row in range(0, 40, 4)]

    def total(chosen):
        matrices = vectors(run, chosen)
        return clipped_sum(matrices, matrices[0].shape[1], 1e-3)

    for row in (0, 4, 9):
        move = (total(examples) - total(examples[:row] + examples[row + 1 :])).double()
        assert 0.99 * RADIUS < move.norm() <= RADIUS
        assert (move - total([examples[row]])).norm() <= (1e-4 * RADIUS if shares_passes(run) else 0)
    assert shares_passes(run) == (not keys or "kind" in keys)
    if not keys:
        (shared,) = vectors(run, examples[:1])
        assert torch.allclose(shared, alone(run, examples[0]), atol=1e-5)


@pytest.mark.release
def test_epsilon_is_opacus_own_and_the_ledger_has_that_noise(tmp_path):
    from opacus.accountants import PRVAccountant

    run = LocalRun(configure(tmp_path, {"clip": 0.5}, trainable={"lora": {"r": 16}}, max_steps=20))
    state = run.replica.optimizer
    squares = []
    for step in range(20):
        result = run.worker.run_pass(step, 0)
        commit = run.committer.commit(Step(step, learning_rate=1e-3, state=(step,)), [result]).commit
        squares.append(float(state.gradient(commit).square().sum()) / run.replica.layout.numel)
        run.replica.apply(commit)
    terms = curator(run).budget.terms
    assert np.mean(squares) == pytest.approx((terms.multiplier * 0.5 / 8) ** 2, rel=0.03)

    accountant = PRVAccountant()
    accountant.step(noise_multiplier=20, sample_rate=1)  # the count of the rows
    for _ in range(20):
        accountant.step(noise_multiplier=terms.multiplier, sample_rate=8 / terms.rows)
    with warnings.catch_warnings(action="ignore"):
        assert result.epsilon == accountant.get_epsilon(1e-5) and 1.95 < result.epsilon <= 2


@pytest.mark.release
def test_spsa_commits_slopes_with_that_noise(tmp_path):
    keys = {**SPSA, "directions": 20_000, "per_direction_batch_size": 1}
    run = LocalRun(configure(tmp_path, **keys))
    run.worker.recipe.estimator.vectors = lambda *_: []
    result = run.worker.run_pass(0, 0)
    commit = run.committer.commit(Step(0, learning_rate=1.0), [result]).commit
    variance = np.square(commit.eta * np.array(commit.coefficients)).sum()
    assert variance == pytest.approx(curator(run).budget.terms.multiplier ** 2, rel=0.03)


@pytest.mark.release
def test_repeated_sums_are_free_and_all_others_are_charged(tmp_path, monkeypatch):
    first = list(islice(LocalRun(configure(tmp_path)).steps(), 3))
    with monkeypatch.context() as patch:  # as a copy or a repaired run, perhaps on other hardware
        patch.delattr("zoray.step.gradients.curator.with_noise")
        assert list(islice(LocalRun(configure(tmp_path)).steps(), 3)) == first

    rolled_back = LocalRun(configure(tmp_path))
    assert rolled_back.header["sketches"]
    next(iter(rolled_back.replica.memory.shards())).values[0] += 1e-6
    steps = rolled_back.steps()
    one, other = (np.frombuffer(commit.slopes.packed, np.uint8) for commit in (next(steps), first[0]))
    assert (one == other).mean() < 0.1
    with pytest.raises(ConfigError, match="is spent"):
        next(steps)
    with pytest.raises(ConfigError, match="is spent"):
        list(LocalRun(configure(tmp_path)).steps())
    for keys in ({"max_steps": 5}, {"privacy": {"epsilon": 3}}, {"batch_size": 9}):
        with pytest.raises(ConfigError, match="4 steps of 8 rows at epsilon 2"):
            next(LocalRun(configure(tmp_path, **keys)).steps())

    shutil.rmtree(tmp_path / "key" / "charges")
    resumed = LocalRun(configure(tmp_path))
    worker = resumed.worker
    resumed.replica.apply(first)
    with pytest.raises(ConfigError, match="records only 0"):
        worker.run_pass(3, 0)


@pytest.mark.slow
def test_the_handshake_has_no_exact_fact_of_the_data(tmp_path):
    run = LocalRun(configure(tmp_path))
    facts = redaction_for(run.config).data_facts(run.task)
    assert 0 < abs(facts.rows - 300) < 100 and facts.digest != run.task.digest and not facts.tokens_per_example


@pytest.mark.release
def test_a_planted_row_is_found_by_its_loss_only_without_privacy(tmp_path):
    config = configure(tmp_path, {"epsilon": 0.5}, {"prompt": "a film"}, "causal_lm", max_steps=2, batch_size=4)
    rows = [json.dumps({"text": text}) + "\n" for text in ["zq xj vk 7 9 qz", *SENTENCES[:3]]]
    terms = json.dumps(asdict(calibrated(BudgetTerms(0.5, 1e-5, 4, 2, rows=4))))  # every step samples every row
    tasks = []
    for first in (0, 1):
        (tmp_path / "rows.jsonl").write_text("".join(rows[first:]))
        tasks.append(LocalRun(config).task)

    def loss_after_training(task, number, is_private):
        key = tmp_path / f"{task.train_size}-{number}"
        key.mkdir(exist_ok=True)
        (key / "key.json").write_text(json.dumps({"key": f"{number:064x}", "address": str(key)}))
        (key / "terms.json").write_text(terms)
        privacy = config.privacy.model_copy(update={"key": str(key)}) if is_private else None
        run = LocalRun(config.model_copy(update={"privacy": privacy, "seed": number, "per_pass_batch_size": 1}), task)
        list(run.steps())
        return run.replica.evaluate(tasks[0].batch([0])).mean()

    def advantage(runs, is_private):
        """Return the true less the false positive rate of a test that takes the lower half of the losses."""
        losses = np.array([[loss_after_training(task, number, is_private) for number in range(runs)] for task in tasks])
        planted, absent = (losses < np.median(losses)).mean(1)
        return planted - absent

    assert advantage(8, is_private=False) == 1
    assert advantage(32, is_private=True) <= math.tanh(0.5 / 2) + 0.25  # the bound, and two standard errors


@pytest.mark.slow
def test_a_key_that_is_missing_or_copied_and_a_large_delta_are_refused(tmp_path):
    task = LocalRun(configure(tmp_path)).task
    shutil.copytree(tmp_path / "key", tmp_path / "copy")
    cases = [({"key": None}, "keygen"), ({"key": "gone"}, "gone"), ({"key": "copy"}, "copy"), ({"delta": 0.01}, "0.01")]
    for privacy, named in cases:
        with pytest.raises(ConfigError, match=named):
            redaction_for(configure(tmp_path, privacy)).data_facts(task)
    with pytest.raises(ConfigError, match="not empty"):
        make_key(str(tmp_path / "key"))
    assert (tmp_path / "key").stat().st_mode & 0o77 == 0


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"task": {"eval": "eval.jsonl"}}, "public_eval"),
        ({"task": {"eval": "rows.jsonl"}, "privacy": {"public_eval": True}}, "training data"),
        ({"task": {"labels": None}}, "task.labels"),
        ({"max_steps": None}, "max_steps"),
        ({"optimizer": "muon"}, "muon"),
        ({"aggregation": "median"}, "median"),
        ({**SPSA, "method": "curvature"}, "curvature"),
        ({"kind": "reward", "task": {"reward": "zoray.rewards:exact", "max_new_tokens": 2}}, "reward"),
        ({"kind": "causal_lm"}, "Packed"),
    ],
)
def test_what_cannot_be_private_is_refused(keys, named, tmp_path):
    with pytest.raises((ConfigError, DataError), match=named):
        LocalRun(configure(tmp_path, **keys))
