"""`zoray init` writes examples that work, also from a wheel, and overwrites nothing."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from launch.preparing.init import EXAMPLES, init
from launch.runtime.preflight import check_inputs
from tests.support.paths import ROOT
from zoray.errors import ConfigError, RunError
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.step.loading.task import load_task

TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_is_a_run_with_training_and_held_out_data(example: str, tmp_path: Path) -> None:
    init(example, tmp_path / "new")
    model = shutil.copytree(ROOT / "tests" / "model", tmp_path / "model")
    (model / "chat_template.jinja").write_text(TEMPLATE)
    config = load(tmp_path / "new" / "run.yaml", [f"model={model}"])
    assert config.grow == "replicas" or not config.can_grow
    check_inputs(config)
    task = load_task(config, load_tokenizer(config))
    assert task.eval_batches and not task.warnings
    train, held_out = (Path(path).read_text().splitlines() for path in (config.task.train, config.task.eval))
    assert (len(train), len(held_out)) == ((280, 120) if example == "zero3" else (72, 24))
    assert len({*train, *held_out}) == len(train) + len(held_out)


def test_nothing_is_written_if_one_file_exists(tmp_path: Path) -> None:
    (tmp_path / "eval.jsonl").write_text("mine")
    with pytest.raises(RunError, match=r"eval\.jsonl"):
        init("chat", tmp_path)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"eval.jsonl": "mine"}
    with pytest.raises(RunError, match="cannot be written"):
        init("chat", tmp_path / "eval.jsonl")


def test_an_unknown_example_names_the_known_ones(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="chat, classification, reward"):
        init("chats", tmp_path)


@pytest.mark.slow
def test_the_installed_package_has_the_examples_and_runs_none_of_the_users_files(tmp_path: Path) -> None:
    source, installed, project = (tmp_path / name for name in ("source", "installed", "project"))
    for name in ("zoray", "actors", "launch"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    options = ["--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--no-compile", "--target", installed]
    subprocess.run([sys.executable, "-m", "pip", "install", *options, source], check=True)
    project.mkdir()
    (project / "launch.py").write_text("raise SystemExit('launch of the user')")
    environment = {**os.environ, "PYTHONPATH": f".:{installed}"}
    for example in EXAMPLES:
        command = [installed / "bin" / "zoray", "init", example, "--to", example]
        subprocess.run(command, cwd=project, env=environment, check=True)
    assert sorted(os.listdir(project / "reward")) == ["eval.jsonl", "rewards.py", "run.yaml", "train.jsonl"]
    assert (installed / "launch" / "examples" / "messages.tsv").exists()
