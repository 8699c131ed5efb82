"""Sharded replicas of two real processes (see `shards.py`), and how processes find and lose each other."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from actors.replica import ReplicaActor
from tests.commands import PYTHON
from tests.conftest import TinyModel
from tests.unit.families import FAMILIES, make_family
from zoray._core.memory.process_group import Rendezvous, peer_failed
from zoray._core.schema import RunConfig
from zoray.errors import ModelError, ResourceError

ROOT = Path(__file__).resolve().parents[2]


def start(*words: object, env: Mapping[str, str] | None = None) -> subprocess.Popen[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **(env or {})}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([*PYTHON, *map(str, words)], cwd=ROOT, env=environment, text=True, **output)  # type: ignore[call-overload,no-any-return]


def outputs(processes: list[subprocess.Popen[str]]) -> list[str]:
    """What processes print until they end."""
    try:
        return [process.communicate(timeout=240)[0] for process in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()


def run_checks(tiny_model: TinyModel, folder: Path, size: int, device: str) -> None:
    """Let the processes of a sharded replica check themselves."""
    for kind in ("gpt2", "llama", "mixtral"):
        tiny_model(kind, folder)
    rendezvous = Rendezvous("127.0.0.1")
    command = ("-m", "tests.unit.shards")
    for text in outputs([start(*command, rank, size, rendezvous.address, folder, device) for rank in range(size)]):
        assert "all checks passed" in text, text[-6000:]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_sharded_replica_computes_the_same_as_a_resident_one(tiny_model: TinyModel, tmp_path: Path) -> None:
    pytest.importorskip("deepspeed", reason="DeepSpeed is not installed (the extra zero3)")
    run_checks(tiny_model, tmp_path, 2, "cpu")


@pytest.mark.release
def test_every_family_computes_the_same_on_shards(tiny_model: TinyModel, tmp_path: Path) -> None:
    for family in FAMILIES:
        make_family(family, tmp_path / "families" / family)
    run_checks(tiny_model, tmp_path / "families", 2, "cpu")


def test_an_error_of_the_model_is_no_dead_peer() -> None:
    assert not peer_failed(RuntimeError("mat1 and mat2 shapes cannot be multiplied"))


@pytest.mark.parametrize(
    ("cause", "words"),
    [
        (
            RuntimeError("[gloo/transport/tcp/pair.cc:534] Connection closed by peer"),
            "process 0 of 2 has lost the others",
        ),
        (MemoryError(), "not enough memory for replica r0, process 0 of 2, loading the model"),
    ],
)
def test_a_model_is_not_blamed_for_a_lost_process_or_a_lack_of_memory(
    cause: Exception, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a replica is replaced. An error of the model would end the run."""

    def fail(config: RunConfig) -> None:
        raise ModelError("The tokenizer cannot be loaded.") from cause

    monkeypatch.setattr("zoray._core.models.source.load_tokenizer", fail)
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    task, memory = {"kind": "causal_lm", "train": "t"}, {"kind": "zero3", "shards": 2}
    config = RunConfig.model_validate({"model": "m", "max_steps": 1, "task": task, "memory": memory})
    with pytest.raises(ResourceError, match=words):
        ReplicaActor().load("r0", config, "snapshots")
