"""What `scale`, `submit` and `render` say that replicas will gain. tests/simulation checks that it comes true."""

from dataclasses import replace

import pytest

from actors.metrics.figures import ShortestStep
from actors.metrics.status import Progress, Split
from launch.runtime.speedup import Fleet, gain_lines, gain_notes
from tests.support.journal import record
from zoray.schema import RunConfig

KEYS = {"model": "m", "task": {"kind": "causal_lm", "train": "t"}, "optimizer": "adamw", "max_steps": 3000, "delay": 0}
KEYS |= {"batch_size": 16, "per_pass_batch_size": 8}
MEASURED = Progress(600, 3000, batch_size=16, passes=2, noise_scale=64.0, useful_batch_size=96)


def scaled(replicas, progress=MEASURED, **keys):
    config = RunConfig.model_validate(KEYS | keys)
    return gain_lines(Fleet(config, 2), Fleet(config, replicas), progress, "--grow")


def test_it_says_why_replicas_add_nothing_and_what_growth_would_add_at_which_price():
    fixed, grown = scaled(8)
    assert "about 1.0 times" in fixed and "work for 2 replicas" in fixed
    # A step of 64 examples has a gain of 2.5, so it is not four times as fast.
    assert all(fact in grown for fact in ("--grow, about 2.5 times", "960 steps of 64", "2,400 of 16", "machines"))


def test_growth_is_not_offered_if_the_replicas_have_work():
    (line,) = scaled(8, per_pass_batch_size=2)
    assert line.endswith("about 4.0 times as fast as 2")


def test_a_short_run_is_told_that_growth_would_add_nothing():
    _, grown = scaled(8, Progress(10, 100), max_steps=100)
    assert "add nothing" in grown and "too few steps" in grown


def test_the_figure_of_growth_ends_at_its_limit():
    line, price = scaled(64, grow="replicas")
    assert "about 3.0 times" in line and "stops at 96 examples" in line and "noise scale" in line
    assert "worse" not in price
    line, price = scaled(64, grow="replicas", max_batch_size=256)
    assert "about 4.0 times" in line and "max_batch_size" in line and "worse eval loss" in price


def test_before_the_noise_is_measured_the_figure_of_growth_is_a_bound():
    fixed, grown = gain_notes(RunConfig.model_validate(KEYS), 8)
    assert "about 2.0 times as fast as 1" in fixed and "grow=replicas, up to 8.0 times" in grown


def test_before_a_step_is_measured_the_gain_of_overlapping_steps_is_a_bound():
    config = RunConfig.model_validate(KEYS | {"per_pass_batch_size": 2, "delay": 1})
    assert "about 8.0 times" in gain_notes(config, 8)[0] and "up to 16.0 times" in gain_notes(config, 16)[0]


def test_replicas_do_not_shorten_a_commit():
    progress = replace(MEASURED, split=Split(total=5.0, probe=4.0, commit=1.0))
    assert "about 2.5 times" in scaled(8, progress, per_pass_batch_size=2)[0]


def test_a_commit_that_a_delay_hides_from_few_replicas_limits_many():
    progress = replace(MEASURED, split=Split(total=4.0, probe=4.0), shortest_step=1.6)
    assert "about 4.0 times" in scaled(8, progress, per_pass_batch_size=2, delay=1)[0]
    assert "about 5.0 times" in scaled(16, progress, per_pass_batch_size=2, delay=1)[0]


def test_a_long_pass_lengthens_the_shortest_step_and_a_slow_machine_does_not():
    def shortest(*pass_seconds):
        return ShortestStep().add(record(pass_seconds=pass_seconds, decided=11.0, durable=12.0))

    assert shortest(("r0", 1.0), ("r0", 3.0)) == 1.5 + 0.5
    assert shortest(("r0", 1.0), ("r1", 3.0)) == 1.0 + 0.5


def test_the_rest_of_a_schedule_counts():
    keys = {"batch_size": {0: 16, 1001: 64}, "max_steps": 5000, "expected_examples": 80_000}
    assert "about 2.5 times" in scaled(8, Progress(0, 5000), **keys)[0]  # 1,000 + 4,000 rounds become 2,000


@pytest.mark.parametrize(
    ("keys", "times"),
    [
        ({"privacy": {"epsilon": 8.0, "parts": 4}, "per_pass_batch_size": None}, "4.0"),
        ({"privacy": {"epsilon": 8.0}}, "1.0"),
        ({"grow": "noise"}, "2.0"),
    ],
)
def test_other_kinds_of_runs_get_a_figure_and_no_offer(keys, times):
    (line,) = gain_notes(RunConfig.model_validate(KEYS | keys), 8)
    assert f"about {times} times" in line
