"""Write RESULTS.md from the chapters' texts and the recorded figures.

    python -m benchmarks.support.results

CHAPTER/chapter.md is Markdown in which `{SCRIPT/KEY/NAME:FORMAT}` stands for a value of a figure. Each table gets a
last column with the machines and commits of its rows. A paragraph gets those of its figures that no table has.
support/versions.json has Zoray's version at each of those commits, so that the page can be checked without git.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parents[1]
CHAPTERS = ("spsa", "learning", "speed", "elasticity", "size")

Figures = dict[str, dict[str, Any]]
"""Stored figures by SCRIPT/KEY."""

_VERSIONS = "support/versions.json"

_QUOTE = re.compile(r"\{(?P<figure>\w+/[^/{}]+)/(?P<name>\w+)(?::(?P<format>[^{}]+))?\}")


class MissingValue(LookupError):
    """A chapter quotes a value that is not recorded."""


def stored_figures() -> Figures:
    """Return all figures, each with the path of its script, and Zoray's version if that is known."""
    versions = json.loads((FOLDER / _VERSIONS).read_text("utf-8"))
    return {
        f"{path.stem}/{key}": figure
        | {"script": f"{path.parents[1].name}/{path.stem}.py", "zoray": versions.get(figure["commit"])}
        for path in sorted(FOLDER.glob("*/figures/*.json"))
        for key, figure in json.loads(path.read_text("utf-8")).items()
    }


def chapter_texts() -> list[str]:
    """Return the chapters, with their values not yet filled in."""
    return [(FOLDER / chapter / "chapter.md").read_text("utf-8").strip() for chapter in CHAPTERS]


def quoted_figures(text: str) -> list[str]:
    """Return SCRIPT/KEY of each value that a text quotes."""
    return [quote["figure"] for quote in _QUOTE.finditer(text)]


def filled(text: str, figures: Figures) -> str:
    """Return a text with the values that it quotes. A format applies to each number of a list, and not to texts."""

    def shown(quote: re.Match[str]) -> str:
        value = figures.get(quote["figure"], {}).get("values", {}).get(quote["name"])
        if value is None:
            raise MissingValue(f"{quote[0]} is not recorded: run its script, or correct chapter.md.")
        items = value if isinstance(value, list) else [value]
        return ", ".join(item if isinstance(item, str) else format(item, quote["format"] or "") for item in items)

    return _QUOTE.sub(shown, text)


def page() -> str:
    """Return the text of RESULTS.md."""
    figures = stored_figures()
    chapters = chapter_texts()
    text = "\n\n".join(chapters)
    in_tables = {name for line in text.splitlines() if line.startswith("|") for name in quoted_figures(line)}
    blocks = [
        _table(block, figures) if block.startswith("|") else _paragraph(block, figures, in_tables)
        for block in text.split("\n\n")
    ]
    contents = "\n".join(map(_contents_line, chapters))
    introduction = (FOLDER / "support" / "introduction.md").read_text("utf-8").strip()
    return "\n\n".join([introduction.format(contents=contents, machines=_machines(figures)), *blocks]) + "\n"


def write() -> None:
    """Look up the versions of new commits, and write RESULTS.md."""
    known = {figure["commit"]: figure["zoray"] for figure in stored_figures().values()}
    versions = {commit: known[commit] or _version_at(commit) for commit in sorted(known)}
    (FOLDER / _VERSIONS).write_text(json.dumps(versions, indent=1) + "\n", "utf-8")
    (FOLDER / "RESULTS.md").write_text(page(), "utf-8")


def _version_at(commit: str) -> str | None:
    project = subprocess.run(["git", "show", f"{commit}:pyproject.toml"], capture_output=True, text=True, cwd=FOLDER)
    version = re.search(r'^version = "(.+)"', project.stdout, re.MULTILINE)
    return version[1] if version else None


def _table(text: str, figures: Figures) -> str:
    head, rule, *rows = text.splitlines()
    lines = [f"{filled(row, figures)} {_origins(quoted_figures(row), figures)} |" for row in rows]
    return "\n".join([f"{filled(head, figures)} measured |", f"{rule}---|", *lines])


def _paragraph(text: str, figures: Figures, in_tables: set[str]) -> str:
    paragraph = filled(text, figures)
    names = [name for name in quoted_figures(text) if name not in in_tables]
    return f"{paragraph}\n({_origins(names, figures)})" if names else paragraph


def _origins(names: Iterable[str], figures: Figures) -> str:
    quoted = (figures[name] for name in names)
    links = (
        f"[{_machine_name(figure)}@{figure['commit']}]({figure['script']}) v{figure['zoray'] or '?'}"
        for figure in quoted
    )
    return ", ".join(dict.fromkeys(links))


def _machine_name(figure: dict[str, Any]) -> str:
    return "-".join(re.sub(r"\((R|TM)\)|\b(Intel|AMD|Processor|CPU)\b|@", "", figure["cpu"]).split())


def _machines(figures: Figures) -> str:
    machines = {f"{_machine_name(figure)} ({figure['cpu']}, {figure['cores']} cores)" for figure in figures.values()}
    versions = {figure["versions"] for figure in figures.values()}
    return f"{', '.join(sorted(machines))},\nwith {'; or '.join(sorted(versions))}"


def _contents_line(chapter: str) -> str:
    title, *sections = map(_link, re.findall(r"^#+ (.+)", chapter, re.MULTILINE))
    return f"- **{title}**: {', '.join(sections)}"


def _link(heading: str) -> str:
    anchor = re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")
    return f"[{heading}](#{anchor})"


if __name__ == "__main__":
    try:
        write()
    except MissingValue as error:
        raise SystemExit(str(error)) from None
