"""From the slopes of a step to its commit: what every method must do, and what each paper says."""

from __future__ import annotations

import math
import random
import statistics

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from transformers import get_scheduler

from zoray.errors import NumericsError, ZorayError
from zoray.ledger.commits import Commit
from zoray.spsa.methods import METHODS
from zoray.spsa.methods.base import Slopes, learning_rate
from zoray.spsa.methods.probes import ProbeResult, commit, decide_commit

slopes = st.lists(st.floats(-1e6, 1e6, width=32), min_size=1, max_size=20)


def probes(slopes: list[float], step: int = 0, loss: float = 1.0) -> list[ProbeResult]:
    return [ProbeResult(step, k, slope, loss, 0.5 * slope, 2.0) for k, slope in enumerate(slopes)]


def update(made: Commit) -> list[float]:
    """By how much the weights go down along each direction."""
    return [made.eta * coefficient for coefficient in made.coefficients]


@given(slopes)
def test_mezo_is_the_mean_over_directions_to_one_byte(slopes: list[float]) -> None:
    made = commit(0, probes(slopes), learning_rate=0.5)
    half = max(map(abs, slopes)) / 127 / 2 * 0.5 / len(slopes)
    for slope, moved in zip(slopes, update(made), strict=True):
        assert moved == pytest.approx(0.5 / len(slopes) * slope, abs=half * 1.001 + 1e-30)
    assert max(map(abs, made.coefficients)) in (0, 127)


@pytest.mark.slow
@given(slopes, st.randoms())
@pytest.mark.parametrize("method", METHODS)
def test_order_of_arrival_does_not_matter(method: str, slopes: list[float], rng: random.Random) -> None:
    results = probes(slopes)
    first = commit(0, results, learning_rate=0.1, method=METHODS[method])
    rng.shuffle(results)
    assert commit(0, results, learning_rate=0.1, method=METHODS[method]) == first


@given(st.lists(st.floats(-100, 100, width=32), min_size=2, max_size=20, unique=True))
def test_fzoo_divides_by_the_deviation(slopes: list[float]) -> None:
    made = commit(0, probes(slopes), learning_rate=0.5, method=METHODS["fzoo"])
    scale = 0.5 / len(slopes) / statistics.stdev(slopes)
    for slope, moved in zip(slopes, update(made), strict=True):
        assert moved == pytest.approx(scale * slope, abs=scale * max(map(abs, slopes)) / 250)


@pytest.mark.parametrize("curvature", [1e-4, 1.0, 1e4])
def test_one_learning_rate_descends_quadratics_of_any_curvature(curvature: float) -> None:
    """L = curvature / 2 |theta|^2 in 20 dimensions, with Gaussian noise in the slopes."""
    rng, theta, last = random.Random(0), [1.0] * 20, None
    for step in range(300):
        signs = [[rng.choice((-1.0, 1.0)) for _ in theta] for _ in range(8)]
        results = []
        for k, z in enumerate(signs):
            noise, sample = rng.gauss(0, curvature), rng.gauss(0, curvature)
            slope = curvature * sum(a * b for a, b in zip(theta, z, strict=True)) + noise
            loss = curvature / 2 * sum(a * a for a in theta)
            results.append(ProbeResult(step, k, slope, loss, sample, curvature * len(theta)))
        last = commit(step, results, learning_rate=0.1, method=METHODS["curvature"], after=last)
        for moved, z in zip(update(last), signs, strict=True):
            theta = [weight - moved * sign for weight, sign in zip(theta, z, strict=True)]
    assert sum(a * a for a in theta) < 0.05 * 20


def logistic_loss_after(steps: int, seed: int) -> float:
    """Like a language model on two labels: a few of 2,000 features tell a little, and the others nothing."""
    rng, size, state = np.random.default_rng(seed), 2000, ()
    labels = rng.choice((-1.0, 1.0), 4000)
    features = rng.normal(size=(len(labels), size))
    features[:, 0] = 50  # the model's preference for one label
    features[:, 1] = 5 * (labels / 2 + features[:, 1])
    features *= labels[:, None]
    theta = np.zeros(size)
    theta[0] = 2 / 50
    for step in range(steps):
        signs, batches = rng.choice((-1.0, 1.0), (16, size)), features[rng.integers(len(labels), size=(16, 4))]
        margins, changes = batches @ theta, np.einsum("kbn,kn->kb", batches, signs)
        wrong = (1 - np.tanh(margins / 2)) / 2
        values, noise = (-wrong * changes).mean(1), (wrong * changes * [1, 1, -1, -1]).mean(1)
        loss, curvature = np.logaddexp(0, -margins).mean(), (wrong * (1 - wrong) * changes**2)[0].mean()
        measured = Slopes(tuple(values), 16, loss, noise @ noise / (values @ values), curvature)
        coefficients, state = METHODS["curvature"].coefficients(measured, state)
        theta -= learning_rate(step, start=0.1, max_steps=steps, schedule="linear") / 16 * (coefficients @ signs)
    return float(np.logaddexp(0, -features @ theta).mean())


@pytest.mark.release
def test_a_longer_run_ends_with_a_lower_loss_where_slopes_are_mostly_noise() -> None:
    short, long = (statistics.mean(logistic_loss_after(steps, seed) for seed in range(3)) for steps in (40, 400))
    assert long < min(short, math.log(2))


def test_a_first_curvature_near_zero_does_not_make_a_huge_step() -> None:
    usual, lucky = (
        METHODS["curvature"].coefficients(Slopes((40.0, -40.0), 2, 1.0, 0.5, sample), ())[0][0] for sample in (2e3, 1.0)
    )
    assert usual <= lucky < 3 * usual
    assert METHODS["curvature"].coefficients(Slopes((1e-7,), 1, 1.0, 0.5, 0.0), ())[0] == [0.0]


def test_one_large_curvature_does_not_stall_a_run_but_a_lasting_one_counts() -> None:
    def last_step(samples: list[float]) -> float:
        state = ()
        for sample in samples:
            (coefficient,), state = METHODS["curvature"].coefficients(Slopes((20.0,), 1, 1.0, 0.9, sample), state)
        return coefficient

    usual = last_step([2e3] * 20)
    assert last_step([2e3] * 10 + [2e5] + [2e3] * 9) > 0.7 * usual
    assert last_step([2e3] * 10 + [2e5] * 10) < 0.05 * usual


@pytest.mark.parametrize("loss", [0.0, -3.0])
def test_a_loss_that_is_not_positive_still_descends(loss: float) -> None:
    up, down = update(commit(0, probes([1.0, -2.0], 0, loss), learning_rate=0.1, method=METHODS["curvature"]))
    assert up > 0 > down


def test_steps_are_halved_when_the_loss_rises_and_not_by_chance() -> None:
    method, rng = METHODS["curvature"], random.Random(0)
    for rise, halved in ((0.0, False), (0.02, True)):
        last = None
        for step in range(200):
            loss = 1.0 + rise * max(0, step - 100) + rng.gauss(0, 0.05)
            last = commit(step, probes([1.0, -2.0], step, loss), learning_rate=0.1, method=method, after=last)
        assert last is not None and (method.step_factor(last.method_state) < 1) is halved


def test_a_bold_driver_does_not_take_rounding_for_a_rise() -> None:
    method, state = METHODS["bold_driver"], ()
    for loss, factor in ((0.7, 1.0), (0.7, 1.1), (0.8, 0.55), (0.75, 0.605)):
        (coefficient,), state = method.coefficients(Slopes((1.0,), 1, loss), state)
        assert coefficient == pytest.approx(factor)


def test_a_bold_driver_does_not_speed_up_where_nothing_moves() -> None:
    method, state = METHODS["bold_driver"], ()
    for _ in range(2000):
        _, state = method.coefficients(Slopes((0.0, 0.0), 2, 0.0), state)
    assert method.coefficients(Slopes((1.0, 0.0), 2, 0.0), state)[0][0] <= 1.0


@pytest.mark.parametrize("method", METHODS)
def test_state_of_a_method_is_in_the_commit(method: str) -> None:
    """A run that is resumed from the record of its last commit goes on like one that was never interrupted."""
    rng, live, resumed = random.Random(1), None, None
    for step in range(30):
        results = probes([rng.gauss(0, 1) for _ in range(4)], step, rng.uniform(1, 2))
        live = commit(step, results, learning_rate=0.1, method=METHODS[method], after=live)
        resumed = commit(step, results, learning_rate=0.1, method=METHODS[method], after=resumed)
        assert live.encode() == resumed.encode()
        resumed = Commit.decode(resumed.encode(), resumed.previous)


@pytest.mark.parametrize("method", METHODS)
def test_directions_without_a_finite_loss_are_left_out(method: str) -> None:
    first = commit(0, probes([1.0, -2.0, 3.0]), learning_rate=0.1, method=METHODS[method])
    results = probes([1.0, math.nan, 3.0], 1)
    results[2] = ProbeResult(1, 2, 3.0, math.inf)
    made = commit(1, results, learning_rate=0.1, method=METHODS[method], after=first)
    assert made.coefficients[1:] == (0, 0) and made.loss == 1.0 and made.applied
    nothing = commit(1, probes([math.nan] * 3, 1), learning_rate=0.1, method=METHODS[method], after=first)
    assert not nothing.applied and nothing.method_state == first.method_state


@pytest.mark.parametrize(("slopes", "share"), [([1.0, 2.0], 0.0), ([1.0, math.nan, 3.0, 4.0], 0.25)])
def test_a_step_tells_the_share_that_it_leaves_out(slopes, share) -> None:
    update = decide_commit(0, probes(slopes), directions=len(slopes), learning_rate=0.1, previous=bytes(32))
    assert update.share_left_out == share


def test_impossible_steps_are_refused_with_advice() -> None:
    with pytest.raises(ZorayError, match=r"3 directions.*0:0, 0:2"):
        commit(0, [*probes([1.0]), ProbeResult(0, 2, 1.0, 1.0)], learning_rate=0.1)
    with pytest.raises(ZorayError, match="0 directions"):
        commit(0, [], learning_rate=0.1)
    with pytest.raises(ZorayError, match="curvature=True"):
        commit(0, [ProbeResult(0, 0, 1.0, 1.0)], learning_rate=0.1, method=METHODS["curvature"])
    with pytest.raises(NumericsError, match=r"(?s)inf.*learning_rate"):
        decide_commit(0, probes([1e38]), directions=1, learning_rate=1e10, previous=bytes(32))


def test_learning_rates_are_those_of_transformers() -> None:
    import torch

    for schedule in ("linear", "constant"):
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.3)
        scheduler = get_scheduler(schedule, optimizer, num_warmup_steps=0, num_training_steps=50)
        for step in range(50):
            assert learning_rate(step, start=0.3, max_steps=50, schedule=schedule) == scheduler.get_last_lr()[0]  # type: ignore[arg-type]
            optimizer.step()
            scheduler.step()
