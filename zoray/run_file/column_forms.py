"""The known forms of data sets (docs/data.md): from the names of columns to the keys of the section `task`."""

from __future__ import annotations

import re
from typing import Any

from zoray.data.chat.messages import is_chat

TaskKeys = dict[str, Any]

CHATS = ("messages", "conversations", "conversation", "chat", "dialogue", "dialog")
PROMPTS = ("prompt", "instruction", "question", "query", "problem", "input", "source")
_CONTEXTS = ("input", "context")
COMPLETIONS = ("completion", "output", "response", "answer", "solution", "target")
_ARTICLES = ("article", "document", "dialogue", "text")
_SUMMARIES = ("summary", "highlights")
PREFERENCES = (("chosen", "rejected"), ("preferred_output", "non_preferred_output"))
TEXTS = ("text", "sentence", "content", "review", "document")
_PAIRS = (("sentence1", "sentence2"), ("premise", "hypothesis"), ("question1", "question2"), ("text", "text_pair"))
_LABELS = ("label", "labels", "class", "sentiment", "intent")
CHAT_OPTION_COLUMNS = ("system", "system_prompt", "tools", "functions", "history", "documents", "chat_template_kwargs")
"""Columns that a chat reads besides its messages."""


def identifier(column: str) -> str:
    """Return the name of a column as a prompt spells it."""
    return re.sub(r"\W", "_", column)


def keys_for_columns(cells: dict[str, Any], task: TaskKeys) -> TaskKeys:
    """Return the keys of the first form that a row fits, or none. `task` has the keys that the user gave."""
    values = {identifier(name): cell for name, cell in cells.items()}
    names = {identifier(name).lower(): identifier(name) for name in cells}
    label = _first(names, (identifier(str(task["label_column"])).lower(),) if "label_column" in task else _LABELS)
    completion = _first(names, COMPLETIONS)
    pair = next(
        ([names[better], names[worse]] for better, worse in PREFERENCES if {better, worse} <= names.keys()), None
    )
    if "prompt" in task:
        if pair and not (completion or "text" in names or "text_column" in task):
            return {"kind": "multiple_choice", "prompt": task["prompt"], "choices": pair, "answer": pair[0]}
        return {"kind": "causal_lm", "text_column": completion or "text"}
    if "text_column" in task:
        is_text = not is_chat(cells.get(str(task["text_column"])))
        return {"kind": "classification", "label_column": label} if label and is_text else {"kind": "causal_lm"}

    chat = next((names[name] for name in CHATS if name in names and is_chat(values[names[name]])), None)
    prompt = _prompt_keys(names, _first(names, PROMPTS))
    if not (prompt and completion) and _first(names, _ARTICLES) and _first(names, _SUMMARIES):
        prompt = _prompt_keys(names, _first(names, _ARTICLES))
        completion = _first(names, _SUMMARIES)
    has_completions = bool(prompt and completion)

    if pair:
        prompt = prompt or {"prompt": f"{{{chat}}}" if chat else None}
        return {"kind": "multiple_choice", **prompt, "choices": pair, "answer": pair[0]}
    if (chat or has_completions) and label and str(values[label]).lower() in ("true", "false", "0", "1"):
        return {}  # unpaired preferences, whose bad completions must not be learned
    if chat:
        return {"kind": "causal_lm", "text_column": chat}
    if _first(names, ("choices", "options")):
        return {}  # the answer may be the number of a choice
    if has_completions:
        return {"kind": "causal_lm", **prompt, "text_column": completion}
    if label:
        return _classification_keys(names, list(values), label)
    text = _first(names, TEXTS)
    return {"kind": "causal_lm", "text_column": text} if text else {}


def _first(names: dict[str, str], wanted: tuple[str, ...]) -> str | None:
    """Return the first wanted column that the data have. `names` maps lowercase names to the data's spelling."""
    return next((names[name] for name in wanted if name in names), None)


def _classification_keys(names: dict[str, str], columns: list[str], label: str) -> TaskKeys:
    for first, second in _PAIRS:
        if first in names and second in names:
            pair = {"text_column": names[first], "text_pair_column": names[second]}
            return {"kind": "classification", **pair, "label_column": label}
    others = [name for name in columns if name != label]
    text = _first(names, TEXTS) or (others[0] if len(others) == 1 else None)
    return {"kind": "classification", "text_column": text, "label_column": label} if text else {}


def _prompt_keys(names: dict[str, str], column: str | None) -> TaskKeys:
    """Return the keys for a column of prompts. TRL's `prompt` is continued as it is; others are a user's message."""
    if column is None:
        return {}
    if column == "instruction":
        names = {"input": "input", **names}  # Alpaca's `input` may first occur in a late row
    text = f"{{{column}}}"
    for name in _CONTEXTS:
        context = names.get(name)
        if context not in (None, column):
            text += f"{{% if {context} %}}\n\n{{{context}}}{{% endif %}}"
    is_plain = column.lower() == "prompt" and names.keys().isdisjoint(CHAT_OPTION_COLUMNS)
    return {"prompt": text} if is_plain else {"prompt": text, "chat": True}
