"""Sharded replicas of two real processes (see `shards.py`), and how processes find and lose each other."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors.replica.actor import ReplicaActor
from tests.support.families import FAMILIES, make_family
from tests.support.sharded import run_checks
from tests.support.tiny_models import TinyModel
from zoray.errors import ModelError, ResourceError
from zoray.schema import RunConfig
from zoray.shards.process_group import peer_failed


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

    monkeypatch.setattr("zoray.model.weights.source.load_tokenizer", fail)
    monkeypatch.setattr("torch.set_num_threads", lambda count: None)
    task, memory = {"kind": "causal_lm", "train": "t"}, {"kind": "zero3", "shards": 2}
    config = RunConfig.model_validate({"model": "m", "max_steps": 1, "task": task, "memory": memory})
    with pytest.raises(ResourceError, match=words):
        ReplicaActor().load("r0", config, "snapshots")
