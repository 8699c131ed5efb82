"""`zoray init --from`: the text of a converted run file, and the report on what became of its keys."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable
from pathlib import Path

from zoray.config._conversion import Conversion, convert
from zoray.config._other_trainers.source import in_yaml
from zoray.config.yaml12 import dump_yaml

_WIDTH = 116

_HEADINGS = {"to do": "To do before you train:", "differs": "Left out or replaced, which changes the run:"}


def converted(source: Path, folder: Path) -> tuple[str, str]:
    """Return the text of the run file for `folder`, and the report. The file has the report too, as a comment.

    Raises:
        ConfigError: The file cannot be converted.
    """
    conversion = convert(source, folder)
    lines = [_printable(f"Converted from {source.name}, read as {conversion.title}."), "", *_report(conversion)]
    comment = "".join(f"# {line}".rstrip() + "\n" for line in lines[:-1])
    return f"{comment}\n{dump_yaml(conversion.keys)}", "".join(f"{line}\n" for line in lines)


def _report(conversion: Conversion) -> list[str]:
    """Return the lines of the report. Values that are left out are not shown: they may be tokens."""
    lines = []
    for effect, heading in _HEADINGS.items():
        by_note: dict[str, list[str]] = {}
        for name, advice in conversion.advised:
            if advice.effect == effect:
                by_note.setdefault(advice.note, []).append(name)
        lines += _section(heading, (f"{', '.join(names)}: {note}" for note, names in by_note.items()))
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
    """Escape what would end a comment, or steer a terminal."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
