"""Each Python name that the manual teaches has an example in its docstring, which prints what it shows.

tests/integration/test_examples.py runs those that need a run on Ray.
"""

from __future__ import annotations

import inspect
import re
from contextlib import nullcontext
from operator import attrgetter

import pytest

import zoray
import zoray.rewards
from docs import api
from tests.support.examples import ON_A_RUN, examples, run_example, set_up
from tests.support.judge_server import mock_server
from tests.support.manual import PAGES
from tests.support.sandbox import allow_code

IN_A_MEMBER = {"zoray.TaskSection": "zoray.TaskSection.columns", "zoray.config": "zoray.config.load"}
"""Names whose example is in a member's docstring. docs/configuration.md prints that of a `TaskSection`."""


def taught_names() -> set[str]:
    """Return the names of the reference, and those that any page uses of `zoray.rewards` and of a `zoray.Run`."""
    manual = "\n".join(page.read_text("utf-8") for page in PAGES)
    rewards = re.findall(r"\bzoray\.rewards[.:]([a-z]\w*)", manual)  # a constant has no docstring
    members = {*api.run_members(), *re.findall(r"\brun\.(\w+)\(", manual)}
    public = [name for name in dir(zoray) if name not in ("__version__", "errors")]
    return {
        *api.names(),
        *(f"zoray.{name}" for name in public),
        *(f"zoray.rewards.{name}" for name in rewards),
        *(f"zoray.Run.{name}" for name in members),
    }


def has_an_example(name: str) -> bool:
    """Return whether the name's own docstring has a marked example that the tests collect."""
    value = attrgetter(IN_A_MEMBER.get(name, name).removeprefix("zoray."))(zoray)
    value = getattr(value, "fget", value)
    key = f"{value.__name__}:" if inspect.ismodule(value) else f"{value.__module__}:{value.__qualname__}"
    return key in examples() and bool(re.search(r"\n\n *Example:\n.*>>> ", examples()[key].docstring, re.DOTALL))


def test_each_name_that_the_manual_teaches_has_an_example() -> None:
    names = taught_names()
    assert {"zoray.train", "zoray.Run.export", "zoray.Loss", "zoray.rewards.exact"} <= names
    assert sorted(name for name in names if not has_an_example(name)) == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:fan_in_fan_out is set to False")  # PEFT, for GPT-2's layers
@pytest.mark.parametrize("name", [name for name in examples() if name not in ON_A_RUN])
def test_an_example_prints_what_it_shows(name, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    allow_code(monkeypatch)
    with mock_server(monkeypatch, ["B"]) if name.endswith(":llm_judge") else nullcontext():
        run_example(name, set_up())
