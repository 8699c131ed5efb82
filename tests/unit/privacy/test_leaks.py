"""What a private run gives away beside its sums: no times, no memory, no key or rows in uploads, no cells in logs."""

import json
import logging
import math
import stat
import sys
import time
import traceback
from dataclasses import replace
from types import SimpleNamespace
from zipfile import ZipFile

import pytest
import torch
import yaml
from prometheus_client import generate_latest

from actors.membership.roster import Membership
from actors.metrics.describe import describe_progress
from actors.metrics.exporter import Exporter
from actors.metrics.journal import Journal
from actors.metrics.status import Progress
from actors.metrics.trackers import Trackers
from actors.protocol.member import Member
from actors.protocol.messages import Item
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from actors.protocol.wire import decode_reply, encode_request
from actors.replica import redaction
from actors.replica.actor import ReplicaActor
from actors.replica.redaction import redaction_for
from actors.storage.run_log import LogReader
from launch.jobs.job_client import JobServer
from launch.jobs.package import describe_paths
from launch.jobs.submit import resume, submit
from launch.kubernetes.transfer import _files_to_upload
from launch.runtime.preflight import check_inputs
from launch.stored.summary import stored_status
from launch.terminal.view import facts, line
from launch.watching.plot import plot
from tests.support.journal import record
from tests.support.paths import ROOT
from tests.support.simulation.model import spsa
from tests.support.tiny_models import SENTENCES
from zoray.errors import ConfigError, DataError
from zoray.model.weights.source import load_tokenizer
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder
from zoray.run_file.load import load
from zoray.step.loading.task import load_task
from zoray.step.records import Kind

MODEL = str(ROOT / "tests" / "model")
SECRET = "Jane-Roe"
TEMPLATE = (
    "{% for m in messages %}{{ m['role'] }}: {{ m['content'] }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


@pytest.fixture
def project(tmp_path):
    """A folder with a private run's file, its key, its data and some code."""
    folder = tmp_path / "project"
    (folder / "data").mkdir(parents=True)
    write_rows(folder / "data" / "notes [1].jsonl", [f"{SENTENCES[row % 7]} {row}" for row in range(200)])
    make_key(str(folder / "secret"))
    (folder / "code.py").write_text("")
    keys = {
        "model": MODEL,
        "task": {"kind": "causal_lm", "prompt": "Note:", "train": "data", "max_length": 32},
        "optimizer": "adamw",
        "batch_size": 4,
        "max_steps": 20,
        "run_name": "r",
        "output_dir": str(tmp_path / "runs"),
        "privacy": {"epsilon": 3, "key": "secret"},
    }
    (folder / "run.yaml").write_text(yaml.safe_dump(keys))
    return folder


def write_rows(path, cells):
    path.write_text("".join(json.dumps({"text": cell}) + "\n" for cell in cells))


def reported(config, slow_step, steps=20):
    """Return the journal of a run in which one step takes longer than the others."""
    folder = RunFolder.create(config, "r")
    journal = Journal(folder, Exporter("r", "m", steps), steps, Trackers(config, folder), private=True)
    journal.begin(0, "", 0.0)
    for step in range(steps):
        seconds = 7.0 if step == slow_step else 2.0
        times = {"decided": 10 + seconds, "durable": 10.5 + seconds, "probe_seconds": seconds}
        journal.report(record(step, epsilons=(0.1 * step,), **times))
    journal.say("the last line")
    journal.close()
    return journal


def test_nothing_that_is_reported_depends_on_the_time_of_a_pass(project, tmp_path, monkeypatch):
    def outputs(slow_step):
        monkeypatch.setattr(time, "time", lambda: 1.8e9 + (slow_step or 0))
        journal = reported(load(project / "run.yaml", [f"output_dir={tmp_path}/{slow_step}"]), slow_step)
        metrics = generate_latest(journal.exporter.registry).decode().splitlines()
        return (
            (journal.folder.path / "metrics/steps.jsonl").read_text(),
            journal.folder.log.read_text(),
            [text for text in metrics if "coordinator_memory" not in text],
            repr(journal.progress),
        )

    assert outputs(None) == outputs(13)


def test_the_first_passes_give_no_estimate_of_the_time_left():
    settings = Settings(max_steps=100, committer=spsa(2), learning_rate=lambda step: 0.5)
    state = replace(
        initial_state(settings, 0, bytes(32)), members={"r0": Member(held=0)}, durations={Kind.PASS: (9, 1)}
    )
    members = Membership(1)
    public, private = (describe_progress(Progress(0, 100, hides_times=on), members, state, "") for on in (False, True))
    assert public.remaining > 0 and private.remaining is None


def test_the_status_works_without_times(project):
    journal = reported(load(project / "run.yaml"), None, steps=3)
    progress = replace(journal.progress, activity="training")
    assert line(progress) == "step 3/3  epsilon 0.2 spent"
    assert [label for label, _ in facts(progress)] == ["epsilon", "exchanged"]
    stored = stored_status(journal.folder).progress
    assert (stored.epsilon, stored.goodput) == (0.2, None)
    assert LogReader(journal.folder).new_lines()[-1] == ("INFO", "the last line")
    assert ":" not in journal.folder.log.read_text().replace("--:--:--", "")
    metric = journal.exporter.registry.get_sample_value
    assert 0 <= time.time() - metric("zoray_last_commit_timestamp_seconds", {"run": "r"}) < 900, "no false stall"
    assert metric("zoray_step_duration_seconds_count", {"run": "r"}) == 0, "by which the alert waits for an hour"


@pytest.mark.slow
def test_the_plot_and_tensorboard_work_without_times(project):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    journal = reported(load(project / "run.yaml", ["report_to=tensorboard"]), 3)
    assert journal.progress.warnings == ()
    events = EventAccumulator(str(journal.folder.path / "tensorboard")).Reload()
    assert [(event.step, event.wall_time) for event in events.Scalars("train/learning_rate")] == [(10, 0), (20, 0)]
    assert [tag for tag in events.Tags()["scalars"] if "second" in tag] == ["time/commit_seconds"]
    plot(journal.folder.address, None, "runs")
    assert (journal.folder.path / "plot.png").read_bytes().startswith(b"\x89PNG")


def test_a_remote_tracker_works_and_gets_a_warning(project, monkeypatch):
    steps = []
    tracker = SimpleNamespace(log=lambda values, step: steps.append(step), run=SimpleNamespace())
    tracker.run.finish = lambda exit_code: None
    monkeypatch.setattr(Trackers, "_start", lambda *_: tracker)
    (warning,) = reported(load(project / "run.yaml", ["report_to=wandb"]), None).progress.warnings
    assert warning.startswith("wandb") and steps == [10, 20]


@pytest.mark.parametrize(("took", "ends_after"), [(0.1, 30), (29.0, 30), (31.0, 60)])
def test_a_pass_waits_for_a_multiple_of_its_fixed_time(took, ends_after, project, tmp_path, monkeypatch):
    waits = []
    monkeypatch.setattr(redaction, "time", SimpleNamespace(perf_counter=lambda: 100.0, sleep=waits.append))
    redaction_for(load(project / "run.yaml", ["privacy.pass_seconds=30"])).pad_duration(5, took)
    assert took + sum(waits) == pytest.approx(ends_after)
    logged = (tmp_path / "cache/logs/replicas.log").read_text()
    assert f"{took:.3f} s" in logged and ("pass_seconds" in logged) == (took > 30)


@pytest.mark.release
def test_a_replica_tells_neither_its_time_nor_its_memory(project, tmp_path):
    actor = ReplicaActor()
    try:
        overrides = ["privacy.pass_seconds=0.7", f"threads_per_replica={torch.get_num_threads()}"]
        actor.load("r0", load(project / "run.yaml", overrides), str(tmp_path))
        actor.join(actor.handshake(actor.make_trainable_file()).header, bytes(32), {})
        item = Item(Kind.PASS, 0)
        reply = decode_reply("r0", item, actor.work(encode_request(item, b"")))
    finally:
        logging.getLogger("zoray").removeHandler(actor._warnings)
    true_seconds = float((tmp_path / "cache/logs/replicas.log").read_text().split(" took ")[1].split()[0])
    assert reply.payload.probe_seconds >= 0.7 * math.ceil(true_seconds / 0.7) - 0.01
    assert actor.report()[0] == {}


@pytest.fixture
def uploaded(monkeypatch, tmp_path):
    """A function that returns the last job's command, and the files that Ray packs for it."""
    from ray._private.runtime_env.packaging import _zip_files

    jobs = []
    monkeypatch.setattr(
        JobServer, "history", lambda _: [("r", {"status": "FAILED", "metadata": job[1]}) for job in jobs]
    )
    monkeypatch.setattr("launch.jobs.package._ask_head", lambda _, paths, __: describe_paths(paths)["digests"])
    monkeypatch.setattr("launch.jobs.submit.code_at_head", lambda *_: None)
    monkeypatch.setattr(JobServer, "submit", lambda _, *job: jobs.append(job))
    monkeypatch.setattr("launch.jobs.submit.print_output", lambda *_: None)

    def uploaded():
        command, _, environment = jobs[-1]
        archive = tmp_path / "upload.zip"
        _zip_files(environment["working_dir"], environment.get("excludes", []), str(archive), include_gitignore=True)
        return command, {name for name in ZipFile(archive).namelist() if not name.endswith("/")}

    return uploaded


def test_submit_and_resume_leave_keys_and_private_data_here(project, uploaded, capsys):
    make_key(str(project / "old" / "other key"))
    (project / "link.jsonl").symlink_to(project / "data" / "notes [1].jsonl")
    (project / "linked").symlink_to(project / "secret")
    submit(str(project / "run.yaml"), [], "127.0.0.1:1", working_dir=project)
    command, files = uploaded()
    assert files == {"code.py", "run.yaml"}
    assert json.dumps(str(project / "data")) in command, "the cluster reads them where it reads the key"
    assert "secret" in capsys.readouterr().err
    resume("r", [], "127.0.0.1:1", working_dir=project)
    assert uploaded()[1] == files


def test_submit_leaves_the_data_of_sites_here(project, uploaded):
    overrides = ["privacy=null", "task.train=null", "sites={north: {train: 'data/*.jsonl'}}"]
    submit(str(project / "run.yaml"), overrides, "127.0.0.1:1", working_dir=project)
    assert uploaded()[1] == {"code.py", "run.yaml"}


@pytest.mark.parametrize("override", ["privacy=null", "privacy.key=/on/the/cluster"])
def test_data_that_a_run_needs_from_the_upload_go_along(override, project, uploaded, capsys):
    submit(str(project / "run.yaml"), [override], "127.0.0.1:1", working_dir=project)
    assert uploaded()[1] == {"code.py", "run.yaml", "data/notes [1].jsonl"}
    assert ("warning" in capsys.readouterr().err) == (override != "privacy=null")


def test_the_folder_of_a_key_is_no_working_dir(project, uploaded):
    with pytest.raises(ConfigError, match="never uploaded"):
        submit(str(project / "run.yaml"), [], "127.0.0.1:1", working_dir=project / "secret")


def test_upload_leaves_keys_and_the_data_of_sites_here(project, capsys):
    def names(*overrides):
        config = load(project / "run.yaml", ["model=on/hub", *overrides])
        return set(_files_to_upload(config, str(project / "run.yaml"), [project]))

    assert names() == {"code.py", "run.yaml", "data/notes [1].jsonl"}
    assert "warning" in capsys.readouterr().err
    assert names("task.train=null", "sites={north: {train: data}}") == {"code.py", "run.yaml"}


@pytest.mark.parametrize(
    ("overrides", "is_terminal", "is_shown"), [([], False, False), ([], True, True), (["privacy=null"], False, True)]
)
def test_only_a_terminal_sees_a_quoted_cell(overrides, is_terminal, is_shown, project, tmp_path, monkeypatch):
    (project / "data" / "notes [1].jsonl").write_text(json.dumps({"text": "a note", "label": SECRET}) + "\n")
    task = "task={kind: classification, train: data, prompt: '{text} is', label_words: {a: good, b: bad}}"
    config = load(project / "run.yaml", [task, *overrides])
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    with pytest.raises(DataError) as raised:
        check_inputs(config)
    assert (SECRET in "".join(traceback.format_exception(raised.value))) == is_shown
    assert is_shown or SECRET in (tmp_path / "cache/logs/replicas.log").read_text()


def test_no_other_user_can_read_cached_tokens_or_labels(project, tmp_path):
    (project / "data" / "notes [1].jsonl").write_text(
        "".join(json.dumps({"text": text, "label": row % 2}) + "\n" for row, text in enumerate(SENTENCES))
    )
    config = load(project / "run.yaml", ["task={kind: classification, train: data, labels: [a, b], max_length: 8}"])
    load_task(config, load_tokenizer(config))
    (index,) = (tmp_path / "cache").rglob("index.json")
    (part,) = index.parent.glob("?" * 64)
    assert {stat.S_IMODE(file.stat().st_mode) for file in (index, part)} == {0o600}
    assert {stat.S_IMODE(folder.stat().st_mode) for folder in (tmp_path / "cache").iterdir()} == {0o700}


def test_one_chat_among_plain_rows_does_not_show_in_the_header(project):
    def prompting(*cells):
        write_rows(project / "data" / "notes [1].jsonl", [*SENTENCES, *cells])
        config = load(project / "run.yaml", [f"task.chat_template={TEMPLATE}"])
        return load_task(config, load_tokenizer(config)).prompting

    assert prompting() == prompting([{"role": "assistant", "content": "a note"}]) is not None


def test_bases_from_a_file_get_a_warning(project):
    assert redaction_for(load(project / "run.yaml")).caveats() == []
    (project / "bases.safetensors").touch()
    spsa = ["optimizer=null", "method=mezo", "batch_size=null", "learning_rate=0.01"]
    config = load(project / "run.yaml", [*spsa, "trainable={subspace: {file: bases.safetensors}}"])
    (warning,) = redaction_for(config).caveats()
    assert "bases.safetensors" in warning and "public" in warning
