"""The tutorial as a reader types it, with the tiny model and few steps. tests/kubernetes runs its cluster on pods."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml
from safetensors.numpy import load_file

from launch.cli import app
from tests.support.chat_templates import ROLE_AND_COLON
from tests.support.commands import shell
from tests.support.manual import DOCS, sections, tutorial_commands, tutorial_files
from tests.support.paths import ROOT
from zoray._core.run.folder import RunFolder

STEPS = 4
ON_THE_LAPTOP = ("Preview", "Train", "Export")
ON_THE_CLUSTER = "Train on the cluster"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The reader's folder, with the files of the page."""
    model = shutil.copytree(ROOT / "tests" / "model", tmp_path / "model")
    (model / "chat_template.jinja").write_text(ROLE_AND_COLON)
    files = tutorial_files()
    run = yaml.safe_load(files["run.yaml"]) | {"model": "model", "max_steps": STEPS}
    for name, text in (files | {"run.yaml": yaml.safe_dump(run)}).items():
        (tmp_path / name).write_text(text)
    return tmp_path


def test_every_command_of_zoray_parses() -> None:
    commands: Any = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    lines = tutorial_commands(*sections(DOCS / "tutorial.md"))
    calls = [call for line in lines for call in re.findall(r"(?:^|-- )zoray ([^|]*)", line)]
    assert len(calls) >= 6
    for name, *arguments in map(shlex.split, calls):
        overrides = commands[name].make_context(name, arguments).params.get("overrides") or ()
        # A command that takes overrides takes an unknown option for one.
        assert not [override for override in overrides if override.startswith("-")]


@pytest.mark.slow
@pytest.mark.timeout(900)  # five commands, beside other jobs
def test_from_a_csv_file_to_an_exported_model(folder: Path) -> None:
    printed = {" ".join(line.split()[:2]): shell(line, folder) for line in tutorial_commands(*ON_THE_LAPTOP)}
    assert "⟦Passed on to billing." in printed["zoray preview"]
    run = RunFolder(folder / "runs" / "tickets")
    before, after = run.rows("evaluations")
    assert after["step"] == STEPS
    assert after["loss"] < before["loss"]
    assert run.last("digests")["digest"] in printed["zoray verify"]
    assert any(name.endswith("c_attn.weight") for name in load_file(folder / "tickets-model" / "model.safetensors"))
    assert "python ask.py" in printed


@pytest.mark.slow
def test_kubectl_is_given_the_names_of_the_rendered_objects(folder: Path) -> None:
    lines = tutorial_commands(ON_THE_CLUSTER)
    (render,) = {line.partition("|")[0] for line in lines if line.startswith("zoray render")}
    manifests = [manifest for manifest in yaml.safe_load_all(shell(render, folder)) if manifest]
    rendered = {f"{manifest['kind'].lower()}/{manifest['metadata']['name']}" for manifest in manifests}
    named = set(re.findall(r"\b(?:job|deployment)/[\w-]+", "\n".join(lines)))
    assert len(named) == 2
    assert named <= rendered
    assert {manifest["metadata"]["namespace"] for manifest in manifests} == {"zoray"}
