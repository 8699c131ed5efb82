"""YAML 1.2 by `ruamel.yaml`, with the lines of its keys, and within limits.

`1e-6` is a number, `0100` is 100, and `no` and `2026-01-31` are texts. Keys are always texts, and two equal keys are an
error. Merge keys (`<<`) and `1_000` are read as in YAML 1.1.
"""

from __future__ import annotations

import io
import json
import os
import re
import stat
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML, events, nodes
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import YAMLError
from ruamel.yaml.representer import SafeRepresenter
from ruamel.yaml.resolver import VersionedResolver

from zoray.errors import ConfigError, reason

MAX_SIZE = 250_000
"""Most bytes of a run file."""

MAX_DEPTH = 32
"""Deepest nesting of mappings and lists."""

MAX_VALUES = 10_000
"""Most keys and values of a run file. An alias counts as all that it stands for."""

_TAG = "tag:yaml.org,2002:"
_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)[eE][-+]?\d+")
"""A number with an exponent. `ruamel.yaml` misses `.1e5`, which YAML 1.2 has."""

_YAML_1_1 = VersionedResolver(version=(1, 1))

_PIPED: dict[int, bytes] = {}
"""Content of each pipe that was read, by inode. Some commands read their run file twice, and it may be /dev/stdin."""

Keys = tuple[str, ...]
"""The path of a key: ("task", "train"). An item of a list has its index as key."""


class _Resolver(VersionedResolver):
    """YAML 1.2 whatever a `%YAML` line says, and without dates."""

    @property
    def processing_version(self) -> tuple[int, int]:
        return (1, 2)

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        tag = super().resolve(kind, value, implicit)
        if kind is nodes.ScalarNode and implicit[0]:
            name = str(tag).removeprefix(_TAG)
            no_number = name in ("int", "float") and not re.search(r"\d|inf|nan", value, re.IGNORECASE)  # as `-_`
            if name in ("timestamp", "value") or no_number:
                return self.DEFAULT_SCALAR_TAG
            if _NUMBER.fullmatch(value):
                return super().resolve(kind, "1.0", implicit)
        return tag


class _Representer(SafeRepresenter):
    """Writes what readers of YAML 1.1, such as PyYAML and kubectl, read alike."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def text(self, value: str) -> Any:
        is_text = str(_YAML_1_1.resolve(nodes.ScalarNode, value, (True, False))) == f"{_TAG}str"
        style = None
        if not value.isprintable():
            style = '"'  # only double quotes have escapes
        elif not is_text:
            style = "'"
        return self.represent_scalar(f"{_TAG}str", value, style=style)

    def number(self, value: float) -> Any:
        node = self.represent_float(value)
        node.value = re.sub(r"^(-?\d+)e", r"\1.0e", node.value)
        return node


_Representer.add_representer(str, _Representer.text)
_Representer.add_representer(float, _Representer.number)


class _ManifestRepresenter(_Representer):
    """Writes a text of several lines as a block."""

    def text(self, value: str) -> Any:
        if "\n" in value and value.replace("\n", "").isprintable():
            return self.represent_scalar(f"{_TAG}str", value, style="|")
        if re.fullmatch(r"\d[-\d.eE]*", value):  # kubectl reads more forms of numbers than YAML has
            return self.represent_scalar(f"{_TAG}str", value, style="'")
        return super().text(value)


_ManifestRepresenter.add_representer(str, _ManifestRepresenter.text)


@dataclass(slots=True)
class Document:
    """A configuration's data, and where each key was given.

    Attributes:
        source: Name of the file, for messages.
        lines: Line of each key in the file.
        overrides: The `key=value` words of the command line, by their keys.
        spellings: Unquoted values as they were written: `1.10` for the number 1.1.
        written: The top-level texts as the user gave them. `data` gets absolute paths, and an adapter's base model.
    """

    source: str
    data: dict[str, Any]
    lines: dict[Keys, int] = field(default_factory=dict)
    overrides: dict[Keys, str] = field(default_factory=dict)
    spellings: dict[Keys, str] = field(default_factory=dict)
    written: dict[str, str] = field(default_factory=dict)

    def where(self, keys: Keys) -> str:
        """Return the place of a key, or of the section that lacks it."""
        for length in range(len(keys), 0, -1):
            if text := self.overrides.get(keys[:length]):
                return f"the command line, {text}"
            if line := self.lines.get(keys[:length]):
                return f"{self.source}, line {line}"
        return self.source

    def has(self, keys: Keys) -> bool:
        """Return whether the file or the command line spells out a key."""
        return keys in self.lines or keys in self.overrides

    def is_overridden(self, keys: Keys) -> bool:
        """Return whether the command line gives a key, or a section that has it."""
        return any(keys[: len(given)] == given for given in self.overrides)

    def forget(self, keys: Keys) -> None:
        """Drop the spellings of a key and of all keys below it."""
        self.spellings = {known: text for known, text in self.spellings.items() if known[: len(keys)] != keys}


def locate(data: dict[str, Any], keys: Sequence[str]) -> tuple[dict[str, Any], str]:
    """Return the section that has a key, and the key's name in it. A missing section is an empty dict."""
    *outer, name = keys
    for part in outer:
        data = data[part] if isinstance(data.get(part), dict) else {}
    return data, name


def read_document(file: Path) -> Document:
    """Parse a file that holds a mapping. Raise `ConfigError` as `parse` does, or if it is unreadable or no mapping."""
    document = _parsed(_read_text(file), str(file))
    return Document(document.source, deepcopy(document.data), dict(document.lines), spellings=dict(document.spellings))


@lru_cache(maxsize=8)
def _parsed(text: str, source: str) -> Document:
    """Parsing takes as long as a small prediction, and each call of a program reads its run's file."""
    document = Document(source, {})
    data = parse(text, source, document)
    if not isinstance(data, dict):
        advice = "Write lines of the form `key: value`, with a space after the colon; see docs/configuration.md."
        raise ConfigError("The configuration is not a mapping of keys to values.", where=source, advice=advice)
    document.data = data
    return document


def parse(text: str, where: str, document: Document | None = None, keys: Keys = ()) -> Any:
    """Return the value of some YAML. Its lines and spellings are noted in `document`, under `keys`.

    Raises:
        ConfigError: It is not YAML, is beyond the limits, or has a key twice.
    """
    with _as_config_error(text, where):
        _check_limits(text, where)
        yaml = _yaml()
        root = yaml.compose(text)
        if root is None:
            return None
        _record_positions(root, keys, document or Document(where, {}), where)
        constructor: SafeConstructor = yaml.constructor
        return constructor.construct_document(root)


def parse_all(text: str) -> list[Any]:
    """Return the documents of a file that Zoray ships. No limits are checked."""
    return list(_yaml().load_all(text))


def dump_yaml(data: dict[str, Any]) -> str:
    """Return the data as YAML that `read_document` reads back."""
    return _dump([data], _Representer)


def dump_manifests(objects: Sequence[dict[str, Any]]) -> str:
    """Return one document for each object, as kubectl, Prometheus and Grafana read them."""
    return _dump(objects, _ManifestRepresenter)


def in_yaml(value: object) -> str:
    """Return a value as YAML of one line."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{in_yaml(name)}: {in_yaml(inner)}" for name, inner in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(in_yaml, value)) + "]"
    if isinstance(value, str) and re.fullmatch(r"[\w/][\w./-]*", value) and parse(value, "") == value:
        return value
    return json.dumps(value, ensure_ascii=not str(value).isprintable(), default=str)


def _dump(documents: Sequence[Any], representer: type[_Representer]) -> str:
    yaml = _yaml()
    yaml.Representer = representer
    yaml.default_flow_style = False
    yaml.sort_base_mapping_type_on_output = False  # type: ignore[assignment]
    yaml.width = MAX_SIZE  # a folded text is not always read back equal
    stream = io.StringIO()
    yaml.dump_all(documents, stream)
    return stream.getvalue()


def _yaml() -> YAML:
    yaml = YAML(typ="safe", pure=True)
    yaml.Resolver = _Resolver
    return yaml


def _read_text(file: Path) -> str:
    try:
        with file.open("rb") as stream:
            content = stream.read(MAX_SIZE + 1)
            status = os.fstat(stream.fileno())
    except FileNotFoundError:
        advice = "`zoray init` writes one to start from."
        raise ConfigError(f"There is no configuration file {file}.", advice=advice) from None
    except OSError as error:
        raise ConfigError(f"The configuration cannot be read: {error}.", where=str(file)) from error
    if stat.S_ISFIFO(status.st_mode):
        content = content or _PIPED.get(status.st_ino, b"")
        _PIPED[status.st_ino] = content
    if len(content) > MAX_SIZE:
        advice = "Give the run file here, and name the data in its task.train."
        raise ConfigError(f"The configuration has more than {MAX_SIZE:,} bytes.", where=str(file), advice=advice)
    try:
        return content.decode(json.detect_encoding(content))  # YAML has JSON's encodings; PowerShell writes UTF-16
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        what = "The configuration cannot be read: it is not UTF-8."
        raise ConfigError(what, where=f"{file}, line {line}", advice="Save it as UTF-8.") from error


@dataclass(slots=True)
class _OpenCollection:
    """A mapping or a list that is being parsed."""

    anchor: str | None
    values_before: int
    deepest: int


def _check_limits(text: str, where: str) -> None:
    """Count while parsing, before anything is built: ten lines of aliases can stand for a billion values."""
    count = 0
    anchors: dict[str | None, tuple[int, int]] = {}  # the values and the levels that each stands for
    opened: list[_OpenCollection] = []
    for event in _yaml().parse(text):
        depth = len(opened)
        if isinstance(event, events.AliasEvent):
            # An alias within its own anchor is endless. The composer reports unknown ones.
            endless = any(event.anchor == collection.anchor for collection in opened)
            values, levels = (MAX_VALUES + 1, 0) if endless else anchors.get(event.anchor, (1, 0))
            count += values
            depth += levels
        elif isinstance(event, events.ScalarEvent):
            count += 1
            anchors[event.anchor] = (1 + len(event.value) // 1000, 0)  # a long text counts as several values
        elif isinstance(event, events.CollectionStartEvent):
            depth += 1
            opened.append(_OpenCollection(event.anchor, count, depth))
            count += 1
        elif isinstance(event, events.CollectionEndEvent):
            closed = opened.pop()
            depth = closed.deepest
            anchors[closed.anchor] = (count - closed.values_before, depth - len(opened))
        if opened:
            opened[-1].deepest = max(opened[-1].deepest, depth)
        if depth > MAX_DEPTH or count > MAX_VALUES:
            what = f"is nested more than {MAX_DEPTH} levels deep"
            if count > MAX_VALUES:
                what = f"has more than {MAX_VALUES:,} values, with its aliases written out"
            place = f"{where}, line {event.start_mark.line + 1}"
            advice = "See docs/configuration.md for its keys."
            raise ConfigError(f"The configuration {what}.", where=place, advice=advice)


def _record_positions(node: nodes.Node, keys: Keys, document: Document, where: str) -> None:
    """Record lines and spellings in the document, and make all keys strings."""
    if isinstance(node, nodes.ScalarNode):
        document.spellings[keys] = node.value
        return
    if isinstance(node, nodes.SequenceNode):
        for index, item in enumerate(node.value):
            _record_positions(item, (*keys, str(index)), document, where)
        return
    lines: dict[str, int] = {}
    # What is merged comes first, because the mapping's own keys win.
    for key, value in sorted(node.value, key=lambda pair: pair[0].tag != f"{_TAG}merge"):
        line = key.start_mark.line + 1
        if not isinstance(key, nodes.ScalarNode):
            advice = "Put a value that begins with a brace or a bracket in quotes."
            raise ConfigError("A key is a mapping or a list.", where=f"{where}, line {line}", advice=advice)
        inner = (*keys, key.value)
        if key.value in lines:
            place = f"{where}, lines {lines[key.value]} and {line}"
            raise ConfigError(f"The key {'.'.join(inner)} is given twice.", where=place, advice="Keep one of them.")
        lines[key.value] = line
        if key.tag == f"{_TAG}merge":
            for merged in reversed(value.value if isinstance(value, nodes.SequenceNode) else [value]):
                _record_positions(merged, keys, document, where)
        else:
            key.tag = f"{_TAG}str"
            document.lines[inner] = line
            _record_positions(value, inner, document, where)


@contextmanager
def _as_config_error(text: str, where: str) -> Iterator[None]:
    """Turn the parser's errors into a ConfigError with the line and the likely cause."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of an anchor that is used again, which YAML allows
            yield
    except (YAMLError, ValueError, KeyError, IndexError, TypeError, AssertionError) as error:
        # The others come from tags that do not fit their values, as `!!int x`, and from unknown versions.
        mark = getattr(error, "problem_mark", None)
        number = None  # of the line, from 0
        if mark:
            number = mark.line
        elif hasattr(error, "position"):
            number = text.count("\n", 0, error.position)
        problem = str(getattr(error, "problem", None) or reason(error))
        lines = text.split("\n")[max(0, number - 1) : number + 1] if number is not None else []
        place = where if number is None else f"{where}, line {number + 1}"
        raise ConfigError(f"This is not YAML: {problem}.", where=place, advice=_advice(problem, lines)) from error


def _advice(problem: str, lines: list[str]) -> str:
    """Return advice on a syntax error. `lines` are the one with the problem, and the one before it."""
    if "'\\t'" in problem:
        return "Indent with spaces, not with tabs, and put a space after a colon."
    if any(line.startswith("```") for line in lines):
        return "Remove the lines with ``` around the configuration."
    if "undefined alias" in problem:
        return "YAML reads a value that begins with * as an alias: put it in quotes."
    if "another document" in problem:
        return "A run file is one document: remove the line `---`."
    if "escape" in problem or "hexdecimal" in problem:
        return "Put a text with backslashes in single quotes."
    if any(re.match(r"\s*(\w+:?)?[\xa0\u2000-\u200a\u3000]", line) for line in lines):
        return "Replace the no-break spaces, which come with copied text, by plain ones."
    if any(re.match(r"\s*[\w.]+(:[^\s/]|\s*=)", line) for line in lines):
        return "Write `key: value`, with a colon and a space."
    return "Indent the keys of a section alike, and put a value with special characters (: # { [ * &) in quotes."
