"""Runs in a bucket on a real Ray: under faults, and through the commands."""

import asyncio
import json
import os
import shutil
import signal
from pathlib import Path

import pytest
import ray
from typer.testing import CliRunner

from actors.cluster.pool import ReplicaPool
from actors.coordinator.coordinator import Coordinator
from actors.coordinator.supervision.in_process import run_here
from actors.coordinator.supervision.supervisor import Supervisor
from launch.cli import app
from launch.control import Run
from launch.inputs import with_inputs_in_bucket
from launch.serving.served import Served
from tests.support.bucket import seaweed
from tests.support.bucket.proxy import Request, error
from tests.support.commands import read_until, running_ray, start, zoray
from tests.support.ray_runs import flip, until, until_active
from tests.support.run_builder import build_run, write_config
from zoray.data.source import find_files, read_rows
from zoray.errors import RunError
from zoray.ledger.store.objects import Objects
from zoray.run.folder import RunFolder, StorageError
from zoray.run_file.load import load
from zoray.system.files import local_copy

pytestmark = pytest.mark.slow

ADAMW = {"estimator": "backprop", "optimizer": "adamw", "trainable": {"lora": {"r": 2}}}


@pytest.fixture(scope="module")
def pool(endpoint):
    with running_ray(cpus=6), ReplicaPool(embedded=True) as pool:
        yield pool


def command(*words):
    return CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False).stdout


def head_of(address):
    with RunFolder(address).store.open_ledger() as ledger:
        return ledger.next_step, ledger.head


def undisturbed(path, steps, pool):
    config = load(path, [f"max_steps={steps}", "replicas=1"])
    folder = RunFolder.create(config, "")
    run_here(config, folder, pool)
    return head_of(folder.address)


@pytest.mark.release
def test_an_outage_a_snapshot_and_a_rewind_never_block_the_event_loop(runs, proxy, pool, tmp_path, monkeypatch):
    path = write_config(tmp_path, max_steps=16, save_steps=2, replicas=2, **ADAMW)
    config = load(path, [f"output_dir={runs}", "report_to=tensorboard"])
    folder = RunFolder.create(config, "")
    request = Objects._repeated
    on_loop = []
    monkeypatch.setattr(
        Objects, "_repeated", lambda *call: on_loop.append(asyncio._get_running_loop()) or request(*call)
    )

    class Disturbed(Coordinator):
        async def report(self, record):
            await super().report(record)
            if self.state.counters.rewinds:
                return
            if record.step == 1:
                await until_active(self, 2)
                proxy.rule = lambda request: error(503, "SlowDown") if "/ledger/" in request.path else request.forward()
                self.outage = asyncio.create_task(self.end_outage())
            if record.step == 8:
                await self.fleet.links["r1"].actors[0].__ray_call__.remote(flip)

        async def end_outage(self):
            await until(lambda: "SlowDown" in self.progress().activity)
            proxy.rule = Request.forward

    monkeypatch.setattr("actors.coordinator.supervision.in_process.Coordinator", Disturbed)
    status = run_here(config, folder, pool)
    monkeypatch.setattr("actors.coordinator.supervision.in_process.Coordinator", Coordinator)
    assert (status.state, status.faults["rewinds"]) == ("done", 1) and not any(on_loop)
    assert head_of(folder.address) == undisturbed(path, 16, pool)
    assert [row["step"] for row in folder.scan("steps")] == list(range(16))
    assert "loaded the snapshot" in command("logs", folder.address) and folder.store.names("tensorboard")


@pytest.mark.release
def test_a_killed_and_a_frozen_coordinator_are_replaced(runs, pool, tmp_path, monkeypatch):
    path = write_config(tmp_path, max_steps=100_000, replicas=1)
    config = load(path, [f"output_dir={runs}"])
    folder = RunFolder.create(config, "")
    kill = ray.kill
    pids = set()

    def faults():
        os.kill(folder.read_state()["pid"], signal.SIGKILL)
        yield 2
        frozen = folder.read_state()["pid"]
        spared = []
        monkeypatch.setattr(ray, "kill", spared.append)  # as if it were cut off
        os.kill(frozen, signal.SIGSTOP)
        yield 3
        monkeypatch.setattr(ray, "kill", kill)
        os.kill(frozen, signal.SIGCONT)
        while ray.get(spared[0].status.remote()).text is None:
            pass
        kill(spared[0])
        Run(folder.address).stop()
        yield None

    def show(status):
        nonlocal epoch
        pids.update(pid for replica in status.replicas for pid in replica.pids)
        if status.state == "running" and status.progress.loss and folder.read_state().get("epoch", 0) == epoch:
            epoch = next(script)

    script = faults()
    epoch = 1
    with folder.store.lock() as lock, Supervisor(folder, config, lock, True, show) as supervisor:
        supervisor.prepare()
        finish = supervisor.run()
    assert finish.reason == RunFolder(folder.address).read_state()["state"] == "stopped" and len(pids) == 1
    assert head_of(folder.address) == undisturbed(path, finish.step, pool)


@pytest.mark.release
def test_a_killed_run_goes_on_where_only_its_address_is_known(runs, pool, tmp_path, monkeypatch):
    here = tmp_path / "here"
    task = {"prompt": "{text}", "reward": "mine.rewards:length", "max_new_tokens": 2, "max_length": 32}
    # At the tests' usual rate, the reward falls to 0, and the run ends with an error.
    path = write_config(here, kind="reward", task=task, learning_rate=1e-6, max_steps=100_000, replicas=1)
    (here / "mine").mkdir()
    reward = "def length(completions, **columns):\n    from .count import count\n    return count(completions)\n"
    (here / "mine" / "rewards.py").write_text(reward)
    (here / "mine" / "count.py").write_text("def count(texts):\n    return [float(len(text)) for text in texts]\n")
    (here / "secret.py").touch()
    address = f"{runs}/tiny"
    with start(here, "train", path.name, f"output_dir={runs}") as process:
        try:
            read_until(process, "step 0: held-out")
            assert json.loads(command("status", address, "--json"))["state"] == "running"
            with pytest.raises(RunError, match="is being written"):
                command("resume", address)
        finally:
            process.kill()
    steps = head_of(address)[0] + 3
    expected = undisturbed(path, steps, pool)
    shutil.rmtree(here)
    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "another"))
    resumed = zoray(tmp_path, "resume", address, f"max_steps={steps}")
    assert resumed.returncode == 0, resumed.stdout + resumed.stderr
    assert head_of(address) == expected and "verified" in command("verify", address)
    assert not any("secret" in name for name in Objects(runs).sizes())
    assert sorted(os.listdir(tmp_path)) == ["another", "cache"]


@pytest.mark.release
def test_a_copy_serves_every_command_and_comes_back_the_same(runs, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    built = build_run(tmp_path / "here", snapshots=(6,), **ADAMW)
    built.folder.write_state({"state": "done", "text": "all steps are committed"})
    built.folder.store.create("more/record", b"kept")
    local = built.folder.address
    remote = f"{runs}/tiny"
    command("copy", local, "--to", remote)
    for verb in ("status", "watch", "ledger", "eval", "resume"):
        assert command(verb, remote) == command(verb, local).replace(local, remote), verb
    uploaded = RunFolder.find(remote, runs).config().model  # `eval` has downloaded it, so it is checked too
    assert command("verify", remote) == command("verify", local).replace(built.config.model, uploaded).replace(
        local, remote
    )
    assert command("list", "--output-dir", runs) == command("list", "--output-dir", built.output_dir)
    assert command("logs", remote, "--follow") == built.folder.log.read_text()
    assert Path(command("plot", remote).strip()).is_file()
    for run, to in ((local, "a"), (remote, "b")):
        command("export", run, "--to", to)
    assert Path("a/model.safetensors").read_bytes() == Path("b/model.safetensors").read_bytes()
    served = Served("tiny", runs)
    served.follow()
    assert served.version == "tiny@6"
    with pytest.raises(RunError, match="exists already"):
        command("copy", local, "--to", remote)
    command("copy", remote, "--to", "back")
    for file in Path(local).rglob("*"):
        if file.is_file() and file.name not in ("config.yaml", ".id"):
            assert file.read_bytes() == ("back" / file.relative_to(local)).read_bytes(), file
    assert Path("back/.id").read_bytes() != Path(local, ".id").read_bytes()


@pytest.mark.release
def test_a_start_that_was_killed_or_has_failed_leaves_its_name_free(runs, tmp_path, monkeypatch):
    def fail(config):
        raise RunError("no Ray")

    path = write_config(tmp_path, output_dir=runs)
    RunFolder.create(load(path), "").store.lock().acquire().release()
    monkeypatch.setattr("launch.training.train.connect", fail)
    for options in (["--or-resume"], [], ["--or-resume"]):
        with pytest.raises(RunError, match="no Ray"):
            command("train", path, *options)
        assert Objects(f"{runs}/tiny").sizes() == {}


@pytest.mark.release
def test_folders_patterns_and_lists_are_uploaded_once_and_read_the_same(runs, proxy, tmp_path):
    for name in ("a/one.jsonl", "a/two.jsonl", "a/key.pem", "b/part-1.jsonl", "b/other.jsonl", "c/é #1.jsonl", "bases"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(json.dumps({"text": name}) + "\n")
    task = {"train": ["a", "b/part-*", "c/é #1.jsonl"]}
    config = load(write_config(tmp_path, task=task, trainable={"subspace": {"file": "bases"}}))
    moved = with_inputs_in_bucket(config, runs)
    here, there = (
        [row for row, _ in read_rows(find_files(run.task.train), {"text": "text"})] for run in (config, moved)
    )
    assert here == there and len(here) == 4 and all(path.startswith(runs) for path in moved.files)
    assert Path(local_copy(*moved.trainable_rule.files)).read_bytes() == (tmp_path / "bases").read_bytes()
    assert not [name for name in Objects(runs).sizes() if name.endswith(("key.pem", "other.jsonl"))]
    proxy.requests.clear()
    assert with_inputs_in_bucket(config, runs) == moved and not any("PUT" in request for request in proxy.requests)


@pytest.mark.parametrize("user", ["reader", "stranger"])
def test_denied_access_is_reported_before_anything_starts(runs, proxy, tmp_path, monkeypatch, user):
    for name, value in seaweed.environment(proxy.server_port, user).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("launch.training.train.connect", lambda _: pytest.fail("Ray is started"))
    with pytest.raises(StorageError, match=f"(?s)denied.*{runs}.*credentials"):
        command("train", write_config(tmp_path), f"output_dir={runs}")
