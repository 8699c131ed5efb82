"""Models of the hub: a run keeps the commit that it got. A cache on disk and a stand-in for the API are the hub."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from huggingface_hub.utils import httpx

from launch.results.export import export
from launch.results.verify import verify
from tests.support.configs import model_config
from tests.support.run_builder import build_run
from tests.support.tiny_models import make_model
from zoray.errors import LedgerError, ModelError, ResourceError
from zoray.model.weights.checkpoint import meta_model
from zoray.model.weights.digests import base_digest
from zoray.model.weights.source import Snapshot, find_snapshot, pin_revision
from zoray.step.engines.vllm_server import VllmServer
from zoray.step.loading.load import load_model

NAME, OLD, NEW = "some/model", "a" * 40, "b" * 40
VLLM = {"reward": "zoray.rewards:exact", "engine": "vllm", "max_new_tokens": 4}


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The cache's folder of a model with two commits; `main` is the older one."""
    folder = tmp_path / "hub" / "models--some--model"
    for commit, size in ((OLD, 0.02), (NEW, 0.03)):
        shutil.copytree(make_model("gpt2", tmp_path, initializer_range=size), folder / "snapshots" / commit)
    (folder / "refs").mkdir()
    (folder / "refs" / "main").write_text(OLD)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder.parent))
    return folder


def replies(monkeypatch: pytest.MonkeyPatch, *statuses: int, headers: Any = None) -> Mock:
    """Let the API reply with these statuses, one for each request. Return what the hub's client sleeps with."""
    waiting = iter(statuses)
    transport = httpx.MockTransport(lambda _: httpx.Response(next(waiting), headers=headers, json={"sha": NEW}))
    client = httpx.Client(transport=transport)
    monkeypatch.setattr("huggingface_hub.utils._http.get_session", lambda: client)
    monkeypatch.setattr("huggingface_hub.utils._http.time.sleep", sleep := Mock())
    monkeypatch.setattr("zoray.model.weights.source._confirmed", set())
    return sleep


@pytest.mark.slow
def test_a_run_keeps_its_commit(repository: Path, tmp_path: Path) -> None:
    revision = pin_revision(model_config(NAME)).revision
    assert revision == OLD
    run = build_run(tmp_path, base=NAME, revision=revision, trainable={"lora": {"r": 1}}, max_steps=1)
    (repository / "refs" / "main").write_text(NEW)
    assert pin_revision(model_config(NAME)).revision == NEW
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    assert json.loads((tmp_path / "out" / "adapter_config.json").read_text())["revision"] == OLD
    with pytest.raises(LedgerError, match="another base model"):
        verify("tiny", run.output_dir, ["revision=main"], check_base=True)


def test_a_busy_hub_is_asked_again(repository: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replies(monkeypatch, 429)
    assert find_snapshot(NAME, None) == Snapshot(OLD, only_in_cache=True)
    (repository / "snapshots" / OLD / "model.safetensors").unlink()
    replies(monkeypatch, 429, 503, 200)
    assert find_snapshot(NAME, None) == Snapshot(NEW, only_in_cache=False)
    replies(monkeypatch, 429, 429, 429)
    with pytest.raises(ModelError, match="429"):
        find_snapshot(NAME, None)
    replies(monkeypatch, 404)
    with pytest.raises(ModelError, match="v7") as raised:
        find_snapshot(NAME, "v7")
    assert "revision" in raised.value.where


@pytest.mark.parametrize("headers", [{"Retry-After": "40"}, {"RateLimit": '"api";r=0;t=40'}])
def test_a_busy_hub_gets_the_time_that_it_asks_for_and_is_no_wrong_model(headers, monkeypatch):
    sleep = replies(monkeypatch, 429, 429, 429, headers=headers)
    with pytest.raises(ResourceError):
        find_snapshot("nobody/nothing", None)
    assert [40 <= call.args[0] <= 41 for call in sleep.call_args_list] == [True, True]


def test_the_hub_is_asked_once_for_a_commit_and_always_for_a_branch(
    repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replies(monkeypatch, 200, 429)
    assert find_snapshot(NAME, NEW) == find_snapshot(NAME, NEW) == Snapshot(NEW, only_in_cache=False)
    assert find_snapshot(NAME, "main") == Snapshot(OLD, only_in_cache=True)


def test_vllm_knows_a_hub_model_by_its_commit(repository: Path) -> None:
    runs = [
        model_config(NAME, "reward", task=VLLM, trainable={"lora": {"r": 1}}, revision=name)
        for name in (None, OLD, NEW)
    ]
    main, old, new = (base_digest(load_model(run)) for run in runs)
    assert main == old != new


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gpus", "given", "expected"),
    [
        (0.5, [], ["--gpu-memory-utilization=0.45"]),
        (4, [], ["--tensor-parallel-size=4"]),
        (4, ["--pipeline-parallel-size=4"], ["--pipeline-parallel-size=4"]),
    ],
)
def test_vllm_gets_what_the_run_says(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gpus: float, given: Any, expected: list[str]
) -> None:
    """A script that notes its arguments stands for the Python that has vLLM."""
    script = tmp_path / "python"
    script.write_text(f'#!/bin/sh\n[ $1 = -c ] || printf "%s\\n" "$@" > {tmp_path}/arguments\n')
    script.chmod(0o755)
    monkeypatch.setenv("ZORAY_VLLM_PYTHON", str(script))
    keys = {"trainable": {"lora": {"r": 1}}, "dtype": "bfloat16", "trust_remote_code": True, "gpus_per_replica": gpus}
    with pytest.raises(ModelError, match="vLLM"):
        VllmServer(model_config(NAME, "reward", task={**VLLM, "engine_args": given}, revision=NEW, **keys), 2, 32)
    arguments = (tmp_path / "arguments").read_text().split()
    assert arguments[2:4] == ["serve", NAME]
    assert {f"--revision={NEW}", "--trust-remote-code"} <= set(arguments)
    assert [word for word in arguments if "parallel" in word or "gpu" in word] == expected


@pytest.mark.slow
def test_an_adapter_is_verified_and_exported_without_a_download(repository: Path, tmp_path: Path) -> None:
    run = build_run(tmp_path, base=NAME, revision=OLD, trainable={"lora": {"r": 1}}, max_steps=1)
    (repository / "snapshots" / OLD / "model.safetensors").unlink()
    verify("tiny", run.output_dir)
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    assert json.loads((tmp_path / "out" / "adapter_config.json").read_text())["base_model_name_or_path"] == NAME


@pytest.mark.slow
def test_a_model_without_weights_has_the_remote_code_of_its_commit(repository: Path) -> None:
    for commit in (OLD, NEW):
        folder = repository / "snapshots" / commit
        code = f"from transformers import GPT2LMHeadModel\nclass Own(GPT2LMHeadModel):\n    commit = {commit!r}\n"
        (folder / "own.py").write_text(code)
        settings = json.loads((folder / "config.json").read_text()) | {"auto_map": {"AutoModelForCausalLM": "own.Own"}}
        (folder / "config.json").write_text(json.dumps(settings))
    assert meta_model(model_config(NAME, revision=NEW, trust_remote_code=True).model_keys).commit == NEW
