"""A run fails if it ends clearly worse than it began or had no signal, and never for the noise of a few rows."""

import math
from dataclasses import asdict

import numpy as np
import pytest

from launch.terminal.outcome import step_to_evaluate, step_to_load
from tests.support.compaction import new_run
from zoray.errors import NumericsError
from zoray.ledger.evaluation import LOSS, REWARD, Evaluation, MetricSums
from zoray.run.verdict import fault_of, lack_of_signal


class Tables:
    """A run's tables in memory."""

    def __init__(self, evaluations=(), steps=()):
        self.tables = {"evaluations": list(evaluations), "steps": list(steps)}

    def rows(self, table, tail=None):
        return iter(self.tables[table])

    scan = rows


def row(step, losses, **columns):
    """Return the evaluation of these rows' losses, in batches of 8."""
    losses = np.asarray(losses, float)
    parts = (losses[first : first + 8] for first in range(0, len(losses), 8))
    total = Evaluation.total(Evaluation(part.sum(), part @ part, len(part), 0) for part in parts)
    return {"step": step, "data": "a", "loss": total.loss, **asdict(total), **columns}


def around(mean, count=12):
    return mean + np.linspace(-0.5, 0.5, count)


def fails(*evaluations, takes_best=True):
    return fault_of(Tables(evaluations), LOSS, 99, takes_best) is not None


def steps(losses, **columns):
    return [{"step": step, "loss": loss, "gradient_rms": 1.0, **columns} for step, loss in enumerate(losses)]


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4, 12, 100])
@pytest.mark.parametrize("kind", ["normal", "exponential", "coin"])
def test_noise_alone_fails_next_to_no_run(kind, count):
    random = np.random.default_rng(0)
    sample = {
        "normal": lambda: random.normal(3, 1, count),
        "exponential": lambda: random.exponential(1, count),
        "coin": lambda: -random.integers(0, 2, count),
    }[kind]
    assert sum(fails(row(0, sample()), row(9, sample())) for _ in range(300)) <= 2


@pytest.mark.parametrize(
    ("base", "last", "expected"),
    [
        (around(5), around(6.5), True),
        (around(5), around(5.3), False),  # within the noise of 12 rows
        (around(5, 4), around(50, 4), True),
        (around(5, 1), around(math.inf, 1), True),
        (around(5), around(math.nan), True),
        (np.linspace(0, 10, 200), np.linspace(0, 10, 200) + 0.4, True),  # only equal batches show it
        (around(5, 200), around(5.1, 200), False),  # certain, but small
        ([-1] * 3, [0] * 3, False),
        ([-1] * 8, [0] * 8, True),
    ],
)
def test_what_is_clearly_worse(base, last, expected):
    assert fails(row(0, base), row(9, last)) == expected


def test_a_better_step_saves_a_run_only_if_it_is_taken():
    rows = row(0, around(5)), row(3, around(4)), row(9, around(9))
    assert not fails(*rows) and fails(*rows, takes_best=False)
    assert fails(rows[0], row(3, around(5.1)), rows[2])


def test_better_predictions_outweigh_a_higher_loss():
    base = row(0, around(1), macro_f1=0.6, accuracy=0.6)
    assert not fails(base, row(9, around(3), macro_f1=0.8, accuracy=0.8), takes_best=False)
    assert fails(base, row(9, around(3), macro_f1=0.4, accuracy=0.7))  # it has collapsed to the largest class


def test_without_held_out_data_the_training_loss_decides():
    def fault(losses):
        return fault_of(Tables(steps=steps(losses)), LOSS, len(losses), True)

    assert fault([3.0, 20.0, *around(8, 10)])
    assert not fault([3.0, 20.0, *around(2, 10)])
    random = np.random.default_rng(0)
    assert sum(bool(fault(random.normal(3, 0.5, 20))) for _ in range(300)) <= 2


def test_one_step_with_a_signal_is_enough():
    silent = steps([0.0] * 5, no_signal_share=1.0, cut_share=0.0)
    assert "temperature" in lack_of_signal(Tables(steps=silent)).advice
    assert "epsilon" in lack_of_signal(Tables(steps=steps([0.0] * 5, no_signal_share=1.0, gradient_rms=0.0))).advice
    assert lack_of_signal(Tables(steps=steps([1.0] * 3, gradient_rms=0.0)))
    assert not lack_of_signal(Tables(steps=[*silent, silent[0] | {"step": 5, "no_signal_share": 0.9}]))
    assert not lack_of_signal(Tables(steps=silent[1:]))  # a lost row may have had one
    assert not lack_of_signal(Tables(steps=steps([math.nan] * 3, gradient_rms=0.0)))  # as in a private run


def stored(tmp_path, *evaluations):
    folder, config = new_run(str(tmp_path), optimizer="adamw")
    for evaluation in evaluations:
        folder.append("evaluations", evaluation)
    return folder, config


def test_a_bad_run_is_evaluated_but_used_only_by_its_step(tmp_path):
    folder, config = stored(tmp_path, row(0, around(5)), row(3, around(8)), row(9, around(9)))
    with pytest.raises(NumericsError, match="--step"):
        step_to_load(folder, config, 9)
    assert step_to_load(folder, config, 9, asked=9) == 9
    assert step_to_evaluate(folder, config, 9) == 3


def test_a_diverged_run_is_used_only_by_its_step(tmp_path):
    folder, config = stored(tmp_path, row(0, around(5)), row(3, around(4)))
    folder.write_state({"state": "numerics", "text": "no loss was finite"})
    with pytest.raises(NumericsError, match="no loss was finite"):
        step_to_load(folder, config, 9)


@pytest.mark.parametrize(("loss", "best"), [(9, 0), (1.1, 0), (0.9, 9)])
@pytest.mark.parametrize("start", [{"probe_rows": 64}, {"continued": True}])
def test_a_fitted_probe_or_a_continued_model_competes_with_the_steps(start, loss, best, tmp_path):
    assert step_to_load(*stored(tmp_path, row(0, around(1), **start), row(9, around(loss))), 9) == best


@pytest.mark.parametrize(("score", "loss", "best"), [(5, 0.5, 0), (7, 1.1, 9), (6, 0.5, 9), (6, 1.1, 0)])
def test_a_continued_model_competes_by_its_score_and_then_by_its_loss(score, loss, best, tmp_path):
    def scored(total):
        return Evaluation(1, 1, 1, metrics=(MetricSums("right", total, total, 12),)).columns()["metric_sums"]

    rows = [row(0, around(1), continued=True, metric_sums=scored(6)), row(9, around(loss), metric_sums=scored(score))]
    assert step_to_load(*stored(tmp_path, *rows), 9) == best


def test_class_weights_choose_by_macro_f1(tmp_path):
    scores = {0: (1, 0.3), 3: (0.8, 0.5), 6: (1.2, 0.7), 9: (1.3, 0.6)}
    rows = [row(step, around(loss), macro_f1=f1, class_weight="set") for step, (loss, f1) in scores.items()]
    assert step_to_load(*stored(tmp_path, *rows), 9) == 6


def test_a_run_without_held_out_data_takes_its_last_step_in_silence(tmp_path, capsys):
    folder, config = stored(tmp_path)
    folder.write_state({"state": "done"})
    assert step_to_load(folder, config, 9) is None
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("scores", "takes_best", "expected"),
    [((16, 0, 0), True, True), ((16, 15, 0), True, False), ((16, 15, 0), False, True), ((9, 7, 8), True, False)],
)
def test_a_ruined_first_metric_fails_a_run_whose_loss_falls(scores, takes_best, expected):
    def scored(right):
        sums = MetricSums("right", right, right, 16), MetricSums("other", 16 - right, 16 - right, 16)
        return Evaluation(1, 1, 1, metrics=sums).columns()["metric_sums"]

    rows = [row(step, around(5 - step), metric_sums=scored(right)) for step, right in enumerate(scores)]
    assert fails(*rows, takes_best=takes_best) == expected


def test_a_collapsed_reward_fails_a_run_without_held_out_data_and_noise_does_not():
    def has_failed(rewards):
        return fault_of(Tables(steps=steps([-reward for reward in rewards])), REWARD, 99, True) is not None

    random = np.random.default_rng(0)
    assert has_failed([*random.normal(0.6, 0.05, 12), *[0.0] * 18])
    assert not has_failed(np.linspace(0.1, 0.9, 30))
    assert sum(has_failed(random.binomial(16, 0.5, 30) / 16) for _ in range(300)) <= 2
