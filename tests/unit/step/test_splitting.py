"""A batch that does not fit into memory is split, and gives the whole batch's result but for rounding."""

import gc
from contextlib import contextmanager
from statistics import fmean, pstdev

import pytest
import torch

from actors.protocol.messages import Failed, Item
from actors.protocol.wire import decode_reply, encode_reply
from tests.support.local_run import LocalRun
from tests.support.policy_gradient import distance, start_with_rewards
from tests.support.preferences import configure_pairs
from tests.support.run_builder import write_config
from zoray.run_file.load import load
from zoray.step.loading.memory_plan import shortage_error
from zoray.step.records import Gradient, Kind

UNEVEN_ROWS = {"prompt": "the", "max_length": 24}
TWO_ROWS_EACH = {"prompt": "{text}", "label_words": {"bad": "the a", "good": "the the"}, "max_length": 24}
BACKPROP = {"estimator": "backprop", "batch_size": 7, "per_pass_batch_size": 7, "task": UNEVEN_ROWS}
SPSA = {"per_direction_batch_size": 7, "directions_per_pass": 2, "epsilon": 0.01, "task": UNEVEN_ROWS}


@pytest.fixture(autouse=True)
def frozen_imports():
    """Spare garbage collections the libraries, as a replica's process does."""
    gc.freeze()
    yield
    gc.unfreeze()


def slow(keys):
    return pytest.param(keys, marks=pytest.mark.slow)


@contextmanager
def memory_for(run, tokens):
    """Let the first block fail on more tokens: in the backward pass if there is one, so after others have added."""

    def fail(*_):
        raise torch.OutOfMemoryError("no more")

    def check(module, inputs, output):
        if output.shape[:-1].numel() > tokens:
            output.register_hook(fail) if output.requires_grad else fail()

    with run.model.get_decoder().layers[0].mlp.register_forward_hook(check):
        yield


def measure(run):
    return run.worker.run_pass(0, 0)


def evaluate(run):
    return run.worker.evaluate(run.batches.of_evaluation(0))


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {**BACKPROP, "optimizer": "adamw"},
        SPSA,
        slow(BACKPROP),
        slow({**BACKPROP, "memory": {"kind": "streamed"}}),
        slow({**BACKPROP, "backprop_blocks": 1, "lower_blocks": "spsa", "epsilon": 0.01}),
        slow({**BACKPROP, "kind": "classification", "task": TWO_ROWS_EACH}),
        slow({**SPSA, "method": "fzoo"}),
        slow({**SPSA, "memory": {"kind": "streamed"}}),
        slow({**SPSA, "kind": "classification", "task": TWO_ROWS_EACH}),
    ],
)
def test_the_parts_add_up_to_the_whole(tmp_path, caplog, keys):
    run = LocalRun(load(write_config(tmp_path, "llama", **keys)))
    whole = measure(run)
    evaluation = evaluate(run)
    (batch, *_) = run.batches.of_pass(0, 0)
    with memory_for(run, 2 * batch["input_ids"].shape[1]):
        split = measure(run)
        assert "split" in caplog.text
        split_evaluation = evaluate(run)
    assert split.loss == pytest.approx(whole.loss, rel=1e-5)
    assert (split.gradient_rms or split.scale) == pytest.approx(whole.gradient_rms or whole.scale, rel=0.01)
    assert split.slopes == pytest.approx(whole.slopes, abs=1)
    if whole.sketches:
        assert split.sketches.targets == whole.sketches.targets
        equal = [one == other for one, other in zip(split.sketches.slopes, whole.sketches.slopes, strict=True)]
        assert sum(equal) > 0.99 * len(equal)
    assert len(split_evaluation.part_losses) > 1
    assert (split_evaluation.count, split_evaluation.correct) == (evaluation.count, evaluation.correct)
    assert split_evaluation.loss == pytest.approx(evaluation.loss, rel=1e-5)
    assert repr(measure(run)) == repr(whole)


@pytest.mark.parametrize("keys", [BACKPROP, slow(SPSA)])
def test_a_limit_splits_without_an_attempt_and_an_example_too_large_is_named(tmp_path, caplog, keys):
    path = write_config(tmp_path, "llama", **keys, memory={"max_tokens": 24})
    run = LocalRun(load(path))
    expected = measure(run)
    with memory_for(run, 24):
        assert repr(measure(run)) == repr(expected) and "split" not in caplog.text
    with memory_for(run, 1), pytest.raises(torch.OutOfMemoryError) as raised:
        measure(run)
    error = shortage_error(raised.value, run.config, "replica r0")
    (batch, *_) = run.batches.of_pass(0, 0)
    assert f"{batch.ids.flat[0] + 1}, of {batch['input_ids'].shape[1]} tokens" in error.what
    assert "max_length" in error.advice
    item = Item(Kind.PASS, 0)
    failed = decode_reply("r0", item, encode_reply(Failed.of("r0", item, error)))
    assert failed.lacks_resources and not failed.fatal


def test_the_mean_and_the_spread_of_parts_are_those_of_the_whole():
    def part(*rewards):
        return Gradient(torch.tensor(sum(rewards)), fmean(rewards), len(rewards), not pstdev(rewards), pstdev(rewards))

    both = part(1.0, 1.0).plus(part(0.0, 2.0, 7.0))
    assert both.values == 11 and both[1:] == pytest.approx(part(1.0, 1.0, 0.0, 2.0, 7.0)[1:])


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["policy_gradient", "dpo"])
def test_groups_and_pairs_stay_whole(tmp_path, loss):
    def run_with(**memory):
        keys = {"optimizer": "adamw", "batch_size": 3, "per_pass_batch_size": 3, "memory": memory}
        return LocalRun(configure_pairs(tmp_path, **keys)) if loss == "dpo" else start_with_rewards(tmp_path, **keys)

    limited = run_with(max_tokens=1)
    assert limited.batches.of_pass(0, 0)[0].max_tokens == 1
    split = measure(limited)
    whole = measure(run_with())
    assert (split.loss, split.spread or 0) == pytest.approx((whole.loss, whole.spread or 0), rel=1e-5)
    equal = [one == other for one, other in zip(split.sketches.slopes, whole.sketches.slopes, strict=True)]
    assert split.sketches.targets == whole.sketches.targets and sum(equal) > 0.99 * len(equal)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(("cause", "beta"), [("lack of memory", 0), ("max_tokens", 0.3), ("default limit", 0)])
def test_completions_are_sampled_and_scored_once_however_their_rows_are_split(tmp_path, monkeypatch, cause, beta):
    run = start_with_rewards(tmp_path, batch_size=2, beta=beta, slope_bits=8)
    next(run.steps())
    (batch,) = run.batches.of_pass(1, 0)
    one_row = batch["input_ids"].shape[1] + run.config.task.max_new_tokens
    recipe = run.worker.recipe
    objective = run.task.objective

    def gradient():
        objective.report()
        result = recipe.estimator.gradient(run.replica, 1, recipe.source, batch)
        report = objective.report()
        return result, (report.answers, report.tokens)

    def check(module, inputs, output):
        if output.requires_grad and cause == "lack of memory" and output.shape[1] > one_row:
            raise torch.OutOfMemoryError("no more")
        if output.requires_grad:
            backward_passes.append(output.shape[1])

    whole, once = gradient()
    backward_passes = []
    if cause == "max_tokens":
        batch.max_tokens = one_row
    elif cause == "default limit":
        monkeypatch.setattr("zoray.step.rollouts.groups.backward_tokens", lambda longest: longest)
    with run.model.get_decoder().h[0].mlp.register_forward_hook(check):
        split, counts = gradient()
    assert counts == once and once[0] == 16
    assert len(backward_passes) > 8 and max(backward_passes) <= one_row
    assert split[1:] == whole[1:] and distance(split.values, whole.values) < 1e-5


@pytest.mark.slow
def test_a_completion_that_does_not_fit_is_named(tmp_path):
    run = start_with_rewards(tmp_path)
    assert run.header["packed"]

    def check(module, inputs, output):
        if output.requires_grad:
            raise torch.OutOfMemoryError("no more")

    with run.model.get_decoder().h[0].mlp.register_forward_hook(check), pytest.raises(torch.OutOfMemoryError) as raised:
        measure(run)
    assert "one completion" in shortage_error(raised.value, run.config, "replica r0").what
