"""`zoray init`: writes an example to start from, or converts the run file of another trainer.

The examples are made of the messages to a customer service, and of its orders. All rows are model-generated.
"""

from __future__ import annotations

import json
import re
import shlex
import textwrap
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from zoray.errors import ConfigError, RunError
from zoray.run_file.conversion import Conversion, convert
from zoray.run_file.yaml12 import dump_yaml, in_yaml

_FILES = Path(__file__).parents[1] / "examples"


class _Data(NamedTuple):
    """The tables of an example, and the number of rows at their end that become eval.jsonl."""

    tables: tuple[str, ...] = ("messages.tsv",)
    held_out: int = 24


_DATA = {"agent": _Data(("orders.tsv",)), "zero3": _Data(("messages.tsv", "more_messages.tsv"), held_out=120)}
"""The data of the examples that do not have the default."""

_MODULES = {"reward": ["rewards.py"], "agent": ["orders.py"]}
"""The Python files of the examples that have any."""

_GROW_COMMENT = "in a long run, more replicas make a larger batch, and so fewer steps"

_WIDTH = 116
"""Width of the report of a conversion."""

_HEADINGS = {"to do": "To do before you train:", "differs": "Left out or replaced, which changes the run:"}
"""Heading of the report's section for each effect of a key that has no exact counterpart."""


def _chat(team: str, message: str) -> dict[str, Any]:
    reply = f"Thank you. I have passed this on to our {team} team."
    return {"messages": [{"role": "user", "content": message}, {"role": "assistant", "content": reply}]}


EXAMPLES: dict[str, Callable[[str, str], dict[str, Any]]] = {
    "chat": _chat,
    "classification": lambda team, message: {"text": message, "label": team},
    "reward": lambda team, message: {"message": message},
    "agent": lambda order, city: {"order": order, "city": city},
    "spsa": lambda team, message: {"text": message, "label": team},
    "zero3": lambda team, message: {"text": message, "label": team},
}
"""For each example, the function that makes a row of its data from the cells of a line of its table."""


def init(example: str, to: Path, source: Path | None = None) -> None:
    """Write an example's files into a folder, and say what to do next.

    Args:
        source: A run file of TRL, Axolotl or LLaMA-Factory, which is converted in place of an example.

    Raises:
        ConfigError: There is no such example, or the file cannot be converted.
        RunError: One of the files exists, or the folder cannot be written.
    """
    report = ""
    if source is not None:
        if example != "chat":
            advice = "leave one of them out; --to names the folder"
            raise ConfigError(f"Both the example {example!r} and --from are given.", where="zoray init", advice=advice)
        text, report = _converted(source.expanduser(), to.expanduser())
        texts = {"run.yaml": text}
    elif example in EXAMPLES:
        texts = _files_of(example)
    else:
        advice = f"choose one of {', '.join(EXAMPLES)}; --to names the folder, and --from a file to convert"
        raise ConfigError(f"There is no example {example!r}.", where="zoray init", advice=advice)
    paths = _write(texts, to)
    run_file = shlex.quote(str(paths[0]))
    print(f"{report}wrote {', '.join(map(str, paths))}")
    print(f"  zoray preview {run_file}   # what the model will read")
    print(f"  zoray train {run_file}")
    if example == "zero3":
        print(f"  zoray submit {run_file} --address HEAD:8265   # on a Ray cluster")


def _write(texts: dict[str, str], to: Path) -> list[Path]:
    """Write all files, or none if one of them exists."""
    files = {to.expanduser() / name: text for name, text in texts.items()}
    advice = "name another folder with --to"
    try:
        if taken := [path.name for path in files if path.is_symlink() or path.exists()]:
            what = f"Nothing was written, because the folder has {', '.join(taken)} already."
            raise RunError(what, where=str(to.absolute()), advice=advice)
        to.expanduser().mkdir(parents=True, exist_ok=True)
        for path, text in files.items():
            with path.open("x", encoding="utf-8") as file:
                file.write(text)
    except OSError as error:
        raise RunError(f"The files cannot be written: {error.strerror}.", where=str(to), advice=advice) from error
    return list(files)


def _files_of(example: str) -> dict[str, str]:
    """Return the text of each file by its name; the run file comes first."""
    tables, held_out = _DATA.get(example, _Data())
    lines = [line for table in tables for line in (_FILES / table).read_text("utf-8").splitlines()[1:]]
    rows = [json.dumps(EXAMPLES[example](*line.split("\t"))) + "\n" for line in lines]
    files = {
        "run.yaml": (_FILES / f"{example}.yaml").read_text("utf-8"),
        "train.jsonl": "".join(rows[:-held_out]),
        "eval.jsonl": "".join(rows[-held_out:]),
    }
    return files | {name: (_FILES / name).read_text("utf-8") for name in _MODULES.get(example, ())}


def _converted(source: Path, folder: Path) -> tuple[str, str]:
    """Return the text of the run file for `folder`, and the report. The file has the report too, as a comment."""
    conversion = convert(source, folder)
    lines = [_printable(f"Converted from {source.name}, read as {conversion.title}."), "", *_report(conversion)]
    comment = "".join(f"# {line}".rstrip() + "\n" for line in lines[:-1])
    keys = re.sub("(?m)^grow: replicas$", rf"\g<0>   # {_GROW_COMMENT}", dump_yaml(conversion.keys))
    return f"{comment}\n{keys}", "".join(f"{line}\n" for line in lines)


def _report(conversion: Conversion) -> list[str]:
    """Return the lines of the report. Values that are left out are not shown: they may be tokens."""
    lines = []
    for effect, heading in _HEADINGS.items():
        by_note: dict[str, list[str]] = {}
        for name, advice in conversion.advised:
            if advice.effect == effect:
                by_note.setdefault(advice.note, []).append(name)
        lines += _section(heading, (f"{', '.join(names)}: {note}" for note, names in by_note.items()))
    lines += _section("Otherwise than in TRL:", map(str, conversion.differences))
    defaults = [f"{name}: {in_yaml(value)}" for name, value in conversion.defaults.items()]
    lines += _section("Written out, as the other trainer would have chosen:", [", ".join(defaults)] if defaults else [])
    needless = [name for name, advice in conversion.advised if advice.effect == "same" and not advice.write]
    return lines + _section("Left out, without effect on what is learned:", [", ".join(needless)] if needless else [])


def _section(heading: str, entries: Iterable[str]) -> list[str]:
    wrapper = textwrap.TextWrapper(
        _WIDTH, initial_indent="  - ", subsequent_indent="    ", break_long_words=False, break_on_hyphens=False
    )
    lines = [line for entry in entries for line in wrapper.wrap(_printable(entry))]
    return [heading, *lines, ""] if lines else []


def _printable(text: str) -> str:
    """Escape what would end a comment, or control a terminal."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
