"""What a job publishes of its page, and what `zoray monitor --address` makes of it."""

import json

import pytest

from launch.jobs.job_client import JobServer
from launch.watching import distant


@pytest.fixture
def job(monkeypatch):
    """The only job of a head, whose published files are in memory."""
    files = {}
    job = {"submission_id": "1", "status": "RUNNING"}
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(distant, "publish", files.__setitem__)
    monkeypatch.setattr(JobServer, "runs", lambda self: {"tiny": job})
    monkeypatch.setattr(JobServer, "published", lambda self, job, name: files.get(name))
    return job


def page():
    return json.loads(distant.DistantPages("127.0.0.1:1").load(["tiny"]))["runs"][0]


@pytest.mark.slow
def test_a_job_leaves_its_last_page_with_commands_for_the_laptop(job, copied):
    with distant.publishing_page(print, copied, copied.config()):
        copied.write_state({"state": "done", "text": "all done"})
    job["status"] = "SUCCEEDED"
    assert page()["state"] == "done" and page()["steps"]["loss"] == [row["loss"] for row in copied.rows("steps")]
    (command,) = page()["commands"]
    assert command.startswith("zoray export") and command.endswith("--address http://127.0.0.1:1")


def test_a_job_that_was_killed_does_not_seem_to_go_on(job):
    assert page()["live"]
    job["status"] = "FAILED"
    assert (page()["state"], page()["live"]) == ("failed", False)
