"""Which columns Axolotl and LLaMA-Factory read, and how they join them, as the keys of a task.

Each column that they would read is in those keys, or is named in a sentence for the user.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from string import Formatter
from typing import Any

from zoray.data.chat.messages import SYSTEM_COLUMNS
from zoray.data.chat.turns import ROLES
from zoray.run_file.column_forms import identifier
from zoray.run_file.other_trainers.source import AXOLOTL, GivenKeys, items, mapping

_ALPACA = "{instruction}{% if input %}\n\n{input}{% endif %}"

_INSTRUCTIONS = {
    r"alpaca|alpaca_(chat|instruct|w_system)(\.load_(chat|instruct|concise|no_prompt))?": (_ALPACA, "output"),
    r"alpaca_chat\.load_qa": ("{question}", "answer"),
    r"alpaca_chat\.load_camel_ai": ("{message_1}", "message_2"),
    r"alpaca_w_system\.load_open_orca(_chatml)?|orcamini": ("{question}", "response"),
    "gpteacher": (_ALPACA, "response"),
    "oasst": ("{INSTRUCTION}", "RESPONSE"),
    "summarizetldr": ("{article}", "summary"),
    "jeopardy": ("{question}\n\n{category}", "answer"),
    "context_qa": ("{article}\n===\n{question}", "answer"),
    r"context_qa\.load_v2": ("Context: {context}\nQuestion: {question}", "answer"),
    "(explain|concise)choice": ('{question}\n{% for choice in choices %}\n- "{choice}"{% endfor %}', "solution"),
    "reflection": (_ALPACA, "output"),
}
"""The prompt and the completion's column, by a pattern of Axolotl's `type`."""

_PAIRS = {
    "intel": "{question}",
    "icr": "{input}",
    "prompt_pairs": "{prompt}",
    "ultra": "{prompt}",
    "argilla_chat": None,
}
"""The prompt of preference pairs, by what follows `chatml.` or `llama3.` in Axolotl's `type`."""

_REMARKS = {
    "(explain|concise)choice": "For rows without 'solution', set task.text_column to 'explanation'.",
    "reflection": "The columns 'reflection' and 'corrected' are not read. Append them to 'output'.",
    "input_output": "The column 'segments' is not read. Write its texts as a prompt and a completion, or as a chat.",
    r"context_qa\.load_404": "Add a completion, and put 'article' and 'unanswerable_question' in task.prompt.",
    r"zephyr\.nectar": "The column 'answers' is not read. Give the rows 'chosen' and 'rejected' beside 'prompt'.",
}
"""What is left to do, by a pattern of Axolotl's `type`."""

_OWN_TEMPLATE = "Prompts get the model's chat template, and not the format of `type`."

_OF_SOURCES = {"path", "id", "name", "config", "split", "train_on_split", "data_files", "ds_type", "type"}
"""The keys of an entry of `datasets` that say where its rows are, and `type`."""

_USUAL_FIELDS = {"role", "content", "from", "value"}
_USUAL_VALUES = {
    "weight": 1,
    "roles_to_train": ["assistant"],
    "train_on_eos": "turn",
    "field_system": "system",
    "field_tools": "tools",
    "field_thinking": "reasoning_content",
}

_ROLE_OF_TAG = {"user_tag": "user", "assistant_tag": "assistant", "observation_tag": "tool", "system_tag": "system"}
_KNOWN_TAGS = {
    "role_tag": ("role", "from"),
    "content_tag": ("content", "value"),
    "function_tag": ("function_call", "tool_call"),
}


@dataclass
class RowFormat:
    """How the rows of one data set are read.

    Attributes:
        keys: Keys of the task. Without any, the data will tell.
        changes, to_do: Sentences for the user.
    """

    keys: dict[str, Any] = field(default_factory=dict)
    changes: list[str] = field(default_factory=list)
    to_do: list[str] = field(default_factory=list)


class _Fields:
    """The keys of an entry of `datasets` and of its `type`. `unread` has those that nothing has asked for."""

    def __init__(self, entry: Mapping[str, Any]) -> None:
        given = {**entry, **mapping(entry.get("type"))}
        self.unread = {name: value for name, value in given.items() if name not in _OF_SOURCES}

    def take(self, name: str, default: str = "") -> str:
        value = self.unread.pop(name, None)
        return default if value in (None, "") else str(value)


def format_of_entry(entry: Mapping[str, Any], source: GivenKeys) -> RowFormat:
    """Return the format of an entry of `datasets`, of Axolotl or TRL."""
    kind = entry.get("type")
    name = "user_defined" if isinstance(kind, dict) else str(kind or "").partition(":")[0]
    fields = _Fields(entry)
    try:
        known = _pairs(name, fields) if source.method.has_pairs else _texts(name, fields, source)
    except ValueError as error:
        known = RowFormat(to_do=[f"Write the format of `type` as task.prompt. It cannot be converted: {error}."])
    row_format = known or RowFormat()
    row_format.to_do += [remark for pattern, remark in _REMARKS.items() if re.fullmatch(pattern, name)]
    if name and not known:
        row_format.to_do.append(f"The type {kind!r} is not applied: see with `zoray preview` how the rows are read.")
    if source.method.generates:
        row_format.keys = {key: value for key, value in row_format.keys.items() if key != "text_column" and value}
    if unread := [_described(key, value) for key, value in fields.unread.items() if not _is_usual(key, value)]:
        row_format.changes.append(f"These keys of a data set are left out: {', '.join(unread)}.")
    return row_format


def _texts(name: str, fields: _Fields, source: GivenKeys) -> RowFormat | None:
    """Return the format of documents, chats or instructions, or None if the type is unknown."""
    if name == "user_defined":
        return _own_instructions(fields)
    if name in ("completion", "pretrain") and source.trainer == AXOLOTL:
        return RowFormat(_text_keys(fields.take("field", fields.take("text_column", "text"))))
    if name in ("chat_template", "chat_template.default"):
        return RowFormat(_text_keys(fields.take("field_messages", "messages")))
    if name == "sharegpt":
        return RowFormat(_text_keys(fields.take("field_messages", fields.take("field", "conversations"))))
    for pattern, (prompt, completion) in _INSTRUCTIONS.items():
        if re.fullmatch(pattern, name):
            return RowFormat(_text_keys(completion, prompt, chat=True), [_OWN_TEMPLATE])
    column = "" if name else fields.take("field_messages")
    return RowFormat(_text_keys(column)) if column else None


def _own_instructions(fields: _Fields) -> RowFormat:
    """Return a user's own format of instructions. It is the whole prompt, and gets no chat template."""
    columns = {part: identifier(fields.take(f"field_{part}", part)) for part in ("instruction", "input")}
    completion = fields.take("field_output", "output")
    system_column = identifier(fields.take("field_system"))
    system_prompt = fields.take("system_prompt")
    system_format = fields.take("system_format", "{system}")
    with_input = fields.take("format")
    without_input = fields.take("no_input_format")
    changes = []
    if with_input and not without_input:
        changes.append("Without a no_input_format, rows that have no input get `format` too.")
    without_input = without_input or with_input or "{instruction} "
    with_input = with_input or "{instruction} {input} "

    system = _template(system_format, {"system": _quoted(system_prompt)}) if system_prompt else ""
    if system_column:
        system = _either(system_column, _template(system_format, {"system": system_column}), system)
    else:
        changes.append("If the rows have a column 'system', Axolotl would read it: begin task.prompt with {system}.")
    without = _template(without_input, columns | {"input": _quoted("")})
    prompt = system + _either(columns["input"], _template(with_input, columns), without)
    return RowFormat(_text_keys(completion, prompt), changes + _added_space([with_input, without_input]))


def _pairs(name: str, fields: _Fields) -> RowFormat | None:
    """Return the format of preference pairs, or None if the type is unknown."""
    family, _, variant = name.partition(".")
    if family in ("chatml", "llama3") and variant in _PAIRS:
        return RowFormat(_pair_keys(_PAIRS[variant], ["chosen", "rejected"]), [_OWN_TEMPLATE])
    if family in ("chatml", "llama3") and variant == "default":  # it takes one of several names for each column
        renamed = "Columns 'chosen_response' and 'rejected_response' must be called 'chosen' and 'rejected'."
        return RowFormat({"chat": True}, [_OWN_TEMPLATE, renamed])
    if name not in ("", "user_defined", "user_defined.default", "chat_template", "chat_template.default"):
        return None
    columns = {part: identifier(fields.take(f"field_{part}", part)) for part in ("chosen", "rejected")}
    if family == "user_defined":
        return _own_pairs(fields, columns)
    prompt = fields.take("field_prompt", fields.take("field_messages", "messages" if name else ""))
    if not prompt and list(columns) == list(columns.values()):
        return None
    return RowFormat(_pair_keys(f"{{{identifier(prompt)}}}" if prompt else None, list(columns.values())))


def _own_pairs(fields: _Fields, choices: Mapping[str, str]) -> RowFormat:
    """Return a user's own format of pairs. It names a column by its part, or by its own name."""
    columns = {**choices, **{part: identifier(fields.take(f"field_{part}", part)) for part in ("prompt", "system")}}
    values = {column: column for column in columns.values()} | columns
    prompt = fields.take("prompt_format", "{prompt}")
    expressions = [" ~ ".join(_expressions(fields.take(f"{part}_format", f"{{{part}}}"), values)) for part in choices]
    return RowFormat(_pair_keys(_template(prompt, values), expressions, chat=False), _added_space([prompt]))


def _text_keys(column: str, prompt: str | None = None, chat: bool = False) -> dict[str, Any]:
    return {"prompt": prompt, "text_column": column, "chat": chat}


def _pair_keys(prompt: str | None, choices: list[str], chat: bool = True) -> dict[str, Any]:
    return {"prompt": prompt, "choices": choices, "answer": choices[0], "chat": chat}


def _quoted(text: str) -> str:
    """Return a text as an expression."""
    return json.dumps(text, ensure_ascii=False)


def _expressions(text: str, values: Mapping[str, str]) -> list[str]:
    """Return the pieces of a format of `str.format` as expressions. Raises ValueError if a field is not in `values`."""
    pieces = []
    for literal, name, specification, conversion in Formatter().parse(text):
        if literal:
            pieces.append(_quoted(literal))
        if name is not None:
            if name not in values or specification or conversion:
                raise ValueError(f"it has the field {name!r}, and only plain {', '.join(values)} are known")
            pieces.append(values[name])
    return pieces


def _template(text: str, values: Mapping[str, str]) -> str:
    """Return a format of `str.format` as a prompt. Texts are written out, unless Jinja would read or change them."""
    pieces = _expressions(text, values)
    return "".join(
        json.loads(piece) if re.fullmatch(r'"((?!\\r)[^{])*"', piece) else f"{{{piece}}}" for piece in pieces
    )


def _either(column: str, with_it: str, without: str) -> str:
    """Return the prompt that depends on whether a row has a value in a column."""
    if with_it == without:
        return without
    return f"{{% if {column} %}}{with_it}{f'{{% else %}}{without}' if without else ''}{{% endif %}}"


def _added_space(formats: Iterable[str]) -> list[str]:
    is_added = any(not text[-1].isspace() and text != "{prompt}" for text in formats)
    return ["A space is put between the prompt and a completion that begins without one."] if is_added else []


def _is_usual(name: str, value: Any) -> bool:
    """Return whether a key of an entry asks for what Zoray does anyway."""
    if name in ("message_property_mappings", "message_field_role", "message_field_content"):
        fields: Iterable[object] = value.values() if isinstance(value, dict) else [value]
        return set(map(str, fields)) <= _USUAL_FIELDS
    if name == "roles":
        return all(ROLES.get(str(tag)) == role for role, tags in mapping(value).items() for tag in items(tags))
    return value in (None, _USUAL_VALUES.get(name))


def _described(name: str, value: Any) -> str:
    """Return a key's name, with its value if that names columns or roles. Other values may be secret."""
    return f"{name!r} ({value!r})" if re.search("field|column|mappings|roles", str(name)) else repr(name)


def format_in_registry(entry: Mapping[str, Any], source: GivenKeys) -> RowFormat:
    """Return the format of an entry of LLaMA-Factory's dataset_info.json."""
    columns = {str(part): str(name) for part, name in mapping(entry.get("columns")).items() if name}
    is_chat = entry.get("formatting") in ("sharegpt", "openai")
    if not columns and not is_chat:
        columns = {"query": "input"}  # LLaMA-Factory has this default only for an entry without `columns`
    row_format = RowFormat(to_do=_unknown_tags(mapping(entry.get("tags"))))
    if is_chat:
        text = columns.pop("messages", "conversations")
        prompt = f"{{{identifier(text)}}}"
    elif source.get("stage") == "pt":
        row_format.keys = _text_keys(columns.pop("prompt", "instruction"))
        row_format.changes += [f"The column {name!r} is not read." for name in columns.values()]
        return row_format
    else:
        text = columns.pop("response", "output")
        prompt = _alpaca_prompt(columns)
    if source.method.has_pairs:
        row_format.keys = _pair_keys(prompt, [identifier(columns.pop(part, part)) for part in ("chosen", "rejected")])
    else:
        row_format.keys = _text_keys(text) if is_chat else _text_keys(text, prompt, chat=True)

    for part, name in columns.items():
        if part not in ("system", "tools", "history"):
            row_format.changes.append(f"The column {name!r} is not read.")
        elif name not in (SYSTEM_COLUMNS if part == "system" else (part,)):
            row_format.to_do.append(f"Rename the column {name!r} to {part!r}, or it is not read.")
        elif part == "history" and not source.method.has_pairs:
            row_format.changes.append("The replies in 'history' are read, and not trained on.")
    return row_format


def _alpaca_prompt(columns: dict[str, str]) -> str:
    """Return the prompt of an Alpaca row, and remove the columns that it reads."""
    question = identifier(columns.pop("prompt", "instruction"))
    query = identifier(columns.pop("query", ""))
    # A chat finds the usual column by itself. A prompt's messages follow the history, where no system prompt can be.
    if columns.get("system", "system") in SYSTEM_COLUMNS or "history" in columns:
        return f"{{{question}}}" + (_either(query, f"\n{{{query}}}", "") if query else "")
    system = identifier(columns.pop("system"))
    content = rf'{question} ~ ("\n" ~ {query} if {query} else "")' if query else question
    return f'{{([dict(role="system", content={system})] if {system} else []) + [dict(role="user", content={content})]}}'


def _unknown_tags(tags: Mapping[str, Any]) -> list[str]:
    """Return what to do about the keys and roles of messages that Zoray would read otherwise."""
    renamed = [(tags.get(name), known[0]) for name, known in _KNOWN_TAGS.items() if tags.get(name) not in known]
    renamed += [(tags.get(name), role) for name, role in _ROLE_OF_TAG.items() if ROLES.get(str(tags.get(name))) != role]
    return [f"In the messages, write {ours!r} for {theirs!r}." for theirs, ours in renamed if theirs]
