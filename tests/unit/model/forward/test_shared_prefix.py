"""Rows with a shared prefix compute it once, where that pays, and give the results of separate rows."""

import json

import pytest
import torch
from typer.testing import CliRunner

from launch.cli import app
from tests.support.families import FAMILIES, make_family
from tests.support.local_run import LocalRun
from tests.support.paths import ROOT
from tests.support.tiny_models import SENTENCES
from zoray.model.forward.packing import saved_share
from zoray.model.forward.shared_prefixes import saved_tokens
from zoray.privacy.key import make_key
from zoray.run_file.load import load
from zoray.step.recipe import make_recipe
from zoray.step.records import Work
from zoray.step.step import Worker

PREFIX = " ".join(SENTENCES[:3])
TEXT = {"kind": "causal_lm", "prompt": PREFIX + " {text}:", "text_column": "answer"}
WORDS = {"kind": "classification", "prompt": PREFIX + " {text}:", "label_words": {0: "a", 1: "the"}, "examples": 0}
ADAMW = {"optimizer": "adamw", "batch_size": 4, "per_pass_batch_size": 4}
CALIBRATED = {"trainable": {"calibrated": {"examples": 4}}, "directions": 4, "directions_per_pass": 4}
UNSHARED = {**TEXT, "prompt": "{number} {text}:"}


def write(folder, task=TEXT, **keys):
    rows = [
        {"text": text[:20], "answer": text[-9:], "label": n % 2, "number": n} for n, text in enumerate(SENTENCES * 2)
    ]
    for name, part in (("train", rows[:8]), ("eval", [row | {"text": "so " + row["text"]} for row in rows[:4]])):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in part))
    task = {"train": "train.jsonl", "eval": "eval.jsonl", "max_length": 256, **task}
    usual = {"model": str(ROOT / "tests" / "model"), "task": task, "max_steps": 2, "learning_rate": 1e-3}
    (folder / "run.yaml").write_text(json.dumps(usual | keys))
    return folder / "run.yaml"


def as_stored(run):
    """Return the worker of a run that an earlier release has begun."""
    header = {key: value for key, value in run.header.items() if key != "prefix_tree"}
    return Worker(make_recipe(run.config).for_ledger(header), run.replica, run.batches)


def in_both_ways(run, work):
    """Return the results of some work in a new and in a stored run, and the ratio of the tokens that they read."""
    workers = (run.worker, as_stored(run))
    counts = []
    with run.model.get_input_embeddings().register_forward_pre_hook(lambda _, args: counts.append(args[0].numel())):
        tree, separate = map(work, workers)
    few, many = counts
    return tree, separate, few / many


def measured(worker):
    recipe = worker.recipe
    work = Work(1, 0, recipe.plan.passes[0], worker.data.of_pass(1, 0))
    return recipe.estimator.measure(worker.replica, work, recipe.source)


def test_only_the_tokens_decide_whether_a_tree_pays():
    def rows(shared, own):
        return [[0] * shared + [token] * own for token in range(1, 9)]

    assert saved_tokens(rows(400, 50)) == saved_tokens(rows(400, 50)[::-1]) == 7 * 400
    assert saved_tokens(rows(30, 420)) == saved_tokens(rows(400, 50)[:1]) == 0
    assert saved_tokens(rows(100, 300)) and not saved_tokens(rows(2000, 6000))  # masks make long rows cost more


@pytest.mark.slow
def test_label_words_keep_their_gradient(tmp_path):
    tree, separate, tokens = in_both_ways(LocalRun(load(write(tmp_path, WORDS, **ADAMW))), measured)
    assert tokens < 0.5 and (tree.values - separate.values).norm() < 1e-4 * separate.values.norm()


@pytest.mark.slow
def test_a_gradient_is_that_of_autograd_on_the_plain_model(tmp_path):
    run = LocalRun(load(write(tmp_path, **ADAMW)))
    next(run.steps())  # so that both matrices of an adapter have a gradient
    tree, separate, tokens = in_both_ways(run, measured)
    assert tokens < 0.5
    torch.testing.assert_close(tree.values, separate.values, rtol=1e-3, atol=1e-4)
    (batch,) = run.batches.of_pass(1, 0)
    inputs = {name: batch[name] for name in ("input_ids", "attention_mask", "labels")}
    (run.model(**inputs).loss * tree.targets).backward()
    gradient = torch.cat([run.replica.memory.parameters[spec.name].grad.flatten() for spec in run.replica.layout.specs])
    torch.testing.assert_close(
        tree.values.abs().sort().values[-len(gradient) :], gradient.abs().sort().values, rtol=1e-3, atol=1e-4
    )


@pytest.mark.slow
def test_rows_that_share_little_keep_their_bits(tmp_path):
    run = LocalRun(load(write(tmp_path, UNSHARED, **ADAMW)))
    assert run.header["prefix_tree"] and torch.equal(measured(run.worker).values, measured(as_stored(run)).values)


@pytest.mark.slow
def test_each_direction_of_calibrated_computes_its_perturbed_prefix_once(tmp_path):
    run = LocalRun(load(write(tmp_path, WORDS, **CALIBRATED)))
    tree, separate, tokens = in_both_ways(run, measured)
    slopes = [torch.tensor([probe.slope for probe in probes]) for probes in (tree, separate)]
    assert tokens < 0.7 and (slopes[0] - slopes[1]).norm() < 0.02 * slopes[1].norm()


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [ADAMW, {"task": WORDS, "method": "mezo", "trainable": "lora"}, {"estimator": "backprop", "optimizer": "muon"}],
)
def test_an_evaluation_computes_the_prefix_once(keys, tmp_path):
    run = LocalRun(load(write(tmp_path, **keys)))
    batch = run.batches.of_evaluation(0)
    tree, separate, tokens = in_both_ways(run, lambda worker: worker.evaluate(batch))
    assert tokens < 0.7 and tree.loss == pytest.approx(separate.loss, rel=1e-5) and tree.correct == separate.correct


@pytest.mark.slow
def test_a_private_run_keeps_its_rows_apart(tmp_path):
    make_key(str(tmp_path / "key"))
    privacy = {"epsilon": 8, "key": "key", "public_eval": True}
    assert "prefix_tree" not in LocalRun(load(write(tmp_path, optimizer="adamw", batch_size=2, privacy=privacy))).header


def test_rows_that_are_padded_on_the_left_run_separately(tmp_path):
    run = LocalRun(load(write(tmp_path, **ADAMW)))
    (batch,) = run.batches.of_pass(0, 0)
    losses = run.replica.loss_function(batch)
    assert saved_share(losses, batch) > 0.5
    assert not saved_share(losses, {**batch, "attention_mask": batch["attention_mask"].flip(1)})


@pytest.mark.slow
@pytest.mark.every(4)
@pytest.mark.parametrize("family", FAMILIES)
def test_each_family_follows_a_tree_or_keeps_its_rows_apart(family, tmp_path, caplog):
    task = {**TEXT, "prompt": "the film is a film: {text[:4]}", "max_length": 32}
    task["score_trained_rows"] = True  # to the tiny tokenizer of Qwen3.5, all prompts are the same
    keys = {"model": make_family(family, tmp_path), "trainable": {"lora": {"target_modules": "all-linear"}}}
    run = LocalRun(load(write(tmp_path, task, **ADAMW | keys)))
    tree, separate = (measured(worker).values for worker in (run.worker, as_stored(run)))
    assert (tree - separate).norm() <= 1e-3 * separate.norm()
    if not any("experts" in name for name, _ in run.model.named_parameters()):
        assert ("prefix_tree" in run.header) == run.header["packed"]
    elif run.header["packed"]:  # the CPU's kernels decide whether an expert's rounding depends on other rows
        assert ("prefix_tree" in run.header) != ("shared prefix" in caplog.text)


@pytest.mark.slow
def test_the_preview_says_what_share_is_saved(tmp_path):
    def said(task, **keys):
        return CliRunner().invoke(app, ["preview", str(write(tmp_path, task, **keys))]).output

    run = LocalRun(load(write(tmp_path, **ADAMW)))
    (batch,) = run.batches.of_pass(0, 0)
    share = saved_share(run.replica.loss_function(batch), batch)
    (line,) = (line for line in said(TEXT, **ADAMW).splitlines() if "shared prefix" in line)
    assert int(line.partition("%")[0].split()[-1]) == pytest.approx(100 * share, abs=3)
    assert "shared prefix" not in said(UNSHARED, **ADAMW)
    assert "shared prefix" not in said(TEXT, method="mezo", trainable="lora")
