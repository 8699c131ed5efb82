"""The guides to recipes and to results as a reader types them, with the tiny model."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
import typer

from launch.cli import app
from tests.support.chat_templates import ROLE_AND_COLON
from tests.support.commands import read_until, shell, start
from tests.support.manual import DOCS, code_blocks, guide_commands, lines_not_printed, tutorial_files
from tests.support.paths import ROOT
from zoray.run.folder import RunFolder
from zoray.run_file.recipe_choice import RECIPES, recipe_of

REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RECIPES_GUIDE = DOCS / "recipes.md"
RESULTS_GUIDE = DOCS / "results.md"


def readers_folder(folder: Path, page: Path) -> Path:
    """Save a page's files, and put the tiny model where the real model's name finds it as a folder."""
    model = shutil.copytree(ROOT / "tests" / "model", folder / REAL_MODEL)
    (model / "chat_template.jinja").write_text(ROLE_AND_COLON)
    for name, text in tutorial_files(page).items():
        (folder / name).write_text(text)
    return folder


def check_output(shown: str, printed: str) -> None:
    """Check the shown lines, apart from what depends on the model: digests, units, and the model's replies."""

    def general(text: str) -> str:
        text = re.sub(r"\b[0-9a-f]{16}\b|\d\.\de-\d+", "0", text)
        return re.sub(r"\b[KM]iB\b", "B", text)

    shown = re.sub(r"Thank you\. .* team\.", "...", shown)
    assert lines_not_printed(general(shown), general(printed)) == [], printed


@pytest.mark.parametrize("page", [DOCS / "tutorial.md", RECIPES_GUIDE, RESULTS_GUIDE], ids=lambda page: page.name)
def test_every_command_of_zoray_parses(page: Path) -> None:
    commands: Any = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    calls = [shlex.split(line)[1:] for line, _ in guide_commands(page) if line.startswith("zoray ")]
    assert len(calls) >= 4
    for name, *arguments in calls:
        overrides = commands[name].make_context(name, arguments).params.get("overrides") or ()
        # A command that takes overrides takes an unknown option for one.
        assert not [override for override in overrides if override.startswith("-")]


@pytest.mark.release
@pytest.mark.timeout(1800)  # three runs and a search, beside other jobs
def test_one_line_chooses_each_recipe_and_tune_finds_a_rate(tmp_path: Path) -> None:
    folder = readers_folder(tmp_path, RECIPES_GUIDE)
    run_file, *replacements = code_blocks(RECIPES_GUIDE.read_text("utf-8"), "yaml")
    *task, first_recipe = run_file.splitlines(keepends=True)
    last_lines = [first_recipe, *replacements]
    for command, shown in guide_commands(RECIPES_GUIDE):
        if "teams.yaml" in command:
            (folder / "teams.yaml").write_text("".join([*task, last_lines.pop(0)]))
        check_output(shown, shell(command, folder))
    assert not last_lines
    runs = [RunFolder(folder / "runs" / name) for name in ("adamw", "calibrated", "head")]
    assert tuple(recipe_of(run.config()) for run in runs) == RECIPES
    for run in runs:
        before, *_, after = run.rows("evaluations")
        assert after["loss"] < before["loss"]


def ask_the_server(serve: tuple[str, str], curl: tuple[str, str], folder: Path) -> str:
    """Run the guide's server on a free port, and return its reply to the guide's request."""
    with start(folder, *shlex.split(serve[0])[1:], "--port", "0") as server:
        try:
            started = read_until(server, "first@")
            (key,) = re.findall(r"API key: (\w+)", started)
            check_output(re.sub(r"(?<=API key: )\w+", key, serve[1]), started)
            (address,) = re.findall(r"127\.0\.0\.1:\d+", started)
            printed = shell(curl[0].replace("127.0.0.1:8000", address).replace("$KEY", key), folder)
        finally:
            server.send_signal(signal.SIGINT)
    check_output(curl[1], printed)
    reply: str = json.loads(printed)["choices"][0]["message"]["content"]
    return reply


@pytest.mark.release
@pytest.mark.timeout(1800)  # eleven commands, beside other jobs
def test_a_run_is_evaluated_exported_served_continued_and_verified(tmp_path: Path) -> None:
    folder = readers_folder(tmp_path, RESULTS_GUIDE)
    printed = {}
    commands = iter(guide_commands(RESULTS_GUIDE))
    for command, shown in commands:
        if command.startswith("zoray serve"):
            assert ask_the_server((command, shown), next(commands), folder)
        elif not command.startswith(("ollama", "llama-server")):  # tests/neighbors runs those
            printed[command] = shell(command, folder)
            check_output(shown, printed[command])
    assert printed["python ask_model.py"].strip() == printed["python ask_adapter.py"].strip() != ""
    first = RunFolder(folder / "runs" / "first")
    second = RunFolder(folder / "runs" / "second")
    assert next(second.rows("evaluations"))["loss"] == pytest.approx(first.last("evaluations")["loss"], rel=1e-4)
    digest = first.last("digests")["digest"]
    replayed = [text for command, text in printed.items() if re.match("zoray (export|verify)", command)]
    assert [digest in text for text in replayed] == [True] * 3
