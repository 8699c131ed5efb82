"""`resume` takes one corrected function, and keeps the run's other stored code."""

import json

import pytest

from launch.program.arguments import as_arguments
from zoray.errors import ConfigError
from zoray.user_code.functions import import_name

pytestmark = pytest.mark.usefixtures("without_earlier_copies")


def called(inputs, task, base=None):
    """Return the section `task` of a run after a call."""
    overrides = as_arguments({"task": task}, {"task": base} if base else {}, None, inputs).overrides
    given = {key.removeprefix("task."): json.loads(value) for key, _, value in (o.partition("=") for o in overrides)}
    return (base or {}) | given


def results(task):
    return [import_name(task[key], key, task["functions_dir"])() for key in ("reward", "judge")]


def test_the_other_function_of_a_script_is_kept(tmp_path):
    first = called(tmp_path / "first", {"reward": lambda: 1, "judge": lambda: 2})
    assert results(called(tmp_path / "second", {"reward": lambda: 3}, first)) == [3, 2]


def test_the_other_function_keeps_the_state_of_its_module(own_module, tmp_path):
    judges = own_module("my_judges", "LIMIT = 1\ndef judge(): return LIMIT")
    judges.LIMIT = 2
    first = called(tmp_path / "first", {"reward": lambda: 1, "judge": judges.judge})
    judges.LIMIT = 5
    assert results(called(tmp_path / "second", {"reward": lambda: 3}, first)) == [3, 2]


def test_a_module_that_is_named_as_a_text_is_kept(own_module, tmp_path):
    own_module("my_judges", "def judge(): return 2")
    scores = own_module("my_scores", "LIMIT = 1\ndef score(): return LIMIT")
    first = called(tmp_path / "first", {"reward": scores.score, "judge": "my_judges:judge"})
    scores.LIMIT = 3
    assert results(called(tmp_path / "second", {"reward": scores.score}, first)) == [3, 2]


def test_functions_that_share_a_module_are_given_together(own_module, tmp_path):
    both = own_module("my_scores", "LIMIT = 1\ndef score(): return LIMIT\ndef judge(): return 2")
    first = called(tmp_path / "first", {"reward": both.score, "judge": both.judge})
    both.LIMIT = 3
    with pytest.raises(ConfigError, match=r"my_scores\.py") as raised:
        called(tmp_path / "refused", {"reward": both.score}, first)
    assert "my_scores:judge" in raised.value.advice
    assert results(called(tmp_path / "second", {"reward": both.score, "judge": both.judge}, first)) == [3, 2]
