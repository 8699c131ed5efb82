"""The tutorial as a reader types it, with the tiny model and few steps."""

from __future__ import annotations

from pathlib import Path

import pytest
from safetensors.numpy import load_file

from tests.support.commands import shell
from tests.support.manual import DOCS, guide_commands, lines_not_printed, tutorial_commands
from tests.support.tutorial_folder import write_tutorial_folder
from zoray.run.folder import RunFolder

STEPS = 4
AFTER_THE_INSTALLATION = ("Preview", "Train", "Export", "Predict")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The reader's folder, with the files of the page."""
    write_tutorial_folder(tmp_path, max_steps=STEPS)
    return tmp_path


@pytest.mark.slow
@pytest.mark.timeout(900)  # six commands, beside other jobs
def test_from_a_csv_file_to_an_exported_model(folder: Path) -> None:
    shown = dict(guide_commands(DOCS / "tutorial.md"))
    printed = {}
    for line in tutorial_commands(*AFTER_THE_INSTALLATION):
        command = " ".join(line.split()[:2])
        printed[command] = shell(line, folder)
        if command == "zoray predict":  # after a few steps, the tiny model ends no reply before its context does
            shown[line] = shown[line].replace("column completion", "columns completion and cut")
        if command in ("zoray train", "zoray verify", "zoray predict"):  # the others print the real model's tokens
            assert lines_not_printed(shown[line], printed[command]) == [], printed[command]
    assert "⟦Passed on to billing." in printed["zoray preview"]
    run = RunFolder(folder / "runs" / "tickets")
    before, after = run.rows("evaluations")
    assert after["step"] == STEPS
    assert after["loss"] < before["loss"]
    assert run.last("digests")["digest"] in printed["zoray verify"]
    assert any(name.endswith("c_attn.weight") for name in load_file(folder / "tickets-model" / "model.safetensors"))
    assert "python ask.py" in printed
    assert (folder / "replies.csv").read_text().startswith("id,message,completion,cut\n1,Why")
