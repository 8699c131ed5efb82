"""What would fail a minute later is refused before anything starts."""

from __future__ import annotations

import json
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launch.runtime.preflight import check_inputs, check_machine
from zoray.errors import ConfigError, DataError, ModelError, ResourceError
from zoray.schema import RunConfig
from zoray.step.loading.memory_plan import needs, shapes_of


def config(model: Path | str = "m", train: Path | str = "t", **keys: Any) -> RunConfig:
    task = {"kind": "causal_lm", "train": str(train), **keys.pop("task", {})}
    return RunConfig.model_validate({"model": str(model), "max_steps": 1, "task": task, **keys})


def data(path: Path, *rows: dict[str, Any]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def test_a_missing_model_or_data_that_do_not_fit_the_task(tmp_path: Path, tiny_model: Any) -> None:
    model, good = tiny_model("gpt2", tmp_path), data(tmp_path / "good.jsonl", {"text": "a"})
    check_inputs(config(model, good, task={"eval": str(good)}))
    with pytest.raises(ModelError, match="not a folder"):
        check_inputs(config(tmp_path / "missing", good))
    for name, rows, words in (
        ("empty", [], "empty"),
        ("body", [{"body": "a"}], "text"),
        ("null", [{"text": None, "id": 1}], "text"),
    ):
        bad = data(tmp_path / f"{name}.jsonl", *rows)
        for run in (config(model, bad), config(model, good, task={"eval": str(bad)})):
            with pytest.raises(DataError, match=words):
                check_inputs(run)


def test_a_label_without_a_word(tmp_path: Path, tiny_model: Any) -> None:
    rows = [{"text": "a", "label": label} for label in ("good", "bad", "so-so")]
    train = data(tmp_path / "labels.jsonl", *rows)
    task = {"kind": "classification", "prompt": "{text} It was", "label_words": {"good": "great", "bad": "poor"}}
    with pytest.raises(DataError, match=r"(?s)'so-so'.*good, bad.*row 3"):
        check_inputs(config(tiny_model("gpt2", tmp_path), train, task=task))


@pytest.mark.parametrize(("prompt", "words"), [("text It was", "has no column"), ("{text}\\nIt was", "double quotes")])
def test_a_prompt_that_is_not_meant(prompt: str, words: str, tmp_path: Path, tiny_model: Any) -> None:
    """It is refused for new runs alone: an old one can still go on."""
    train = data(tmp_path / "labels.jsonl", {"text": "a", "label": "good"}, {"text": "b", "label": "bad"})
    task = {"kind": "classification", "prompt": prompt, "label_words": {"good": "great", "bad": "poor"}}
    with pytest.raises(ConfigError, match=words):
        check_inputs(config(tiny_model("gpt2", tmp_path), train, task=task))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "seconds", "words"),
    [
        ("import nowhere", 60.0, "No module named 'nowhere'"),
        ("import threading; threading.Event().wait()", 0.5, r"its module takes longer than 0\.5 s"),
    ],
)
def test_a_reward_that_cannot_be_imported_is_refused_before_the_run(
    code: str, seconds: float, words: str, tmp_path: Path, tiny_model: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "unusable.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("zoray.user_code.host.IMPORT_TIMEOUT", seconds)
    model, prompts = tiny_model("gpt2", tmp_path), data(tmp_path / "prompts.jsonl", {"prompt": "a"})
    task = {"kind": "reward", "train": str(prompts), "reward": "unusable:reward"}
    with pytest.raises(ConfigError, match=rf"(?s)unusable:reward cannot be imported: .*{words}.*task\.reward"):
        check_inputs(RunConfig.model_validate({"model": str(model), "max_steps": 1, "task": task}))


@pytest.fixture
def here(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)


def test_a_taken_port_and_missing_libraries(here: None, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as taken:
        taken.bind(("", 0))
        taken.listen()
        busy = config(metrics_port=taken.getsockname()[1])
        with pytest.raises(ResourceError, match="already in use"):
            check_machine(busy)
        monkeypatch.setattr("actors.metrics.trackers.find_spec", lambda name: None)
        monkeypatch.setattr("launch.runtime.preflight.find_spec", lambda name: None)
        with pytest.raises(ConfigError, match="wandb"):
            check_machine(config(report_to="wandb"))
        with pytest.raises(ConfigError, match="deepspeed"):
            check_machine(config(memory={"kind": "zero3", "shards": 2}))
        monkeypatch.setenv("RAY_ADDRESS", "head:6379")  # the run will use other machines
        check_machine(busy)


def test_more_replicas_than_memory(
    here: None, tiny_model: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = config(tiny_model("llama", tmp_path), replicas=3)
    sizes = needs(run, shapes_of(run)).host
    three = 3 * (sum(sizes.values()) - sizes["activations"])
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=three))
    check_machine(run)
    three -= 1
    with pytest.raises(ResourceError, match="3 replicas need") as caught:
        check_machine(run)
    assert "at most 2" in str(caught.value.advice)


@pytest.mark.parametrize(
    ("keys", "free", "outcome"),
    [
        ({}, 3, "warned"),
        ({}, 6, "accepted"),  # the weights go to the GPU one by one
        ({"dtype": "float32"}, 40, "accepted"),
        ({"memory": {"kind": "streamed"}}, 14, "refused"),
        ({"replicas": 2, "memory": {"kind": "streamed"}}, 24, "refused"),
        ({"memory": {"kind": "streamed"}, "quantization": {"bits": 4}, "dtype": "bfloat16"}, 9, "accepted"),
    ],
)
def test_host_memory_for_8b_weights_on_gpus(
    here: None, keys: dict[str, Any], free: int, outcome: str, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    shapes = {"embed.weight": (1024, 4096)} | {f"layers.{layer}.up.weight": (61440, 4096) for layer in range(32)}
    monkeypatch.setattr("launch.runtime.preflight.quick_shapes", lambda config: shapes)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=free << 30))
    run = config(**{"gpus_per_replica": 1, "replicas": 1, "metrics_port": 0, "trainable": "lora", **keys})
    if outcome == "refused":
        with pytest.raises(ResourceError, match="host memory"):
            check_machine(run)
    else:
        check_machine(run)
        assert ("host memory" in caplog.text) == (outcome == "warned")


def test_host_memory_is_checked_before_the_weights_are_there(
    here: None, tiny_model: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tiny_model("llama", tmp_path)
    (folder / "model.safetensors").unlink()
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=1 << 20))
    with pytest.raises(ResourceError, match="host memory"):
        check_machine(config(folder, gpus_per_replica=1, metrics_port=0))
