"""What a run file of SPSA gets that chooses little: the learning rate, and the gain of more directions."""

from __future__ import annotations

import json
import math

import pytest

from tests.support.configs import by_spsa
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL, ROOT
from tests.support.run_builder import write_config
from zoray.config import load
from zoray.run_file.load import RunFile, dump
from zoray.schema import RunConfig
from zoray.schema.fixed import changed
from zoray.schema.rate_warnings import rate_warnings
from zoray.schema.run import CRITICAL_DIRECTIONS
from zoray.spsa.methods.base import Slopes
from zoray.step.pacing.pace import Pacing
from zoray.step.recipe import make_recipe

NOTHING = dict.fromkeys(["method", "learning_rate", "directions", "per_direction_batch_size", "directions_per_pass"])
WORDS = {"prompt": "{text}", "label_words": {"bad": " dull", "good": " warm"}, "max_length": 32}


def configured(**keys):
    return RunConfig.model_validate(
        {"model": "m", "task": {"template": "trec", "train": "t"}, "max_steps": 30, **by_spsa(keys)}
    )


def warnings(**keys):
    config = configured(**keys)
    return " ".join(rate_warnings(config))


@pytest.mark.parametrize("keys", [{}, {"estimator": "spsa"}, {"trainable": "full"}, {"epsilon": 1}])
def test_find_rate_alone_trains_all_weights_with_grouped(keys, tmp_path):
    config = configured(find_rate=True, **keys)
    assert (config.trainable, config.method, config.find_rate) == ("full", "grouped", True)
    assert not warnings(find_rate=True, **keys)
    (tmp_path / "config.yaml").write_text(dump(config))
    assert not changed(config, load(tmp_path / "config.yaml", stored=True))


@pytest.mark.parametrize("keys", [{}, {"epsilon": 0.01}, {"trainable": "lora"}])
def test_the_defaults_of_curvature(keys):
    config = configured(method="curvature", **keys)
    assert (config.peak_rate, config.directions, config.find_rate) == (0.1, 16, False)


def test_steps_are_shorter_in_a_steeper_model_and_do_not_grow_as_it_learns():
    method = configured(find_rate=True).method_rule

    def lengths(sizes):
        state = ()
        for size in sizes:
            coefficients, state = method.coefficients(Slopes((size, -size), 2, 1.0, mean_curvature=4 * size**2), state)
            yield coefficients[0]

    assert list(lengths([50.0, 50.0])) == [1, 1]
    assert list(lengths([0.0, 5000.0])) == pytest.approx([0, 0.01])
    assert list(lengths([50.0] * 10 + [1.0] * 20))[-1] == 1
    assert list(lengths([1e-6])) == [2]


@pytest.mark.release
def test_find_rate_learns(tmp_path):
    keys = NOTHING | {"find_rate": True, "max_steps": 12}
    run = LocalRun(load(write_config(tmp_path, base=str(ROOT / "tests" / "model"), **keys)))
    before = run.evaluate().loss
    factors = [update.rate_factor for update in run.updates()]
    assert run.evaluate().loss < before - 0.1
    assert factors[0] != factors[9] == factors[11]


def test_a_rate_of_another_method_is_warned_of():
    assert "method: mezo" in warnings(learning_rate=1e-6) and "0.1" in warnings(learning_rate=1e-6)
    assert "method: mezo" in warnings(learning_rate=1e-6, trainable="calibrated")
    assert "too high" in warnings(learning_rate=0.1, method="mezo")
    assert "find_rate" in warnings(directions_per_pass=2)
    assert "find_rate" in warnings(method="evolution", find_rate=True)
    assert not warnings(learning_rate=1e-6, method="mezo") + warnings(learning_rate=1e-5, method="fzoo")
    assert not any(warnings(trainable=name, max_steps=20_000) for name in ("calibrated", "head", "subspace"))
    assert not warnings(find_rate=True, max_steps=20_000)


def test_calibrated_takes_more_directions_for_more_classes():
    assert configured(trainable="calibrated").directions == 96
    assert configured(trainable="calibrated", task={"template": "sst2", "train": "t"}).directions == 32


@pytest.mark.parametrize(
    "keys", [{"directions": 96}, {"max_batch_size": 4096}, {"max_batch_size": 192}, {"per_direction_batch_size": 4}]
)
def test_other_sizes_leave_the_directions_and_the_rate_of_calibrated_alone(keys):
    config = configured(trainable="calibrated", **keys)
    assert (config.directions, config.peak_rate) == (96, 0.024)


def test_the_rate_of_calibrated_follows_the_directions_up_to_those_for_its_words():
    rates = [configured(trainable="calibrated", directions=count).peak_rate for count in (32, 64, 96, 256)]
    assert rates == [0.014, 0.02, 0.024, 0.024]


def test_a_limit_below_the_default_step_of_calibrated_is_no_error():
    config = configured(trainable="calibrated", grow="replicas", max_batch_size=128)
    assert (config.directions, config.peak_rate) == (32, 0.014)


def test_the_default_rate_of_calibrated_falls_with_the_root_of_the_epochs(tmp_path):
    path = write_config(tmp_path, kind="classification", task=WORDS, trainable="calibrated", **NOTHING)
    assert load(path, ["max_steps=3"]).peak_rate == 2 * load(path, ["max_steps=12"]).peak_rate
    assert load(path, ["max_steps=12", "learning_rate=0.03"]).peak_rate == 0.03


def with_words(folder, words, rows, *keys):
    """Return the run of `calibrated` on a table with that many label words and rows."""
    table = folder / "rows.jsonl"
    table.write_text("".join(json.dumps({"text": f"row {n}", "label": n % words}) + "\n" for n in range(rows)))
    task = {"train": str(table), "prompt": "{text}", "label_words": dict(enumerate("abcdef"[:words]))}
    return RunFile(None, [f"model={MODEL}", f"task={json.dumps(task)}", "trainable=calibrated", *keys]).complete()


def test_label_words_get_a_least_length_unless_the_run_gives_one(tmp_path):
    assert with_words(tmp_path, 2, 32).max_steps == with_words(tmp_path, 6, 96).max_steps == 100
    assert with_words(tmp_path, 2, 1000).max_steps == 125
    assert with_words(tmp_path, 6, 96, "num_train_epochs=1").max_steps == 4


@pytest.mark.parametrize(("words", "rows", "rate"), [(6, 96, 0.048), (6, 600, 0.012), (2, 32, 0.0016)])
def test_only_few_examples_of_many_classes_raise_the_rate(tmp_path, words, rows, rate):
    assert with_words(tmp_path, words, rows).peak_rate == rate


def paces(config):
    pacing = Pacing.of(config)
    share = make_recipe(config).codec.signal_share([])
    result = [None]
    while (stride := pacing.stride(len(result) - 1, result[-1])).start < config.max_steps:
        result.append(stride.recorded(stride.end(share, stride.extent.size // config.directions_per_pass)))
    return result[1:]


def test_more_directions_gain_no_more_than_was_measured():
    keys = {"directions": {0: 32, 1: 1024}, "max_steps": 100}
    config = configured(**keys)
    gain = (1 + CRITICAL_DIRECTIONS / 32) / (1 + CRITICAL_DIRECTIONS / 1024)
    assert paces(config)[-1].gain == pytest.approx(gain)
    assert len(paces(config)) == sum(span.steps for span in config.spans()) == 1 + math.ceil(99 / gain)


def test_growth_by_noise_ends_at_the_critical_size():
    largest = max(pace.size for pace in paces(configured(find_rate=True, grow="noise", max_steps=2000)))
    assert CRITICAL_DIRECTIONS / 2 < largest <= CRITICAL_DIRECTIONS
