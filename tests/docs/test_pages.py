"""The manual agrees with the code. `mkdocs build --strict`, in `make lint`, checks its links."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

import zoray
from benchmarks.support import results
from docs import api, generate
from tests.support.manual import DOCS, PAGES, README, code_blocks, sections
from tests.support.paths import ROOT
from zoray import Ledger
from zoray.ledger.commits import SketchUpdate, make_commit


def figures(cell: str) -> list[str]:
    """Return the numbers of a cell with their units."""
    return re.findall(r"\d+(?:,\d{3})*(?:\.\d+)?(?:%| MB| MiB| s\b)?", cell)


@pytest.mark.parametrize("page", generate.PAGES, ids=lambda page: page.name)
def test_a_generated_page_is_current(page: Path) -> None:
    assert page.read_text("utf-8") == generate.PAGES[page](), "run `make docs`"


def test_the_changelog_begins_with_this_version() -> None:
    assert next(iter(sections(ROOT / "CHANGELOG.md"))) == zoray.__version__


def test_the_readme_links_to_every_page() -> None:
    linked = set(re.findall(r"\(docs/([\w-]+\.md)\)", sections(README)["Manual"]))
    assert linked == {page.name for page in DOCS.glob("*.md")}


def test_the_figures_of_the_readmes_claims_are_those_that_were_measured() -> None:
    _, listed, *_ = README.read_text("utf-8").partition(".svg)")[2].split("\n\n")
    claims = re.sub(r"\]\(.*?\)|`.*?`|\b8 replicas", "", listed)
    sources = "{scale_command/adamw/ratio:.1f} {spot/hour-zoray-shards-delayed/used:.0%} {spot/hour-torchft/used:.0%}"
    stored = results.stored_figures()
    assert figures(claims) == figures(results.filled(sources, stored))
    assert results.filled("{spot/hour-zoray-shards-delayed/weights}", stored) in claims


def test_the_source_files_that_pages_name_exist() -> None:
    path = re.compile(r"`((?:zoray|actors|launch|benchmarks|configs|docs|k8s|tests)/[\w./-]*)`")
    named = {(page.name, name) for page in PAGES for name in path.findall(page.read_text("utf-8"))}
    assert named
    assert {(page, name) for page, name in named if not (ROOT / name).exists()} == set()


def test_every_environment_variable_has_its_line() -> None:
    variable = re.compile(r"\bZORAY_[A-Z_]+")
    sources = [path for package in ("zoray", "actors", "launch") for path in (ROOT / package).rglob("*.py")]
    used = {name for path in sources for name in variable.findall(path.read_text("utf-8"))}
    assert set(variable.findall((DOCS / "operations.md").read_text("utf-8"))) == used


def test_the_reader_on_the_page_of_formats_reads_a_ledger(tmp_path: Path) -> None:
    sketches = SketchUpdate(ranks=((1, 2),), etas=(0.5,), coefficients=b"\1\2")
    with Ledger.create(tmp_path, {"run_seed": 0}) as ledger:
        ledger.append(make_commit(0, 0.5, 1.0, 2.5, [1, -2], ledger.head, method_state=[3.0]))
        ledger.append(make_commit(1, 0.0, 1.0, 1.25, [], ledger.head, sketches=sketches))
    names: dict[str, Any] = {}
    (reader,) = code_blocks((DOCS / "formats.md").read_text("utf-8"), "python")
    exec(reader, names)
    data = bytearray(ledger.path.read_bytes())
    assert list(names["losses"](data)) == [2.5, 1.25]
    data[-33] ^= 1
    with pytest.raises(AssertionError):
        list(names["losses"](data))


def test_the_reference_has_every_public_name_and_all_that_its_example_uses() -> None:
    used = set(re.findall(r"\bzoray\.\w+", (ROOT / "docs" / "plain.py").read_text("utf-8")))
    assert used and used | {f"zoray.{name}" for name in zoray.__all__ if name != "__version__"} <= api.names()


def test_the_manual_imports_only_public_names() -> None:
    for page in [*PAGES, ROOT / "docs" / "plain.py"]:
        if page.name != "design.md":  # it changes a clone
            imported = re.findall(r"^ *from (zoray[\w.]*) import (.+)", page.read_text("utf-8"), re.MULTILINE)
            for module, names in imported:
                assert module in ("zoray", "zoray.rewards", "zoray.errors"), page.name
                assert module != "zoray" or set(names.split(", ")) <= set(zoray.__all__), page.name
    folders = "|".join(path.parent.name for path in ROOT.glob("zoray/*/__init__.py") if path.parent.name != "rewards")
    assert not re.search(rf"zoray\.({folders})\.", (ROOT / "docs" / "api.md").read_text("utf-8"))
