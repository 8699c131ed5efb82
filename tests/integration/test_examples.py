"""The docstrings' examples that need a run on Ray. tests/docs/test_examples.py has the others."""

import sys

import pytest

from launch.program.screen import Screen
from tests.support.commands import PYTHON
from tests.support.examples import ON_A_RUN, run_example, set_up

pytestmark = pytest.mark.release

# Without the watchdog: it would keep the fork's connection open, and a fork ends with its stand-in anyway.
CALL = """
import sys
from launch.program import called
called._start_watchdog = lambda *_: None
called.main(*sys.argv[1:])
"""


def forked_call(_, mailbox, parent):
    """Return the command of a call's child process as a fork, which need not import torch again."""
    return [*PYTHON, "-c", CALL, str(mailbox), str(parent)]


def test_the_examples_of_a_run_continue_one_another(shared_ray, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Screen, "print", lambda _, lines: sys.stderr.write(lines))  # examples leave out the progress
    monkeypatch.setattr("launch.program.child.python_command", forked_call)
    variables = set_up()
    try:
        for name in ON_A_RUN:
            run_example(name, variables)
    finally:
        if "run" in variables:
            variables["run"].stop()
