"""`zoray logs` and `zoray list` with `--address` when Ray's head is lost, against a stand-in for its job server."""

from __future__ import annotations

import json
import shlex
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from launch.jobs.job_client import FOLDER_KEY
from launch.jobs.remote import listing, logs, run_on_head
from launch.watching import status
from tests.support.configs import folder_config
from tests.support.job_server import Head
from zoray.errors import ResourceError
from zoray.run.folder import RunFolder


def job(run: str, state: str) -> dict[str, Any]:
    fields = {"submission_id": run, "start_time": 0, "driver_exit_code": None, "message": ""}
    return {**fields, "status": state, "metadata": {FOLDER_KEY: f"runs/{run}"}}


@pytest.mark.parametrize("code", [500, 404])
def test_the_loss_of_the_head_is_not_blamed_on_the_address(head: Head, code: int) -> None:
    head.replies = {"GET ": [job("a", "RUNNING")], "GET a": job("a", "RUNNING"), "GET a/logs": code}
    with pytest.raises(ResourceError, match=f"head.*{code}") as caught:
        logs("a", head.address, follow=True)
    assert "zoray resume" in str(caught.value.advice) and "HEAD:8265" not in str(caught.value)


def test_another_kind_of_server_is_blamed_on_the_address(head: Head) -> None:
    with pytest.raises(ResourceError, match="HEAD:8265"):
        logs("a", head.address)


def test_a_new_head_lists_the_runs_on_its_volume(
    head: Head, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, state in (("earlier", "done"), ("submitted", "stopped")):
        folder = RunFolder.create(folder_config(tmp_path, run_name=name), name)
        folder.append("steps", {"step": 0, "loss": 1.0})
        folder.write_state({"state": state})
    with redirect_stdout(StringIO()) as printed:
        status.listing(True, str(tmp_path))
    head.replies = {
        "GET ": [job("submitted", "RUNNING"), job("earlier", "FAILED")],
        "GET submitted/logs": {"logs": "step 7/9\n"},
        "POST ": {"submission_id": "list"},
        "GET list": job("list", "SUCCEEDED"),
        "GET list/logs": {"logs": f"[warning] of a library\n{printed.getvalue()}"},
    }
    listing(head.address, as_json=True, output_dir="my runs")
    assert head.commands[0].endswith(shlex.join(["zoray", "list", "--json", "--output-dir=my runs"]))
    rows = json.loads(capsys.readouterr().out)
    assert [{key: row[key] for key in ("name", "state", "text")} for row in rows] == [
        {"name": "earlier", "state": "succeeded", "text": "step 1/1"},
        {"name": "submitted", "state": "running", "text": "step 7/9"},
    ]
    listing(head.address, output_dir="my runs")
    in_a_pipe = [line.split()[:4] for line in capsys.readouterr().out.splitlines()]
    assert in_a_pipe == [["earlier", "succeeded", "step", "1/1"], ["submitted", "running", "step", "7/9"]]


def test_the_bytes_of_another_protocol_are_not_shown(head: Head) -> None:
    head.replies = {"GET ": b"\0\0\x18\4\xff\n"}
    with pytest.raises(ResourceError, match="dashboard") as caught:
        logs("a", head.address)
    assert caught.value.what.isprintable()


def test_a_run_that_was_just_submitted_is_starting(head: Head, capsys: pytest.CaptureFixture[str]) -> None:
    head.replies = {"GET ": [job("a", "PENDING")]}
    run_on_head(head.address, "status", "a", "--json")
    assert json.loads(capsys.readouterr().out)["state"] == "starting" and not head.commands


def test_logs_have_all_jobs_of_a_run_and_advice_that_works_here(head: Head, capsys: pytest.CaptureFixture[str]) -> None:
    head.replies = {
        "GET ": [{**job("a", "SUCCEEDED"), "submission_id": "again", "start_time": 1}, job("a", "FAILED")],
        "GET a/logs": {"logs": "`zoray resume a` continues it\n"},
        "GET again/logs": {"logs": "  zoray export a --to DIR\n"},
    }
    logs("a", head.address)
    printed = capsys.readouterr()
    heading, next_heading = (line for line in printed.err.splitlines() if line.startswith("---"))
    first, second = printed.out.splitlines()
    assert "failed" in heading and "again" in next_heading
    assert f"`zoray resume a --address http://{head.address}`" in first
    assert shlex.split(second) == ["zoray", "export", "a", "--to", "DIR", "--address", f"http://{head.address}"]
