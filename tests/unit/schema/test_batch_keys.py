"""The keys of a batch that changes: schedules, `grow` and `max_batch_size`, from a run file to the ledger's header."""

from __future__ import annotations

import copy
import json
import pickle
from pathlib import Path
from typing import Any

import pytest

from docs.configuration import markdown
from launch.preparing.plan import plan
from launch.training.repeat import lengthened
from launch.training.train import check_length
from launch.training.tune import _load
from tests.support.paths import MODEL
from zoray.config import load
from zoray.errors import ConfigError, RunError
from zoray.ledger.commits import Pace
from zoray.run_file.load import RunFile, dump, with_memory
from zoray.schema import RunConfig
from zoray.schema.fixed import as_settled, changed, fixed_keys
from zoray.schema.plan import ExamplePlan

HEAD = f"model: {MODEL}\ntask: {{kind: causal_lm, train: texts.jsonl, prompt: the, max_length: 64}}\nmax_steps: 400\n"
SPSA = "find_rate: true\n"
ADAMW = "optimizer: adamw\n"
SCHEDULE = ADAMW + "batch_size: {0: 16, 200: 64}\n"
LATER = ((200, 64),)


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("texts.jsonl").write_text('{"text": "a good film"}\n' * 64)


def loaded(text: str, *overrides: str) -> RunConfig:
    Path("run.yaml").write_text(HEAD + text)
    return RunFile("run.yaml", overrides).complete()


def again(config: RunConfig, *overrides: str, stored: bool) -> RunConfig:
    """Return what a run's config.yaml gives when the run is resumed, or when it is the file of a new run."""
    Path("config.yaml").write_text(dump(config))
    return load("config.yaml", overrides, stored=stored)


def in_python(**keys: Any) -> RunConfig:
    return RunConfig(model="m", task={"kind": "causal_lm", "train": "t"}, max_steps=400, **keys)


@pytest.mark.parametrize(
    ("text", "overrides", "first", "later"),
    [
        ("batch_size: {0: 16, 200: 64}", [], 16, LATER),
        ("batch_size:\n  1_000: 8\n  '200': 64\n  0: 16", [], 16, (*LATER, (1000, 8))),
        ("batch_size: 16\nbatch_size.200: 64", [], 16, LATER),
        ("batch_size: {0: 8, 5: 32}", ["batch_size={0: 16, 200: 64}"], 16, LATER),
        ("batch_size: {0: 8, 5: 32}", ["batch_size=16"], 16, ()),
        ("batch_size: 16", ["batch_size.200=64"], 16, LATER),
        ("batch_size: {0: 8, 5: 32}", ["batch_size.0=16", "batch_size.5=null", "batch_size.200=64"], 16, LATER),
        ("batch_size: {0: 16, 100: 16, 200: 64, 300: 64}", [], 16, LATER),
    ],
)
def test_a_schedule_is_read_from_the_file_and_the_command_line(text, overrides, first, later) -> None:
    config = loaded(ADAMW + text, *overrides)
    assert (config.batch_size, config.later_sizes) == (first, later)


def test_a_schedule_is_taken_in_python_and_from_json() -> None:
    for sizes in ({0: 4, 9: 8}, {"9": 8, "0": 4}):
        config = in_python(method="curvature", directions=sizes)
        assert (config.directions, config.later_sizes) == (4, ((9, 8),))
    for sizes in ({0: 4, 9: 8, "9": 8}, {0: 4, True: 8}, {0: 4, 9.0: 8}, {0: 4, -9: 8}):
        with pytest.raises(ValueError, match="step"):
            in_python(method="curvature", directions=sizes)
    with pytest.raises(ValueError, match="later_sizes"):
        in_python(later_sizes=((9, 8),))


def test_every_copy_keeps_the_schedule() -> None:
    config = loaded(SCHEDULE + "gpus_per_replica: 1")
    copies = [
        copy.deepcopy(config),
        pickle.loads(pickle.dumps(config)),
        config.model_copy(update={"replicas": 2}),
        RunConfig.model_validate(config),
        RunConfig.model_validate(config.model_dump()),
        RunConfig.model_validate(json.loads(config.model_dump_json())),
        again(config, stored=True),
        again(config, stored=False),
        with_memory(config, "{kind: resident}"),
    ]
    assert all(other == config and other.later_sizes == LATER for other in copies)
    assert as_settled(config.with_dtype("float16"), config).later_sizes == LATER
    assert config != config.with_fixed_batch() == loaded(ADAMW + "gpus_per_replica: 1\ndelay: 0")


@pytest.mark.slow
def test_users_see_the_schedule_under_its_own_key_alone() -> None:
    config = loaded(SCHEDULE)
    header = fixed_keys(config)
    assert header == json.loads(json.dumps(header)) and header["batch_size"] == {"0": 16, "200": 64}
    assert "batch_size:\n  0: 16\n  200: 64\n" in dump(config)
    with pytest.raises(ConfigError, match="There is no key later_sizes") as caught:
        loaded("later_sizes: [[1, 2]]\nlater_size: 3")
    assert "mean later_sizes" not in str(caught.value)
    assert "later_sizes" not in f"{header} {dump(config)} {markdown()}"


def test_a_schedule_of_one_size_is_that_size() -> None:
    plain = loaded(ADAMW + "batch_size: 16")
    same = loaded(ADAMW + "batch_size: {0: 16}\ngrow: false\nmax_batch_size: null")
    assert (same, dump(same), fixed_keys(same)) == (plain, dump(plain), fixed_keys(plain))


@pytest.mark.parametrize(
    ("text", "line", "said"),
    [
        (ADAMW + "batch_size: {200: 64}", 5, "no size for step 0"),
        (ADAMW + "batch_size: {}", 5, "no size for step 0"),
        (ADAMW + "batch_size:\n  0: 16\n  -5: 64", 7, "step '-5'"),
        (ADAMW + "batch_size: {0: 16, 0.5: 64}", 5, "step '0.5'"),
        (ADAMW + "batch_size: {0: 16, true: 64}", 5, "step 'true'"),
        (ADAMW + "batch_size: {0:16,200:64}", 5, "space after each colon"),
        (ADAMW + "batch_size: '200:32'", 5, "space after each colon"),
        (ADAMW + "batch_size: [16, 64]", 5, "{0: 16, 200: 64}"),
        (ADAMW + "batch_size:\n  0: 16\n  5: 8\n  05: 64", 8, "step 5 twice"),
        (ADAMW + "batch_size:\n  0: 16\n  5: 0", 7, "is 0 from step 5"),
        (ADAMW + "batch_size:\n  0: 16\n  5: true", 7, "is True from step 5"),
        (ADAMW + "batch_size:\n  0: 16\n  5: 1.5", 7, "whole number"),
        (ADAMW + "batch_size:\n  0: 16\n  5:", 7, "whole number"),
        (ADAMW + "batch_size:\n  0: 16\n  5: [8]", 7, "whole number"),
        (ADAMW + "batch_size: {0: 16, 5: 99999999}", 5, "16,777,216"),
        (SPSA + "directions: {0: 16, 5: 200000}", 5, "132,103"),
        (ADAMW + "directions: {0: 16, 5: 64}", 5, "key of estimator spsa"),
        (SPSA + "batch_size: {0: 16, 5: 64}", 5, "key of estimator backprop"),
        ("method: fzoo\nlearning_rate: 0.01\ndirections:\n  0: 4\n  5: 1", 8, "at least 2 directions"),
        (ADAMW + "aggregation: median\nbatch_size:\n  0: 16\n  5: 8", 8, "step 5 has 2"),
        (ADAMW + "per_pass_batch_size: {0: 4, 5: 8}", 5, "only batch_size and directions"),
        ("learning_rate: {0: 0.1, 5: 0.2}", 4, "only batch_size and directions"),
        (SPSA + "directions_per_pass: 2\ndirections_per_pass.5: 4", 6, "only batch_size and directions"),
        ("grow: replica", 4, "Did you mean replicas"),
        ("grow: 64", 4, "max_batch_size"),
        ("grow: [noise, replicas]", 4, "replicas or noise"),
        (ADAMW + "batch_size: 4\ngrow: noise", 6, "lower per_pass_batch_size"),
        (ADAMW + "max_batch_size: 15", 5, "first step has 16 examples"),
        (SPSA + "grow: replicas\nmax_batch_size: 63", 6, "first step has 64 examples"),
    ],
)
def test_a_wrong_form_is_refused_with_its_line(text: str, line: int, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        loaded(text)
    assert f"run.yaml, line {line}" in str(caught.value) and said in str(caught.value)


def test_a_wrong_schedule_is_refused_before_the_data_are_read() -> None:
    Path("run.yaml").write_text("model: m\ntask: {train: nowhere}\nseed: x\n" + SPSA)
    with pytest.raises(ConfigError, match=r"(?s)2 errors.*the command line, directions\.5=0"):
        RunFile("run.yaml", ["directions.0=4", "directions.5=0"])


def test_a_linear_probe_leaves_no_examples_out_and_does_not_grow() -> None:
    probe = ["task={kind: classification, train: t, text_column: text}", "trainable=head"]
    assert not loaded("directions: {0: 64, 5: 96, 9: 64}", *probe).can_grow
    with pytest.raises(ConfigError, match="same examples"):
        loaded("directions: {0: 64, 5: 32}", *probe)


@pytest.mark.parametrize("text", ["batch_size: {0: 16, 5: 64}", "grow: replicas", "max_batch_size: 64"])
def test_a_plan_of_one_size_takes_no_other(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ExamplePlan, "size_key", None)
    assert not loaded(ADAMW).can_grow
    with pytest.raises(ConfigError, match="line 5"):
        loaded(ADAMW + text)


@pytest.mark.parametrize(("text", "grow"), [("true", "replicas"), ("false", None), ("null", None), ("noise", "noise")])
def test_growth_may_change_when_a_run_is_resumed(text: str, grow: str | None) -> None:
    begun = loaded(SCHEDULE + "grow: replicas")
    resumed = again(begun, f"grow={text}", "max_batch_size=32", stored=True)
    assert (resumed.grow, again(resumed, stored=True).max_batch_size) == (grow, 32)
    assert changed(begun, resumed) == [] and fixed_keys(resumed) == fixed_keys(loaded(SCHEDULE))


def test_a_schedule_may_not_change_when_a_run_is_resumed() -> None:
    begun = loaded(SCHEDULE)
    old = {0: 16, 200: 64}
    assert changed(begun, again(begun, "batch_size=16", stored=True)) == [("batch_size", old, 16)]
    assert changed(begun, again(begun, "batch_size.300=8", stored=True)) == [("batch_size", old, old | {300: 8})]


@pytest.mark.parametrize(
    ("text", "overrides", "most"),
    [
        (ADAMW + "batch_size: {0: 16, 10: 64, 399: 8}", [], None),
        (ADAMW + "batch_size: {0: 16, 400: 64}", [], 400),
        (ADAMW + "batch_size: {0: 16, 200: 8, 599: 16}", [], None),
        (ADAMW + "batch_size: {0: 16, 200: 8, 600: 16}", [], 600),
        (ADAMW + "batch_size: {0: 8, 2: 24, 4: 8}", ["max_steps=null", "num_train_epochs=1"], 4),
        (SPSA + "directions: {0: 4, 200: 16, 253: 4}", [], 253),
    ],
)
def test_an_entry_behind_the_end_gets_a_warning(text, overrides, most, caplog) -> None:
    loaded(text, *overrides)
    warnings = [message for message in caplog.messages if "never changes" in message]
    assert [f"at most {most} steps" in message for message in warnings] == ([True] if most else [])


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "counts"),
    [
        ([], False),
        (["max_steps=4"], False),
        (["num_train_epochs=2"], False),
        (["max_steps=null"], True),
        (["max_steps=null", "num_train_epochs=2.5"], True),
    ],
)
def test_a_length_in_epochs_is_counted_in_examples_for_good(overrides: list[str], counts: bool) -> None:
    begun = loaded(ADAMW + "grow: replicas\nlr_scheduler_type: constant", *overrides)
    longer = [
        again(begun, "max_steps=999", stored=True),
        lengthened(begun, loaded(ADAMW, "max_steps=999"), has_rate=True),
        lengthened(begun, loaded(ADAMW, "max_steps=null", "num_train_epochs=500"), has_rate=True),
        again(begun, "num_train_epochs=500", stored=True),
    ]
    for config in (begun, *longer):
        repeated = again(config, "batch_size={0: 16, 2: 32}", "grow=null", stored=False)
        assert (config.counts_examples, repeated.counts_examples) == (counts, counts)
    assert not again(begun, "max_steps=999", stored=False).counts_examples
    assert bool(changed(begun, again(begun, "expected_examples=null", stored=True))) == counts


def test_the_default_length_counts_the_examples_of_an_epoch() -> None:
    Path("texts.jsonl").write_text('{"text": "a good film"}\n' * 1001)
    config = loaded(ADAMW + "batch_size: 1", "max_steps=null")
    assert (config.max_steps, config.counts_examples) == (1001, True)


def test_a_robust_mean_takes_the_rest_of_the_epochs() -> None:
    config = loaded(
        ADAMW + "aggregation: median\nbatch_size: {0: 16, 1: 44, 2: 4}", "max_steps=4", "expected_examples=64"
    )
    assert [span.steps for span in config.spans()] == [1, 1, 1]


@pytest.mark.parametrize(
    ("steps", "start", "progress", "advice"),
    [(150, 399.5, 400.0, None), (900, 399.5, 400.0, None), (150, 398.0, 401.7, None), (150, 400.0, 403.2, 804)],
)
def test_a_resumed_run_is_measured_by_its_progress(steps, start, progress, advice) -> None:
    last = Pace(64, 0, start, progress, progress - start, 0.0, 1)
    if advice is None:
        check_length(in_python(), steps, last)
        return
    with pytest.raises(RunError, match=f"max_steps={advice}"):
        check_length(in_python(), steps, last)


def test_trials_have_the_first_batch() -> None:
    plain = loaded(ADAMW + "delay: 0")  # as the run that is tuned
    loaded(SCHEDULE + "grow: replicas\nmax_batch_size: 128")
    assert _load("run.yaml", ["task.eval=texts.jsonl"])[0] == again(plain, "task.eval=texts.jsonl", stored=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "steps", "said"),
    [
        (ADAMW, [400, 400], "4 passes, whatever the machines. With grow=replicas"),
        (SCHEDULE, [250, 400], "64 after step 200 (16 passes)"),
        (SPSA + "directions: {0: 4, 200: 16}", [253, 253], "has 253 steps"),
        (ADAMW + "grow: replicas\nmax_batch_size: 66", [None, 400], "replicas at work; max_batch_size allows 16"),
    ],
)
def test_the_plan_says_what_becomes_of_the_batch(text, steps, said, capsys) -> None:
    loaded(text)
    plan("run.yaml", [], None, "64GiB", None, as_json=True)
    assert list(json.loads(capsys.readouterr().out)["steps"].values()) == steps
    plan("run.yaml", [], None, "64GiB", None, as_json=False)
    assert said in capsys.readouterr().out
