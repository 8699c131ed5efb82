"""A run's record, and the data of its page."""

import json
import re
import shutil
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

import pytest

from actors.metrics.page.data import encode, live_commands, run_data
from actors.metrics.record import PAGE_ROWS, RecordReader
from actors.metrics.status import Progress, RunStatus
from actors.metrics.timeline import Timeline
from launch.watching.comparison import differences, flat_keys
from launch.watching.page_server import serving
from launch.watching.pages import Pages
from launch.watching.plot import plot
from zoray.errors import ResourceError, RunError
from zoray.ledger.evaluation import REWARD
from zoray.run.folder import RunFolder

STATUS = RunStatus("r", "running", 1, (), Progress(3, 9, metric=REWARD), {})
get = build_opener(ProxyHandler({})).open


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "metrics").mkdir()
    return RunFolder(tmp_path)


@pytest.fixture
def other(copied):
    """A second run beside `copied`, with another seed."""
    run = RunFolder(shutil.copytree(copied.path, copied.path.with_name("other")))
    run.write_config(run.config(["seed=77", "run_name=other"]))
    return run


def add_steps(folder, steps, loss=1.0):
    folder.store.append("metrics/steps.jsonl", "".join(json.dumps({"step": at, "loss": loss}) + "\n" for at in steps))


def timeline_of(*events):
    timeline = Timeline()
    for time, event, details in events:
        timeline.add({"step": 0, "time": time, "event": event, "hosts": ["a", "a", "b"], "reason": "why"} | details)
    return timeline


def test_a_long_table_is_thinned_evenly_and_parsed_once(folder, monkeypatch):
    reader = RecordReader(folder)
    add_steps(folder, range(3000))
    reader.read(STATUS)
    add_steps(folder, range(3000, 5003))
    record = reader.read(STATUS)
    assert [row["step"] for row in record.steps] == [*range(0, 5003, record.stride), 5002]
    assert PAGE_ROWS / 2 < len(record.steps) <= PAGE_ROWS
    parsed = []
    monkeypatch.setattr(json, "loads", parsed.append)
    reader.read(STATUS)
    assert len(parsed) < 5


def test_steps_that_are_computed_again_and_half_a_line_leave_no_trace(folder):
    reader = RecordReader(folder)
    add_steps(folder, range(4))
    reader.read(STATUS)
    folder.forget("steps", 1)
    add_steps(folder, range(2, 5), loss=2.0)
    folder.store.append("metrics/steps.jsonl", '{"step": 5, "lo')
    assert [row["loss"] for row in reader.read(STATUS).steps] == [1, 1, 2, 2, 2]
    folder.store.append("metrics/steps.jsonl", 'ss": NaN}\n')
    assert json.loads(encode(run_data(reader, STATUS, [], False)))["steps"]["loss"] == [-1, -1, -2, -2, -2, None]


def test_lanes_outlive_a_coordinator_and_end_with_a_killed_job():
    timeline = timeline_of(
        (100, "start", {}),
        (101, "started", {"replica": "r0"}),
        (102, "started", {"replica": "r1"}),
        (105, "joined", {"replica": "r0"}),
        (110, "takeover", {"adopted": ["r0"]}),
        (111, "joined", {"replica": "r0"}),
        (9000, "start", {"last_commit": 120}),
        (9001, "started", {"replica": "r0"}),
        (8000, "lost", {"replica": "r0"}),
    )
    lives = [(lane.name, lane.started, lane.joined, lane.ended, lane.end) for lane in timeline.lanes]
    assert lives == [("r0", 1, 5, 20, ""), ("r1", 2, None, 10, "left"), ("r0", 21, None, 21, "lost")]
    assert (timeline.lanes[0].hosts, timeline.lanes[0].shards) == (["a", "b"], 3)
    assert [(mark.seconds, mark.text) for mark in timeline.marks] == [(10, "takeover"), (20, "resumed")]


def test_many_lost_replicas_do_not_displace_a_living_one():
    lost = [(at, event, {"replica": f"r{at}"}) for at in range(1, 1000) for event in ("started", "lost")]
    timeline = timeline_of((0, "started", {"replica": "r0"}), *lost)
    assert timeline.lanes[0].name == "r0" and len(timeline.lanes) < 300 and timeline.replicas == 1000


@pytest.mark.slow
def test_the_page_of_a_private_run_depends_only_on_its_status(copied, folder):
    assert run_data(RecordReader(copied), STATUS, [], True) == run_data(RecordReader(folder), STATUS, [], True)


@pytest.mark.slow
def test_the_server_lists_and_compares_the_runs_of_its_folder_and_no_others(copied, other, built):
    with serving(Pages(copied.output_dir).load) as url:
        assert [run["name"] for run in json.load(get(f"{url}page.json"))["listing"]] == ["other", "tiny"]
        both = json.load(get(f"{url}page.json?run=tiny&run=other"))
        assert both["differences"] == [["seed", str(copied.config().seed), "77"]]
        assert both["runs"][0]["steps"]["loss"] == [row["loss"] for row in copied.rows("steps")]
        with pytest.raises(HTTPError) as refused:
            get(f"{url}page.json?run={built.folder.address}")
        assert b"no run" in refused.value.read()
        with pytest.raises(ResourceError), serving(bytes, urlsplit(url).port):
            pass


def test_lists_and_pages_tell_runs_apart(copied):
    copied.write_state({"state": "done", "text": "done", "at": "2026-03-15T12:00:00+00:00"})
    pages = Pages(copied.output_dir)
    (line,) = json.loads(pages.load([]))["listing"]
    (page,) = json.loads(pages.load(["tiny"]))["runs"]
    for run in (line, page):
        assert run["date"].startswith("2026-03-1") and run["model"] == copied.config().model
        assert f"{copied.last('evaluations')['loss']:.4f}" in run["held_out"]
    assert dict(page["config"])["max_steps"] == str(copied.config().max_steps)
    assert page["steps"]["learning_rate"] == [row["learning_rate"] for row in copied.rows("steps")]


def test_a_resumed_run_shows_its_step_and_no_credentials_and_commands_for_a_laptop(folder):
    add_steps(folder, range(4))
    starting = RunStatus("r", "starting", 1, (), Progress(0, 9), {})
    config = {"model": "/runs/r/inputs/zoray-upload/m", "task": {"train": ["https://me:secret@host/rows?key=secret"]}}
    page = run_data(RecordReader(folder), starting, live_commands("r", "head:8265"), False, config)
    assert (page["position"], page["model"]) == ("4/9", "./m") and b"secret" not in encode(page)
    assert "zoray stop r --address head:8265" in page["commands"]
    assert "config" not in run_data(RecordReader(folder), starting, [], True, config)


def test_inputs_are_compared_by_content(copied, other):
    def differing():
        return {key for key, *_ in differences([flat_keys(copied), flat_keys(other)])} - {"seed"}

    for run in (copied, other):
        kept = run.path / "inputs" / "zoray-upload"
        kept.mkdir(parents=True)
        (kept / "rewards.py").write_text("")
        rows = shutil.copy(run.config().task.train, kept / f"{run.name}.jsonl")
        run.write_config(run.config([f"task.train={rows}", f"task.functions_dir={kept}"]))
        run.append("evaluations", run.last("evaluations") | {"data": "first"})
    assert differing() == set()
    (kept / "rewards.py").write_text("BONUS = 1")
    other.append("evaluations", other.last("evaluations") | {"data": "second"})
    assert differing() == {"(code)", "(held-out tokens)"}


@pytest.mark.slow
def test_a_file_keeps_any_text_inside_its_data(copied, tmp_path):
    texts = {"best_completion": "</script><!-- $data", "worst_completion": "\ud83d"}
    copied.append("steps", copied.last("steps") | texts)
    plot(copied.address, tmp_path / "a.html", "runs")
    data = re.search(r'application/json">(.*?)</script>', (tmp_path / "a.html").read_text())[1]
    assert [each["text"] for each in json.loads(data)["runs"][0]["completions"]] == ["</script><!-- $data", r"\ud83d"]
    with pytest.raises(RunError):
        plot(copied.address, tmp_path / "missing" / "a.html", "runs")


@pytest.mark.slow
def test_a_picture_of_two_runs_names_what_differs(copied, other, tmp_path, capsys):
    plot("tiny", tmp_path / "both.png", copied.output_dir, ["other"])
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[:-1]] == ["key", "seed"]
    assert (tmp_path / "both.png").read_bytes().startswith(b"\x89PNG")
