"""One marker is planted wherever users put secrets. Nothing that others can read has it."""

import asyncio
import json
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import urljoin
from urllib.request import ProxyHandler, build_opener

import pytest
from accelerate import tracking

from actors.metrics.frontend import Server
from actors.metrics.page.data import encode, run_data
from actors.metrics.public import public_status
from actors.metrics.record import RecordReader
from actors.metrics.status import Progress, RunStatus
from actors.metrics.trackers import Trackers
from launch.cli import app
from launch.jobs.dashboard import Dashboard
from launch.runtime.cluster import connect
from launch.watching.comparison import flat_keys
from tests.support.paths import MODEL
from tests.support.without_ray import without_ray
from zoray.errors import ConfigError, ModelError, ResourceError
from zoray.run.folder import RunFolder
from zoray.run_file.load import RunFile
from zoray.schema import RunConfig
from zoray.step.engines import vllm_server

MARKER = "made-up-marker"
"""Each secret has its own suffix, so that masking one does not hide the others."""

ENGINE_ARGS = [f"--hf-token={MARKER}-1", "--api-key", f"{MARKER}-2", f"-{MARKER}-3", "--enforce-eager"]
TASK = {"kind": "reward", "train": "rows.jsonl", "reward": "leaky_grader:score", "max_new_tokens": 2, "max_length": 32}

GRADER = f"""
import os, warnings

calls = 0

def post(text, key):
    global calls
    calls += 1
    if calls == 20:
        warnings.warn("slow", stacklevel=2)  # prints the caller's line
        raise TimeoutError("https://me:{MARKER}-4@grader/?key={MARKER}-5 refuses " + os.environ["GRADER_KEY"])
    return float(len(text))

def score(answers):
    return [post(answer, key="{MARKER}-6") for answer in answers]
"""


def zoray(command):
    app(command.split(), standalone_mode=False)


@pytest.fixture
def with_vllm():
    task = TASK | {"reward": "zoray.rewards:exact", "engine": "vllm", "engine_args": ENGINE_ARGS}
    return RunConfig(model=str(MODEL), max_steps=3, optimizer="adamw", task=task, report_to=["tensorboard", "aim"])


@pytest.mark.slow
def test_nothing_that_a_run_shows_has_a_secret(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADER_KEY", f"{MARKER}-7")
    monkeypatch.setenv("ZORAY_USER_ADDRESS", f"https://me:{MARKER}-8@127.0.0.1:1")
    Path("leaky_grader.py").write_text(GRADER)
    Path("rows.jsonl").write_text("".join(f'{{"prompt": "Return item {number} of"}}\n' for number in range(8)))
    keys = {"model": str(MODEL), "task": TASK | {"engine_args": ENGINE_ARGS}, "optimizer": "adamw", "batch_size": 2}
    Path("run.yaml").write_text(json.dumps(keys | {"max_steps": 3, "replicas": 1, "report_to": "tensorboard"}))
    shown = {}
    close = Server.close

    def read_routes(page):
        for route in ("page.json", "status", "/metrics?copy"):
            with build_opener(ProxyHandler({})).open(urljoin(page, route)) as reply:
                shown[route] = reply.read()

    async def read_and_close(server):
        await asyncio.to_thread(read_routes, server._coordinator.status().progress.page_url)
        await close(server)

    monkeypatch.setattr(Server, "close", read_and_close)
    with without_ray():
        zoray("train run.yaml run_name=first")
    monkeypatch.delenv("GRADER_KEY")  # the machine that draws a page does not have it
    zoray("plot first --to page.html")
    zoray("export first --adapter --to adapter")
    (events,) = Path("runs/first/tensorboard").glob("events.*")
    shown |= {path.name: path.read_bytes() for path in (Path("page.html"), events, *Path("adapter").iterdir())}
    assert [name for name, content in shown.items() if MARKER.encode() in content] == []
    assert shown["README.md"] and shown["/metrics?copy"] and b"--hf-token" in shown[events.name]
    for name in ("page.json", "status", "page.html"):
        assert b"TimeoutError" in shown[name] and b"leaky_grader.py:11 in post" in shown[name]


def test_trackers_and_comparisons_get_only_the_names_of_engine_args(with_vllm, tmp_path, monkeypatch):
    tracker = Mock()
    for name in with_vllm.report_to:
        monkeypatch.setitem(tracking.LOGGER_TYPE_TO_CLASS, name, lambda *_, **__: tracker)
    folder = RunFolder(tmp_path)
    folder.write_config(with_vllm)
    trackers = Trackers(with_vllm, folder)
    trackers.begin(0)
    trackers.close()
    for text in map(str, (tracker.log.call_args, tracker.store_init_configuration.call_args, flat_keys(folder))):
        assert MARKER not in text and "--hf-token" in text and "--enforce-eager" in text
    assert with_vllm.task.engine_args == ENGINE_ARGS


@pytest.mark.slow
def test_an_error_of_vllm_does_not_repeat_its_arguments(with_vllm, monkeypatch):
    program = ["sh", "-c", 'shift $(($# - 5)); echo "error: unrecognized arguments: $*"']
    monkeypatch.setattr(vllm_server, "server_program", lambda: program)
    with pytest.raises(ModelError, match="--hf-token") as caught:
        vllm_server.VllmServer(with_vllm, 1, 32)
    assert MARKER not in str(caught.value)


@pytest.mark.parametrize(
    ("message", "kept"),
    [
        (f'Traceback: a/b.py:3 in <lambda>: f("x -> {MARKER}") -> a/c.py:9 in f: g("{MARKER}")', "a/c.py:9 in f"),
        (f'score has ended; its output ends: post(key="{MARKER}")', "score has ended"),
        (f"task.engine_args was {ENGINE_ARGS} and would become {ENGINE_ARGS[:1]}; another run", "another run"),
        (f"Max retries exceeded with url: /grade?key={MARKER}", "/grade"),
        (f"Invalid header value b'Bearer {MARKER}'", "Invalid header"),
    ],
)
def test_a_message_is_masked_in_each_part_of_a_page(message, kept, tmp_path):
    folder = RunFolder(tmp_path)
    (tmp_path / "log.txt").write_text(f"2027-01-01 10:00:00 WARNING {message}\n")
    (tmp_path / "metrics").mkdir()
    for event in ("started", "lost"):
        folder.append("events", {"step": 0, "time": 1, "event": event, "replica": "r", "hosts": [], "reason": message})
    progress = Progress(0, 1, message, warnings=(message,), refusal=message, last_lost=message)
    status = RunStatus("first", "failed", 1, (), progress, {}, message)
    page = encode(run_data(RecordReader(folder), status, [], False)).decode()
    assert page.count(kept) == 3 and MARKER not in page + repr(public_status(status))


@pytest.mark.parametrize("login", ["https://me:{}", "me:{}", "http://{}", "http://me@work:a/b@#{}", "me:a {}"])
def test_an_address_with_a_password_is_refused_without_it(login, monkeypatch):
    address = f"{login.format(MARKER)}@127.0.0.1:1/ray"
    with pytest.raises(ConfigError, match="RAY_JOB_HEADERS") as of_job:
        app(["list", "--address", address], standalone_mode=False)
    monkeypatch.setenv("RAY_ADDRESS", address)
    with pytest.raises(ResourceError, match="RAY_ADDRESS") as of_driver:
        connect()
    assert MARKER not in f"{of_job.value} {of_driver.value}"


@pytest.mark.parametrize("address", ["http://127.0.0.1/user/me@work", "http://127.0.0.1:1/@me", "http://[::1]:1/@me"])
def test_the_path_of_an_address_is_no_login(address, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    assert Dashboard(address).address == address == str(ConfigError(address))


@pytest.mark.parametrize("key", ["output_dir", "snapshot_dir", "no_such_key"])
def test_an_error_does_not_repeat_the_password_in_an_override(key):
    with pytest.raises(ConfigError, match=key) as caught:
        RunFile(None, [f"model={MODEL}", "task={kind: causal_lm, train: t}", f"{key}=s3://me:a/{MARKER}@bucket/a"])
    assert MARKER not in str(caught.value)
