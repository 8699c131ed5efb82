"""Follows the advice of an error to the letter, as a user who knows nothing else would."""

from __future__ import annotations

import json
import re
from copy import deepcopy
from pathlib import Path
from typing import Any, NamedTuple

from zoray.errors import ConfigError
from zoray.run_file.load import RunFile
from zoray.run_file.yaml12 import dump_yaml, parse
from zoray.schema import RunConfig

ROWS = {
    "texts": {"prompt": "Day?", "completion": " Monday.", "body": "It is Monday."},
    "pairs": {"prompt": "Day?", "chosen": " Monday.", "rejected": " No."},
    "prompts": {"prompt": "Day?", "answer": "Monday"},
}

_KEY = r"[a-z_][\w.]*\w"
_VALUE = r"\{.*\}|[\w.-]*\w"


def write_inputs(folder: Path) -> None:
    """Write a model's config.json, and 64 rows of each form."""
    (folder / "model").mkdir()
    (folder / "model" / "config.json").write_text('{"model_type": "llama", "hidden_size": 4096}')
    for name, row in ROWS.items():
        (folder / f"{name}.jsonl").write_text(f"{json.dumps(row)}\n" * 64)


def loaded(folder: Path, keys: dict[str, Any]) -> RunConfig:
    """Load keys as the commands do."""
    (folder / "run.yaml").write_text(dump_yaml(keys))
    return RunFile(folder / "run.yaml").complete()


class Problem(NamedTuple):
    key: str
    what: str
    advice: str


def problems(folder: Path, keys: dict[str, Any]) -> list[Problem]:
    """Return the errors of a run file, each with the key on the line that it names."""
    try:
        loaded(folder, keys)
    except ConfigError as error:
        listed = re.findall(r"^  - (.*?) \((\S+run\.yaml(?:, line \d+)?)\)(.*)", error.what, re.MULTILINE)
        found = listed or [(error.what, error.where, error.advice or "")]
        return [Problem(_key_at(folder, where), what, advice.strip()) for what, where, advice in found]
    return []


def _key_at(folder: Path, where: str) -> str:
    number = re.search(r"line (\d+)", where)
    lines = (folder / "run.yaml").read_text().splitlines()[: int(number[1])] if number else []
    keys: list[str] = []
    for line in lines:
        if name := re.match(r"""( *)['"]?([\w.-]+)['"]?:""", line):
            keys[len(name[1]) // 2 :] = [name[2]]
    return ".".join(keys)


def ways_out(keys: dict[str, Any], problem: Problem) -> list[dict[str, Any]]:
    """Return the file as each alternative of the advice leaves it. Alternatives that name no value are skipped."""
    sentences = re.split(r"(?<=[.?]) (?=[A-Z`]|[a-z_]+[ =])", problem.advice)
    alternatives = [sentences[0]] if "`" in sentences[0] else re.split(r"[,;] or (?=[a-z]+ )", sentences[0])
    alternatives += [sentence for sentence in sentences if sentence.startswith("Or ")]
    ways = []
    for alternative in alternatives:
        changed = deepcopy(keys)
        if not re.search("[Gg]ive (a|one)", alternative) and _follow(changed, problem, alternative):
            ways.append(changed)
    return ways


def _follow(keys: dict[str, Any], problem: Problem, text: str) -> bool:
    is_unknown = problem.what.startswith("There is no key")
    if meant := re.match(r"Did you mean (\S+)\?", text):
        if is_unknown:
            _set(keys, meant[1], _pop(keys, problem.key))
        else:
            _set(keys, problem.key, meant[1])
        return True
    if "differs without it" in text:
        _pop(keys, problem.key)
        return True
    if written := re.findall(rf"`({_KEY}): (.*?)`", text):
        _pop(keys, problem.key)
        for name, value in written:
            _set(keys, name, parse(value, "advice"))
        return True
    if number := re.match(r"Write (-?[\d.e-]*\d|true|false)\b", text):
        _set(keys, problem.key, parse(number[1], "advice"))
        return True
    removed = re.findall(rf"[Ll]eave (?:the )?({_KEY}(?: and {_KEY})*?) out", text)
    assigned = re.findall(rf"(?:[Ss]et|Raise|and) ({_KEY}) to ({_VALUE})", text)
    for name in (name for names in removed for name in names.split(" and ")):
        _pop(keys, problem.key if name in ("it", "key") else name)
    for name, value in assigned:
        _set(keys, problem.key if name == "it" else name, parse(value, "advice"))
    return bool(removed or assigned)


def follow_all(folder: Path, keys: dict[str, Any]) -> dict[str, Any]:
    """Return the file after the first advice for each of its errors has been followed, once."""
    for problem in problems(folder, keys):
        ways = ways_out(keys, problem)
        assert ways, f"{problem} names nothing to do"
        keys = ways[0]
    return {name: value for name, value in keys.items() if value != {}}


def _pop(keys: dict[str, Any], dotted: str) -> Any:
    *sections, name = dotted.split(".")
    for section in sections:
        keys = keys.get(section, {})
    return keys.pop(name, None)


def _set(keys: dict[str, Any], dotted: str, value: Any) -> None:
    *sections, name = dotted.split(".")
    for section in sections:
        if not isinstance(keys.get(section), dict):
            keys[section] = {}
        keys = keys[section]
    keys[name] = value
