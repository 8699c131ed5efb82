"""Commands through a link that drops requests and cuts replies, against a stand-in for Ray's dashboard."""

import json
import os
import random
import sys
from unittest.mock import Mock

import pytest
from filelock import FileLock

from actors.storage.run_log import LogLine
from launch.jobs import dashboard, offering, pieces, published
from launch.jobs.job_client import SHORT_KEY, JobServer
from launch.jobs.remote import log_entries_after
from tests.support.bad_link import BadLink
from zoray.errors import ConfigError, ResourceError
from zoray.system.files import cache_root

JOB = {"submission_id": "j", "job_id": "01", "driver_node_id": "n", "status": "RUNNING", "driver_exit_code": None}


def test_a_file_goes_on_where_it_broke(head, tmp_path):
    content = random.Random(0).randbytes(100_000) + b"\n\n"
    (tmp_path / "file").write_bytes(content)
    parts = pieces.split(tmp_path / "file", tmp_path, "0", 40_000)
    head.files = {f"reply/{part.name}": (tmp_path / part.name).read_bytes() for part in parts}
    received = bytearray()
    with BadLink(head.address, longest=12_000) as link:
        server = JobServer(link.address)
        for part in parts:
            pieces.download(server, JOB, "reply", part, received.extend)
    assert received == content and link.cuts > 5
    assert sum(length for _, length in link.replies) < 1.05 * len(content)


def test_following_fetches_new_lines_and_loses_none_that_repeat(head):
    batches = [[f"step {step}" for step in range(2000)], ["a"], ["same"] * 30, ["same"], list(map(str, range(200)))]
    with BadLink(head.address, longest=1 << 20) as link:
        following = JobServer(link.address).follow("j", seconds=0)
        text = ""
        for batch in batches:
            text += "".join(f"{line}\n" for line in batch)
            head.replies = {"GET j": JOB, "GET j/logs": {"logs": f"{text}half a li"}}
            head.files = {"job-driver-j.log": f"{text}half a li".encode()}
            assert [next(following) for _ in batch] == batch
        head.replies["GET j"] = JOB | {"status": "SUCCEEDED"}
        assert not list(following)
    assert sum(length for _, length in link.replies) < 2 * len(text)


def test_following_loses_nothing_before_a_report_that_repeats_the_output(head):
    checks = [f"check {number}" for number in range(20)]
    following = JobServer(head.address).follow("j", seconds=0)
    text = ""
    for batch in (checks, ["the facts", *checks, "the sum"]):
        text += "".join(f"{line}\n" for line in batch)
        head.replies = {"GET j": JOB, "GET j/logs": {"logs": text}}
        head.files = {"job-driver-j.log": text.encode()}
        assert all(next(following) == line for line in batch)


def test_watch_fetches_only_the_new_lines_of_the_log(head, monkeypatch):
    monkeypatch.setattr(
        published, "publish", lambda name, text: head.files.update({published.file_name(name, "01"): text})
    )
    monkeypatch.setattr(published.LogReader, "new_lines", lambda _: [LogLine("INFO", "a\nb")] * 50)
    published.publishing(Mock(), Mock(address="a"))({})
    with BadLink(head.address, longest=1 << 20) as link:
        for shown in (-1, 40, 48, 49):
            entries = log_entries_after(JobServer(link.address), JOB, shown)
            assert entries == [[number, ["INFO", "a\nb"]] for number in range(shown + 1, 50)]
    assert link.replies[-1][1] < 30


def test_an_outage_that_lasts_is_an_error(head, monkeypatch):
    monkeypatch.setattr(dashboard, "RETRY_SECONDS", 0.01)
    head.replies = {"GET ": 502}
    with pytest.raises(ResourceError, match="502"):
        JobServer(head.address).runs()


def test_a_login_passes_a_proxy_together_with_the_token(head, monkeypatch):
    head.replies = {"GET ": []}
    monkeypatch.setenv("RAY_AUTH_TOKEN", "token")
    with BadLink(head.address, longest=100, cookie="a=b") as link:
        with pytest.raises(ResourceError, match="RAY_JOB_HEADERS"):
            JobServer(link.address).runs()
        headers = {"Cookie": "a=b", "authorization": "mine"}
        monkeypatch.setenv("RAY_JOB_HEADERS", json.dumps(headers))
        assert JobServer(link.address).runs() == {}
        assert JobServer(link.address).headers == headers | {"X-Ray-Authorization": "Bearer token"}


@pytest.mark.parametrize("text", ["secret", '["secret"]', '{"A": ["secret"]}', '{"A": "secret\\n"}'])
def test_wrong_headers_are_refused_and_not_shown(text, monkeypatch):
    monkeypatch.setenv("RAY_JOB_HEADERS", text)
    with pytest.raises(ConfigError) as caught:
        JobServer("127.0.0.1:1")
    assert "secret" not in str(caught.value)


def test_only_short_jobs_that_ended_long_ago_are_deleted(head, monkeypatch):
    short = {"status": "SUCCEEDED", "metadata": {SHORT_KEY: "1"}, "start_time": 10**6, "end_time": 1}
    changes = {"j": {"end_time": 10**6}, "old": {}, "live": {"status": "RUNNING"}, "other": {"metadata": None}}
    jobs = [short | {"submission_id": name} | change for name, change in changes.items()]
    head.replies = {"POST ": jobs[0], "GET j": jobs[0], "GET ": jobs}
    deleted = []
    monkeypatch.setattr(JobServer, "delete", lambda _, job: deleted.append(job))
    with JobServer(head.address).running(["list"], {}, ["list"]):
        pass
    assert deleted == ["old"]


def test_only_the_replies_of_dead_jobs_are_removed():
    for name in ("reply-dead/result", "reply-waiting/result", "reply-new", "reply-of-the-user/result"):
        (cache_root() / name).mkdir(parents=True)
    for name in ("reply-dead", "reply-waiting"):
        (cache_root() / name / offering._MARK).write_bytes(offering._MARK_TEXT)
    with FileLock(cache_root() / "reply-waiting/lock"):
        offering.remove_abandoned_replies()
    assert sorted(os.listdir(cache_root())) == ["reply-new", "reply-of-the-user", "reply-waiting"]


def test_a_command_is_ended_before_the_heads_memory_is(tmp_path, monkeypatch):
    monkeypatch.setattr(offering, "free_host_bytes", Mock(side_effect=[1 << 30, 1 << 20]))
    with pytest.raises(ResourceError, match=r"1\.0 MiB"):
        offering.run_within_memory([sys.executable, "-c", "import signal; signal.pause()"], tmp_path / "output")
