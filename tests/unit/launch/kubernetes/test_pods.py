"""The parts of a plain run's pods, and of `zoray upload` and `--kubernetes`, that need no cluster."""

from __future__ import annotations

import io
import json
import os
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from actors.metrics.status import Progress, RunStatus
from actors.storage.scaling import record_scaling
from launch.cli import app
from launch.kubernetes import archive, follower
from tests.support.run_builder import build_run
from zoray.errors import ConfigError, DataError, ResourceError, RunError
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

KUBECTL = """#!/bin/sh
shift
case "$1 $2" in
    "create "*) touch "$VOLUME.pod"; echo pod/copy ;;
    "delete "*) rm "$VOLUME.pod" ;;
    "get pod/"*) echo "$POD" ;;
    "exec "*) while [ "$1" != -- ]; do shift; done; shift; cd "$VOLUME" && exec "$@" ;;
esac
"""
"""Stands for a cluster whose pods are processes in the folder $VOLUME."""


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The cluster's volume. The working directory is an empty laptop."""
    for folder in ("volume", "laptop", "bin"):
        (tmp_path / folder).mkdir()
    (tmp_path / "bin" / "kubectl").write_text(KUBECTL)
    (tmp_path / "bin" / "kubectl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("VOLUME", str(tmp_path / "volume"))
    monkeypatch.setenv("POD", json.dumps({"status": {"phase": "Running"}}))
    monkeypatch.chdir(tmp_path / "laptop")
    return tmp_path / "volume"


def zoray(*words: str) -> str:
    return CliRunner().invoke(app, words, catch_exceptions=False).stdout


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def contents(folder: Path) -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def run_file(train: str, **keys: Any) -> str:
    return yaml.safe_dump({"model": "a/model", "task": {"kind": "causal_lm", "train": train}, "max_steps": 1, **keys})


@pytest.mark.slow
def test_upload_puts_files_where_the_rendered_run_looks_and_overwrites_nothing(volume: Path) -> None:
    files = {f"my data/$a-{number}.jsonl": json.dumps({"text": f"row {number}"}) for number in (1, 2)}
    files |= {"scores.py": "3", "more/helper.py": "4"}
    config = run_file("my data/$a-*.jsonl", objective="scores:margin", method="mezo", learning_rate=1e-3)
    write({f"project/{name}": text for name, text in (files | {"run.yaml": config, "other.txt": ""}).items()})
    zoray("upload", "project/run.yaml", "--also", "project/more")
    assert contents(volume) == files
    config_map = next(yaml.safe_load_all(zoray("render", "project/run.yaml", "--memory=1Gi")))
    assert len(list(volume.glob(yaml.safe_load(config_map["data"]["run.yaml"])["task"]["train"]))) == 2

    write({"project/scores.py": "changed"})
    with pytest.raises(DataError, match=r"scores\.py"):
        zoray("upload", "project/run.yaml")
    assert contents(volume) == files
    zoray("upload", "project/run.yaml", "--replace")
    assert contents(volume) == files | {"scores.py": "changed"}
    assert not volume.with_suffix(".pod").exists()


def test_a_file_from_elsewhere_is_not_uploaded(volume: Path) -> None:
    write({"../far.jsonl": "", "run.yaml": run_file(str(volume.parent / "far.jsonl"))})
    with pytest.raises(DataError, match=r"far\.jsonl"):
        zoray("upload", "run.yaml")


def test_an_image_that_cannot_be_pulled_is_an_error_at_once(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = {"waiting": {"reason": "ImagePullBackOff", "message": "no such tag"}}
    monkeypatch.setenv("POD", json.dumps({"status": {"phase": "Pending", "containerStatuses": [{"state": state}]}}))
    with pytest.raises(ResourceError, match=r"mine:1.*no such tag"):
        zoray("export", "a", "--kubernetes", "--to", "model", "--image", "mine:1")
    assert not volume.with_suffix(".pod").exists() and not Path("model").exists()


def test_export_leaves_a_folder_with_files_alone(volume: Path) -> None:
    write({"model/mine": "1"})
    with pytest.raises(RunError, match="not empty"):
        zoray("export", "a", "--kubernetes", "--to", "model")
    assert contents(Path("model")) == {"mine": "1"}


def test_a_stream_that_breaks_anywhere_leaves_nothing(volume: Path) -> None:
    write({"a": "1" * 600, "b/c": "2"})
    stream = io.BytesIO()
    archive.send(archive.files_in(Path(), ""), stream)
    whole = stream.getvalue()
    for end in range(0, whole.index(b".end-of-stream"), 256):
        with pytest.raises(ResourceError, match="broke"):
            archive.receive(io.BytesIO(whole[:end]), volume)
        assert not list(volume.iterdir())
    archive.receive(io.BytesIO(whole), volume)
    assert contents(volume) == contents(Path())


def test_a_stream_cannot_write_outside_its_folder(volume: Path) -> None:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("../../outside"))
    with pytest.raises(ResourceError, match="outside"):
        archive.receive(io.BytesIO(stream.getvalue()), volume)
    assert not (volume.parent / "outside").exists()


class World:
    """A Deployment and a run, as the head's pod sees them."""

    def __init__(self) -> None:
        self.pods = 1
        self.replicas = 0
        self.targets: list[int] = []

    def workers(self) -> int:
        return self.pods

    def scale_workers(self, pods: int) -> None:
        self.pods = pods

    def status(self) -> Any:
        return RunStatus("r", "running", self.replicas, (), Progress(0, 1, replicas=self.replicas), {})

    def scale(self, target: int) -> None:
        self.targets.append(target)


def test_a_new_head_follows_its_pods_from_the_size_that_the_run_had(tmp_path, monkeypatch):
    world: Any = World()
    monkeypatch.setattr(follower, "RunClient", lambda _: world)
    keys = {"replicas": 2, "output_dir": str(tmp_path), "run_name": "a"}
    config = RunConfig.model_validate(yaml.safe_load(run_file("t.jsonl", **keys)))
    folder = RunFolder.create(config, "")
    folder.store.create_ledger({"run_seed": 0}).close()
    record_scaling(folder, 0, 5, None)

    def new_head(job, config):
        monkeypatch.setenv("ZORAY_JOB_UID", job)
        follower.PodFollower(world, config, 1, tmp_path / "job").look()
        return world.pods, world.targets

    assert new_head("first", config) == (5, [])
    world.pods = 2  # while there is no head
    assert new_head("first", config) == (2, [2])
    world.pods = 0
    assert new_head("second", config.model_copy(update={"replicas": 3})) == (3, [2])


@pytest.mark.slow
def test_logs_reads_a_volume(volume):
    write({f"{volume}/runs/a/config.yaml": "", f"{volume}/runs/a/log.txt": "one\n"})
    assert zoray("logs", "a", "--kubernetes") == "one\n" and not volume.with_suffix(".pod").exists()


@pytest.mark.release
def test_export_on_kubernetes_brings_what_a_local_export_writes(volume):
    run = build_run(volume, max_steps=1)
    words = [run.name, f"--output-dir={run.output_dir}", "--step=1"]
    zoray("export", *words, "--kubernetes", "--to", "new")
    zoray("export", *words, "--to", "old")
    assert Path("new/model.safetensors").read_bytes() == Path("old/model.safetensors").read_bytes()


@pytest.mark.parametrize(
    ("words", "where"),
    [
        (["export", "a", "--to", "model", "--namespace", "mine"], "--namespace"),
        (["logs", "a", "--service-account", "mine"], "--service-account"),
        (["export", "s3://bucket/a", "--to", "model", "--kubernetes"], "--kubernetes"),
        (["export", "a", "--to", "s3://bucket/model", "--kubernetes"], "--to"),
        (["logs", "a", "--kubernetes", "--follow"], "--follow"),
    ],
)
def test_an_option_that_would_have_no_effect_on_a_pod_is_refused(words, where, volume):
    with pytest.raises(ConfigError) as refused:
        zoray(*words)
    assert refused.value.where == where


def test_the_run_follows_its_pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world: Any = World()
    monkeypatch.setattr(follower, "RunClient", lambda _: world)
    config = RunConfig.model_validate(yaml.safe_load(run_file("t.jsonl", replicas=6, gpus_per_replica=0.5)))

    def new_head(job: str) -> follower.PodFollower:
        monkeypatch.setenv("ZORAY_JOB_UID", job)
        head = follower.PodFollower(world, config, 1, tmp_path / "job")
        head.look()
        return head

    head = new_head("first")
    assert (world.pods, world.targets) == (3, [])
    world.replicas = 6
    world.pods = 1
    head.look()
    assert world.targets == []  # the replicas of the pods that end have to leave first
    world.replicas = 2
    head.look()
    head.look()
    assert world.targets == [2]

    new_head("first")
    assert (world.pods, world.targets) == (1, [2, 2])  # this run has no folder, and so begins with 6 again
    world.pods = 0
    new_head("second")
    assert world.pods == 3
