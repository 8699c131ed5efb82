"""A resume that refuses a key names a way that keeps the committed steps, and that way works."""

import re
import shlex

import pytest

from actors.storage.scaling import record_scaling, scaled
from launch.results.export import export
from launch.training import repeat, train
from launch.training.changes import resumed_config
from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from tests.support.without_ray import end_shards, without_ray
from zoray.errors import ConfigError, RunError
from zoray.run.folder import RunFolder

pytestmark = pytest.mark.slow

ROWS = {"prompt": "the", "max_length": 64}  # far more than any row has
ADAMW = {"optimizer": "adamw", "trainable": "lora", "batch_size": 8, "per_pass_batch_size": 4}
SPSA = {"trainable": "lora", "directions": 8, "directions_per_pass": 4}


def stopped(tmp_path, **keys):
    path = write_config(tmp_path, "llama", task=ROWS, max_steps=4, replicas=1, **keys)
    with without_ray(stop_after=1):
        train.train(str(path), [])
    return path, RunFolder.at(str(tmp_path / "runs"), "tiny")


def commits(folder):
    with folder.store.open_ledger(repair=False) as ledger:
        return [commit.hash for commit in ledger.commits()]


def advice_on(folder, *overrides):
    with pytest.raises(RunError, match="would become") as raised:
        train.resume(folder.address, list(overrides))
    return raised.value.advice


def limit_in(advice):
    return int(re.search(r"max_tokens=(\d+)", advice)[1])


def most_tokens(config):
    """Return the size of the largest forward in a pass."""
    run = LocalRun(config)
    worker = run.worker
    sizes = []
    run.model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: sizes.append(inputs[0].numel()))
    worker.run_pass(2, 0)
    return max(sizes)


def follow(advice, folder):
    before = commits(folder)
    run, *overrides = shlex.split(re.search(r"`zoray resume ([^`]+)`", advice)[1])
    with without_ray():
        train.resume(run, overrides)
    assert len(before) < len(commits(folder)) == 4 and commits(folder)[: len(before)] == before


@pytest.mark.parametrize(
    ("keys", "smaller"),
    [
        (ADAMW, "per_pass_batch_size=2 per_device_train_batch_size=1 batch_size=4 task.max_length=32 max_seq_length=4"),
        (SPSA, "directions_per_pass=2 per_device_train_batch_size=1 per_direction_batch_size=1 directions=4"),
    ],
    ids=["adamw", "spsa"],
)
def test_smaller_passes_are_refused_with_a_limit_that_splits_them(tmp_path, keys, smaller):
    _, folder = stopped(tmp_path, **keys)
    advice, *others = [advice_on(folder, override) for override in smaller.split()]
    assert all(re.search(r"`zoray resume \S+ memory.max_tokens=\d+`", other) for other in others)
    limited = folder.config([f"memory.max_tokens={limit_in(advice)}"])
    whole, split = (most_tokens(config) for config in (folder.config(), limited))
    assert split <= whole * 0.6
    follow(advice, folder)
    folder.write_config(limited)
    assert limit_in(advice_on(folder, smaller.split()[0])) < limit_in(advice)  # that was not enough


@pytest.mark.release
@pytest.mark.parametrize("kind", ["zero3", "pipeline"])
def test_a_run_on_shards_follows_the_advice(tmp_path, kind):
    try:
        _, folder = stopped(tmp_path, **ADAMW, memory={"kind": kind, "shards": 2}, threads_per_replica=1)
        follow(advice_on(folder, "per_pass_batch_size=1"), folder)
    finally:
        end_shards()


def test_a_limit_keeps_the_memory_that_the_run_was_scaled_to(tmp_path):
    path, folder = stopped(tmp_path, **ADAMW)
    record_scaling(folder, 2, 1, "{kind: streamed}")
    memory = scaled(folder, resumed_config(folder, ["memory.max_tokens=9"]), ["memory"]).memory
    assert (memory.kind, memory.max_tokens) == ("streamed", 9)
    with pytest.raises(RunError, match="another run") as raised:
        repeat.train_or_resume(str(path), ["per_pass_batch_size=1"])
    with without_ray():
        repeat.train_or_resume(str(path), shlex.split(re.search(r"add `([^`]+)`", raised.value.advice)[1]))
    assert len(commits(folder)) == 4


def test_any_other_key_is_refused_with_the_way_to_a_new_run_from_these_weights(tmp_path):
    path, folder = stopped(tmp_path, **ADAMW)
    for override in ("learning_rate=0.5", "lr=0.5", "per_pass_batch_size=8", "lora_r=4", "dtype=bfloat16", "seed=7"):
        advice = advice_on(folder, override)
        assert "--to DIR" in advice and "model=DIR" in advice and "max_tokens" not in advice
    for override in ("num_workers=2", "no_such_key=1", "replicas=many"):  # nothing that is fixed
        with pytest.raises(ConfigError, match=override.partition("=")[0]):
            train.resume(folder.address, [override])
    export(folder.address, str(tmp_path / "export"), None, False, "runs")
    with without_ray():
        train.train(str(path), [f"model={tmp_path / 'export'}", "run_name=next", "learning_rate=0.5"])
