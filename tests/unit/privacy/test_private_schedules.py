"""A private run whose batch follows a schedule: each step is sampled and paid for at its own rate."""

import math
import warnings
from dataclasses import replace

import numpy as np
import pytest

from tests.support.local_run import LocalRun
from tests.support.private_runs import configure, curator_of, notes, write_rows
from zoray.errors import ConfigError
from zoray.privacy.key import make_key
from zoray.privacy.randomness import Secret
from zoray.schema.plan import Extent
from zoray.step.gradients.curator import terms_of

SCHEDULE = {"batch_size": {0: 8, 2: 32}, "max_steps": 13}
SIZES = [8, 8, 32, 32, 24]


@pytest.fixture
def folder(tmp_path):
    make_key(str(tmp_path / "key"))
    write_rows(tmp_path / "rows.jsonl", notes(range(300)))
    return tmp_path


@pytest.fixture
def _no_accountant(monkeypatch):
    """Take a usual noise: searching for it takes seconds."""
    monkeypatch.setattr("zoray.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))
    monkeypatch.setattr("zoray.privacy.budget.spent", lambda terms, sums: terms.epsilon * sums / terms.steps)


@pytest.mark.parametrize("grow", ["replicas", "noise"])
def test_a_batch_that_is_not_known_beforehand_is_refused(grow, folder):
    with pytest.raises(ConfigError, match="known beforehand"):
        configure(folder, grow=grow)


def test_the_terms_have_every_step_and_the_last_is_cut(folder):
    terms = terms_of(configure(folder, **SCHEDULE))
    assert [terms.size_at(step) for step in range(terms.steps)] == SIZES


@pytest.mark.release
def test_each_step_has_the_rate_and_the_noise_that_the_header_gives_an_accountant(folder, monkeypatch):
    from opacus.accountants import PRVAccountant

    rates = []
    poisson = Secret.poisson
    monkeypatch.setattr(Secret, "poisson", lambda self, rows, rate: rates.append(rate) or poisson(self, rows, rate))
    run = LocalRun(configure(folder, trainable={"lora": {"r": 16}}, **SCHEDULE))
    squares = []
    apply = run.replica.apply

    def measure_and_apply(commit):
        squares.append(float(run.replica.optimizer.gradient(commit).square().sum()) / run.replica.layout.numel)
        apply(commit)

    monkeypatch.setattr(run.replica, "apply", measure_and_apply)
    updates = list(run.updates())
    curator = run.worker.recipe.estimator.curator
    record = curator.record
    assert rates == [size / record["count"] for size in SIZES]
    assert rates == [part["sampling_rate"] for part in record["schedule"] for _ in range(part["sums"])]
    assert (record["sampling_rate"], record["sums"]) == (max(rates), 5)
    assert squares == pytest.approx([(record["noise_multiplier"] / size) ** 2 for size in SIZES], rel=0.15)
    for update in updates:
        pace = update.commit.pace
        assert math.isnan(update.signal_share) and (pace is None or pace.signal_share == pace.samples == 0)

    accountant = PRVAccountant()
    accountant.step(noise_multiplier=record["count_deviation"], sample_rate=1)
    for rate in rates:
        accountant.step(noise_multiplier=record["noise_multiplier"], sample_rate=rate)
    with warnings.catch_warnings(action="ignore"):
        assert 2.9 < curator.budget.epsilon == accountant.get_epsilon(1e-5) <= 3


@pytest.mark.slow
@pytest.mark.usefixtures("_no_accountant")
def test_a_replica_refuses_a_size_that_its_configuration_does_not_give(folder):
    run = LocalRun(configure(folder, {"parts": 2}, **SCHEDULE))
    for part in (0, 2):
        with pytest.raises(ConfigError, match="planned for 8"):
            run.worker.run_pass(0, part, Extent(32, 0))
    steps = run.steps()
    next(steps)
    next(steps)
    with pytest.raises(ConfigError, match="planned for 32"):
        run.worker.run_pass(2, 0)
    assert len(list((folder / "key/charges").iterdir())) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("_no_accountant")
def test_directions_follow_a_schedule_on_samples_of_one_size(folder):
    keys = {
        "optimizer": None,
        "method": "mezo",
        "batch_size": None,
        "learning_rate": 0.01,
        "per_direction_batch_size": 4,
    }
    config = configure(folder, {"parts": 2}, directions={0: 2, 1: 6}, max_steps=3, **keys)
    commits = list(LocalRun(config).steps())
    assert [np.count_nonzero(commit.coefficients) > 2 for commit in commits] == [False, True, True]
    assert (terms_of(config).steps, terms_of(config).later_sizes) == (3, ())


@pytest.mark.usefixtures("_no_accountant")
def test_a_key_is_bound_to_its_schedule(folder):
    assert curator_of(configure(folder, **SCHEDULE)).budget
    assert curator_of(configure(folder, **SCHEDULE | {"max_steps": 7})).budget.terms.steps == 5
    for keys in ({"batch_size": {0: 8, 3: 32}}, {"batch_size": {0: 8, 2: 33}}, {"max_steps": 14}, {"batch_size": 8}):
        with pytest.raises(ConfigError, match=r"\b2\D+8\D+2\D+32\D+1\D+24\b"):  # the steps and size of each phase
            _ = curator_of(configure(folder, **SCHEDULE | keys)).budget


@pytest.mark.usefixtures("_no_accountant")
def test_a_sum_is_never_paid_by_the_share_of_a_smaller_sample(folder):
    one, other = (curator_of(configure(folder, **SCHEDULE)).budget for _ in range(2))
    for name in "ab":  # a site that has missed the first steps
        one.charge(name, size=32)
        other.charge(name, size=32)
    with pytest.raises(ConfigError, match="only for smaller samples"):
        other.charge("c", size=32)
    for name in "def":  # a rollback
        one.charge(name, size=8)
    with pytest.raises(ConfigError, match="is spent"):
        other.charge("g", size=8)
    assert other.epsilon == 3
