"""The child process of a Python call: how it is waited for, and whom its errors blame."""

import errno
import os
import sys
from unittest.mock import Mock

import pytest

from launch.program import calls, child
from launch.program.child import Child, Mailbox
from zoray.errors import ResourceError, RunError


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path))
    return tmp_path / "calls"


def started(monkeypatch, script="", reply=None):
    monkeypatch.setattr(child, "python_command", lambda *_: [sys.executable, "-S", "-c", script])
    with Mailbox.new() as mailbox:
        if reply is not None:
            mailbox.put("reply", reply)
        return Child(mailbox, "nothing")


def test_a_child_is_waited_for_as_on_macos(monkeypatch, cache):
    killed = []

    def refuse_zombies(group, number):
        killed.append(os.getpgid(group))  # it is not reaped yet, so the id is still its own
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.delattr(os, "waitid", raising=False)
    monkeypatch.setattr(os, "killpg", refuse_zombies)
    process = started(monkeypatch, "raise SystemExit(3)")
    process.join(60)
    assert not process.is_alive and len(killed) == 1 and not list(cache.iterdir())
    with pytest.raises(RunError, match="status 3"):
        process.result()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("--to", "the argument `to`"),
        ("add --adapter, and (--trust).", "add adapter=True, and (trust=True)."),
        ("the command line, max_steps", "the call, max_steps"),
        ("/hub/models--togethercomputer--x/a--to /b/--to/c --to.d --trust-remote-code --tokens", None),
    ],
)
def test_an_error_names_arguments_in_place_of_flags_and_keeps_paths(monkeypatch, text, expected):
    process = started(monkeypatch, reply=RunError("It fails.", where=text, advice=text))
    process.join()
    with pytest.raises(RunError) as raised:
        process.result()
    assert raised.value.where == raised.value.advice == (expected or text)


def test_an_error_of_loading_an_export_does_not_blame_the_disk(monkeypatch, cache):
    monkeypatch.setattr(calls, "call", Mock())
    with pytest.raises(OSError, match="gated"), calls.exported(Mock(), {}, None):
        raise OSError("The repository is gated.")
    assert not list(cache.iterdir())


@pytest.mark.parametrize(("number", "expected"), [(errno.ENOSPC, ResourceError), (errno.ENOENT, FileNotFoundError)])
def test_only_a_failure_to_write_the_inputs_blames_the_disk(monkeypatch, cache, number, expected):
    monkeypatch.setattr("launch.program.arguments.write_rows", Mock(side_effect=OSError(number, "fails", "rows.csv")))
    with pytest.raises(expected):
        calls.train(None, {"task": {"train": [{"text": "a"}]}}, until_end=True)
    assert not list(cache.iterdir())
