"""Rewards score what was written: the text itself, several functions, and comparisons in any script."""

import math

import pytest
import torch
from pydantic import ValidationError

from tests.support.configs import inheriting
from tests.support.given_completions import score_completions
from tests.support.prompts import opened
from tests.support.reward_tasks import FUNCTIONS, ROWS, TASK
from zoray import rewards
from zoray.generation.completion import Completion
from zoray.ledger.evaluation import REWARD, Evaluation
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model
from zoray.step.rollouts.episodes import EpisodeBatch
from zoray.step.rollouts.statistics import CompletionSums, by_function, step_columns

DIFFERENT = """
C++|C#|C  x > 5|x < 5|x >= 5|x 5  1,5|15|1.5|1/5|1-5|1:5  1, 2|12  5%|5|$5|€5|5°|5!|-5|.5|5'|5"|~5  2^3|23|2³|2*3|2+3
(1,2)|[1,2]|(1,2]  (1,200)|(1200)  0,500|500  vitamin A|vitamin  A, B|B  A and B|and B  A-|A+|A  a+b|a-b|ab|+b
we'll|well  re-sign|resign  5 mW|5 MW  (a+b)*c|a+b*c  2*3*4|234  f'(x)|f(x)  -x|x  x != y|x = y  1e-5|1e5  v1.2|v12
काम|कम|कौम  ป่า|ป้า|ปา  -5度|5度  是-5|是5  si|sí  Maße|Masse  ✓|✗  👍|👎  a_b|ab  __init__|init  -(3)|3  a[0]|a(0)
"""
EQUAL = """
Paris|paris.|**Paris**|"Paris"|'Paris'|«Paris»|(Paris)|¡Paris!|`Paris`  星期一|星期一。|「星期一」|星期 一
हाँ|हाँ।  نعم|نعم؟
1000|1,000|１０００|١٠٠٠|1000.  -5|−5|"-5"  the cat|A cat|cat  U.S.|US  x+1|x + 1.  don't|don’t  B|(B)|B)|B.
"""  # noqa: RUF001


def families(text):
    return [family.split("|") for row in text.strip().splitlines() for family in row.split("  ")]


@pytest.mark.parametrize("answers", families(DIFFERENT), ids=ascii)
def test_answers_that_mean_different_things_are_not_equal(answers):
    for answer in answers:
        expected = [float(other == answer) for other in answers]
        assert rewards.exact(answers, [answer] * len(answers)) == expected


@pytest.mark.parametrize("answers", families(EQUAL), ids=ascii)
def test_the_marks_of_prose_do_not_count(answers):
    assert rewards.exact(answers, answers[:1] * len(answers)) == [1] * len(answers)


@pytest.mark.parametrize(
    ("right", "near", "wrong"),
    [
        ("集市星期一开放", "集市在星期一开放", "今天下雨"),
        ("月曜日", "月曜日です", "魚"),
        ("วันจันทร์", "เปิดวันจันทร์", "ปลา"),
    ],
)
def test_scripts_without_spaces_get_partial_credit(right, near, wrong):
    of_near, of_wrong = rewards.overlap([near, wrong], [right] * 2)
    assert of_wrong == 0 and 0.7 < of_near < 1


def test_a_missing_answer_is_not_the_word_none_and_nan_is_not_json():
    with pytest.raises(ValueError, match="None"):
        rewards.exact(["None"], [None])
    assert rewards.valid_json(["[NaN]"], [{}]) == [0]
    assert rewards.pattern([" 12\n", "12\n", "12"], [r"\d+", r"\d+\n", r"\d+\n"]) == [1, 1, 0]
    assert "-" not in REWARD.text(0.0)


@pytest.mark.slow
@pytest.mark.parametrize(("traits", "has_white_space"), [([], True), ([Trait.STRIPPED_COMPLETIONS], False)])
def test_a_function_gets_the_text_as_generated_unless_the_run_began_otherwise(tmp_path, traits, has_white_space):
    config, task = opened(tmp_path, ROWS, {**TASK, "reward": f"{FUNCTIONS}:edges"}, **inheriting(*traits))
    losses = task.objective.evaluate(load_model(config), task.batch([0, 1]), None)
    assert (losses.sums < 0).tolist() == [has_white_space] * 2


@pytest.mark.slow
def test_functions_are_weighted_and_none_means_that_one_does_not_apply(tmp_path):
    names = [f"{FUNCTIONS}:same", f"{FUNCTIONS}:long_ones"]
    _, task = opened(tmp_path, ROWS, {**TASK, "reward": names, "reward_weights": [10, 0.5]})
    assert score_completions(task, ["a", "bb", "cccc"], task.batch([0, 1, 2])).sums.tolist() == [-1, -2, -3]
    columns = step_columns([CompletionSums.of(task.objective.take_statistics())], names)
    assert by_function(columns) == pytest.approx({names[0]: 0.1, names[1]: 3})
    assert not task.objective.report().reasons
    with pytest.raises(ValidationError, match=r"\[1.0\]"):
        opened(tmp_path, ROWS, {**TASK, "reward": names, "reward_weights": [1]})


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["raises_at_b", "nan_at_b", "ends_at_b", "hangs_at_b"])
def test_a_function_that_fails_costs_its_sample_and_is_named(name, tmp_path):
    keys = {"reward": [f"{FUNCTIONS}:same", f"{FUNCTIONS}:{name}"], "reward_timeout": 0.1}
    _, task = opened(tmp_path, ROWS, {**TASK, **keys})
    assert score_completions(task, ["a", "b", "c"], task.batch([0, 1, 2])).counts.tolist() == [1, 0, 1]
    (reason,) = task.objective.report().reasons
    assert name in reason


@pytest.mark.slow
@pytest.mark.parametrize("name", ["same", "raises_at_b"])
def test_an_evaluation_in_which_a_reward_fails_has_no_score(name, tmp_path):
    _, task = opened(tmp_path, ROWS, {**TASK, "reward": f"{FUNCTIONS}:{name}"})
    played = EpisodeBatch(task.batch([0, 1, 2]), task.objective.player.reader)
    played.add({row: Completion(text, [1], [], is_cut=False) for row, text in enumerate("abc")})
    losses = task.objective.scoring.held_out(lambda *_: played.episodes, 0.0, torch.device("cpu"))
    total = Evaluation.total([losses.summary(), Evaluation(-1.0, 1.0, 1)])
    assert total.is_lost == math.isnan(total.loss) == (name != "same")
