"""The benchmarks' scripts, their stored figures and RESULTS.md agree, and each figure keeps its commit and machine."""

from __future__ import annotations

import ast
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.support import figures, results
from benchmarks.support.figures import Figure, compared, paired, record, repeated

FOLDER = results.FOLDER
STORED = results.stored_figures()
SCRIPTS = [
    f"{chapter}/{path.name}" for chapter in results.CHAPTERS for path in sorted(FOLDER.glob(f"{chapter}/[a-z]*.py"))
]
SHARED_VALUES = {"compared": compared(1, 1), "paired": paired([1], [1]), "repeated": repeated([1])}


def declared_figures(script: str) -> Iterator[tuple[str, set[str]]]:
    """Yield a pattern of the key, and the names of the values, of each `Figure(...)` in a script's source."""
    for node in ast.walk(ast.parse((FOLDER / script).read_text("utf-8"))):
        if isinstance(node, ast.Call) and getattr(node.func, "id", None) == "Figure":
            key = node.args[0]
            parts = key.values if isinstance(key, ast.JoinedStr) else [key]
            pattern = "".join(re.escape(part.value) if isinstance(part, ast.Constant) else ".+" for part in parts)
            names = set()
            for keyword in node.keywords:
                names.update([keyword.arg] if keyword.arg else SHARED_VALUES[keyword.value.func.id])
            yield pattern, names


@pytest.fixture
def copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = shutil.copytree(FOLDER, tmp_path / "benchmarks", ignore=shutil.ignore_patterns("*.py", "__pycache__"))
    monkeypatch.setattr(results, "FOLDER", folder)
    monkeypatch.setattr(figures, "commit", lambda: "abc1234")
    monkeypatch.setattr(figures, "cpu_name", lambda: "Abacus")
    return folder


def test_the_page_is_current() -> None:
    text = (FOLDER / "RESULTS.md").read_text("utf-8")
    assert text == results.page(), "run `python -m benchmarks.support.results`"
    assert not re.search(r"\{\w+/", text)


def test_every_figure_is_on_the_page_with_a_script_and_a_clean_commit() -> None:
    assert set(results.quoted_figures("\n".join(results.chapter_texts()))) == set(STORED)
    for name, figure in STORED.items():
        assert figure["script"] in SCRIPTS and re.fullmatch("[0-9a-f]{7,}", figure["commit"]), name
        assert figure["zoray"], name


def test_the_index_has_every_script_under_a_name_of_its_own() -> None:
    assert set(SCRIPTS) <= set(re.findall(r"\]\((.+?)\)", (FOLDER / "README.md").read_text("utf-8")))
    assert len({Path(script).name for script in SCRIPTS}) == len(SCRIPTS)


@pytest.mark.parametrize("script", [script for script in SCRIPTS if script != "speed/gpu.py"])  # it has none yet
def test_a_script_makes_the_figures_that_are_stored(script: str) -> None:
    stored = {
        name.partition("/")[2]: set(figure["values"]) for name, figure in STORED.items() if figure["script"] == script
    }
    made = set()
    for pattern, names in declared_figures(script):
        keys = {key for key in stored if re.fullmatch(pattern, key) and stored[key] == names}
        assert keys, f"no stored figure {pattern} has the values {names}"
        made |= keys
    assert made == set(stored)


def test_a_new_measurement_replaces_only_its_own_figure(copy: Path) -> None:
    before = results.page().splitlines()
    record(str(copy / "spsa" / "step.py"), [Figure("mezo", **paired([6, 14, 9], [1, 2, 1]))])
    after = results.stored_figures()
    assert {name for name in STORED | after if after[name] != STORED[name]} == {"step/mezo"}
    machines, *_, row = (line for line in (copy / "RESULTS.md").read_text("utf-8").splitlines() if line not in before)
    assert "Abacus" in machines
    assert "7.00 (6.00–9.00) | [Abacus@abc1234](spsa/step.py)" in row


def test_a_figure_of_an_earlier_command_keeps_its_origin(copy: Path) -> None:
    origin = figures.current_origin() | {"commit": "0123456", "cpu": "Slide rule"}
    record(str(copy / "spsa" / "step.py"), [Figure("mezo", origin, **paired([2], [1]))])
    assert "[Slide-rule@0123456]" in results.page()


def test_a_trial_records_nothing(copy: Path) -> None:
    record(str(copy / "spsa" / "step.py"), [Figure("mezo", **paired([2], [1]))], is_trial=True)
    assert results.stored_figures() == STORED


def test_a_measurement_is_kept_if_the_page_lacks_a_value(copy: Path, capsys: pytest.CaptureFixture[str]) -> None:
    record(str(copy / "spsa" / "step.py"), [Figure("mezo", seconds=2)])
    assert results.stored_figures()["step/mezo"]["values"] == {"seconds": 2}
    assert "step/mezo/ratio" in capsys.readouterr().err
