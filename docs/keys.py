"""`launch/program/keys.py`, generated from the schema. Editors complete `zoray.train`'s keys from it."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Iterable
from typing import Any

from pydantic import BaseModel

from zoray.schema.run import RunConfig
from zoray.schema.tasks import TASKS

_HEAD = '''"""The keys of `zoray.train`, for editors and type checkers. `make docs` generates this file."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from os import PathLike
from typing import Any, Literal, TypedDict

Path = str | PathLike[str]
Code = str | Callable[..., Any]
'''

_OTHER_TYPES = {
    "model": "Path",
    "teacher": "Path | None",
    "output_dir": "Path",
    "snapshot_dir": "Path | None",
    "task": "TaskKeys | Mapping[str, Any]",
    "trainable": "str | Mapping[str, Any]",
    "batch_size": "int | Mapping[int, int]",
    "directions": "int | Mapping[int, int]",
    "eval_steps": "float | None",
    "save_steps": "float | None",
    "report_to": "str | Sequence[str]",
    "objective": "Code",
    "optimizer": 'Literal["adamw", "muon"] | Code',
    "loss": "Code",
    "task.kind": "Code",
    "task.train": "Any",
    "task.prompts": "Any",
    "task.eval": "Any",
    "task.reward": "Code | Sequence[Code]",
    "task.metrics": "Code | Sequence[Code]",
    "task.tools": "Sequence[Code]",
    "task.environment": "Code | None",
    "task.judge": "Code | None",
    "task.functions_dir": "Path | None",
}
"""Keys that take more in a call than their field's type says."""

_SCALARS = {"integer": "int", "number": "float", "string": "str", "boolean": "bool", "null": "None"}


def source() -> str:
    """The whole module."""
    task = _keys(TASKS.values(), "task.") | {"prompts": ("Any", "With a reward, another name of `train`.")}
    run = _keys([RunConfig], "")
    return _HEAD + _class("TaskKeys", "The keys of all kinds of task.", task) + _class("RunKeys", "The keys.", run)


def _keys(sections: Iterable[type[BaseModel]], prefix: str) -> dict[str, tuple[str, str]]:
    """The type and the description of each key. Of several sections, the first describes it, and all give types."""
    types: dict[str, list[str]] = {}
    descriptions: dict[str, str] = {}
    for section in sections:
        properties = section.model_json_schema()["properties"]
        for name, field in section.model_fields.items():
            types.setdefault(name, []).extend(_types(properties[name]))
            descriptions.setdefault(name, field.description or "")
    unions = {name: sorted(dict.fromkeys(options), key="None".__eq__) for name, options in types.items()}
    return {name: (_OTHER_TYPES.get(prefix + name, " | ".join(unions[name])), descriptions[name]) for name in types}


def _types(schema: dict[str, Any]) -> list[str]:
    """The alternatives of a JSON schema, as annotations."""
    if options := schema.get("anyOf") or schema.get("oneOf"):
        return [text for option in options for text in _types(option)]
    if "const" in schema or "enum" in schema:
        values = schema.get("enum") or [schema["const"]]
        return [f"Literal[{', '.join(json.dumps(value) if type(value) is str else repr(value) for value in values)}]"]
    if schema.get("type") == "array":
        return [f"Sequence[{' | '.join(dict.fromkeys(_types(schema['items'])))}]"]
    return [_SCALARS.get(str(schema.get("type")), "Mapping[Any, Any]")]


def _class(name: str, summary: str, keys: dict[str, tuple[str, str]]) -> str:
    lines = ["", "", f"class {name}(TypedDict, total=False):", f'    """{summary}"""', ""]
    for key, (annotation, description) in keys.items():
        text = textwrap.wrap(description.replace("\\", "\\\\"), 110)
        docstring = "\n    ".join([*text, ""]) if len(text) > 1 else text[0]
        lines += [f"    {key}: {annotation}", f'    """{docstring}"""']
    return "\n".join(lines) + "\n"
