"""Converts the common forms of chats in a row into the messages of `transformers`' chat templates (docs/data.md).

Training, preferences and rewards all read their chats here. Whatever a row says and a `Chat` cannot hold is refused.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from zoray.data.chat.turns import (
    JSON_FORMS,
    MEDIA_KEYS,
    MESSAGES,
    ROLES,
    Message,
    Turn,
    as_list,
    as_object,
    chat_error,
    excerpt,
    parse_json,
    parse_turn,
)

SYSTEM_COLUMNS = ("system", "system_prompt")

_LOOKS_LIKE_CHAT = re.compile(r"""\s*\[\s*\{\s*["'](role|from|content|value)["']\s*:""")
HAS_ROLE = re.compile(rf"""["'](role|from)["']\s*:\s*["']({"|".join(ROLES)})["']""")
_HAS_LOOSE_ROLE = re.compile(rf"""["'](role|from)["']\s*:\s*["']\s*(?i:{"|".join(ROLES)})\s*["']""")
_HAS_CONTENT = re.compile(r"""["'](content|value)["']\s*:""")


@dataclass(frozen=True, slots=True)
class Chat:
    """A conversation.

    Attributes:
        place: Place of the row, for errors.
        options: The template's other arguments: `tools`, `documents`, and those in `chat_template_kwargs`.
    """

    turns: tuple[Turn, ...]
    place: str
    options: dict[str, Any] = field(default_factory=dict)

    @property
    def messages(self) -> list[Message]:
        return [turn.message for turn in self.turns]


def is_chat(cell: Any) -> bool:
    """Return whether a cell has messages: a list, one message, an object with `messages`, or a list as text."""
    if isinstance(cell, str):
        return bool(_LOOKS_LIKE_CHAT.match(cell) and _HAS_LOOSE_ROLE.search(cell) and _HAS_CONTENT.search(cell))
    if isinstance(cell, dict):
        return not cell.keys().isdisjoint(("role", "from", "messages"))
    return isinstance(cell, list) and bool(cell) and isinstance(cell[0], dict) and is_chat(cell[0])


def parsed_chat(cell: Any, place: str) -> Any:
    """Return the list or object of a cell that `is_chat`. Raises DataError if it is a text that cannot be parsed."""
    return parse_json(cell, "chat", place) if isinstance(cell, str) else cell


def conversation(cell: Any, cells: Mapping[str, Any], place: str) -> Chat:
    """Return the chat in a cell, with what the row's other columns add. All messages of the assistant are trained.

    Raises:
        DataError: It is of no known form, or has something other than text.
    """
    return _make_chat(parse_turns(cell, "user", place), _row_columns(cell, cells), place)


def prompt_chat(prompt: Any, cells: Mapping[str, Any], place: str) -> Chat:
    """Return a prompt, as messages or as the user's text. Nothing of it is trained. Raises as `conversation` does."""
    turns = [Turn(turn.message) for turn in (*_history(cells, place), *parse_turns(prompt, "user", place))]
    return _make_chat(turns, _row_columns(prompt, cells), place)


def completed(prompt: Any, completion: Any, cells: Mapping[str, Any], place: str) -> Chat:
    """Return a prompt and its completion, each as messages or as a text. Only the completion is trained.

    The completion may repeat the prompt's messages. If the prompt ends with the assistant's, it continues that one.
    Raises as `conversation` does.
    """
    before = parse_turns(prompt, "user", place)
    after = parse_turns(completion, "assistant", place)
    if repeated := end_of_repeated_prompt(before, after):
        before = after[:repeated]
        after = after[repeated:]
    if before and after and before[-1].message["role"] == after[0].message["role"] == "assistant":
        after = [_continue_turn(before[-1], after[0], place), *after[1:]]
        before = before[:-1]
    context = [Turn(turn.message) for turn in (*_history(cells, place), *before)]
    return _make_chat(context + after, _row_columns(prompt, cells), place)


def alternatives(prompt: Any, choices: Sequence[Any], cells: Mapping[str, Any], place: str) -> list[Chat]:
    """Return a chat for each choice. The messages that all of them start with are not trained. `prompt` may be None.

    Raises as `conversation` does.
    """
    chats = [completed([] if prompt is None else prompt, choice, cells, place) for choice in choices]
    shortest = min(len(chat.turns) for chat in chats)
    shared = 0
    while shared < shortest - 1 and all(chat.messages[shared] == chats[0].messages[shared] for chat in chats):
        shared += 1
    prefix = tuple(Turn(message) for message in chats[0].messages[:shared])
    return [replace(chat, turns=prefix + chat.turns[shared:]) for chat in chats]


def plain_texts(chat: Chat) -> tuple[str, str] | None:
    """Return prompt and completion as plain texts, or None if the chat is more than one exchange of texts."""
    is_plain = all(turn.message.keys() == {"role", "content"} and not turn.excluded for turn in chat.turns)
    if chat.options or not is_plain:
        return None
    prompt = chat.messages
    completion = ""
    if prompt and prompt[-1]["role"] == "assistant" and chat.turns[-1].trained:
        completion = prompt.pop()["content"]
    if [message["role"] for message in prompt] not in (["user"], ["system", "user"]):
        return None
    return "\n\n".join(message["content"] for message in prompt), completion


def end_of_repeated_prompt(prompt: list[Turn], completion: list[Turn]) -> int:
    """Return the number of a completion's turns up to the end of the prompt, if it repeats the prompt, or else 0."""
    messages = [turn.message for turn in prompt]
    for end in range(len(prompt), len(completion)):
        if [turn.message for turn in completion[end - len(prompt) : end]] == messages:
            return end
    return 0


def _row_columns(cell: Any, cells: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the row's columns. OpenAI's preferences have their tools in the cell, beside the messages."""
    return {**cells, **cell} if isinstance(cell, dict) and "messages" in cell else cells


def parse_turns(cell: Any, role: str, place: str) -> list[Turn]:
    """Return the turns of a cell; a text is one message of that role."""
    if isinstance(cell, str):
        is_json = is_chat(cell) and HAS_ROLE.search(cell)  # encoders parse the rest
        cell = parse_json(cell, "chat", place) if is_json else [{"role": role, "content": cell}]
    if isinstance(cell, dict):
        cell = cell.get("messages") or [cell]
    if not isinstance(cell, list):
        raise chat_error(f"The cell is {excerpt(cell)}; it must be a text or a list of messages.", place, MESSAGES)
    if cell and all(isinstance(entry, str) for entry in cell):
        what = f"The cell is a list of texts, {excerpt(cell)}; a message must be an object with role and content."
        raise chat_error(what, place, f"Join them to one text, or write a row for each. For a chat: {MESSAGES}")
    return [parse_turn(entry, f"{place}, message {number}") for number, entry in enumerate(cell, start=1)]


def _continue_turn(prefill: Turn, rest: Turn, place: str) -> Turn:
    """Join the assistant's message that ends a prompt with its continuation. Only the continuation is trained."""
    if prefill.message.keys() != {"role", "content"}:
        key = min(prefill.message.keys() - {"role", "content"})
        what = f"The prompt ends with a message of the assistant that has {key}, and only a text can be continued."
        raise chat_error(what, place, "Move that message into the completion.")
    text = prefill.message["content"]
    excluded = ((0, len(text)), *((start + len(text), end + len(text)) for start, end in rest.excluded))
    return Turn({**rest.message, "content": text + rest.message["content"]}, rest.trained, excluded)


def _parse_tool(entry: Any, place: str) -> dict[str, Any]:
    """Return a tool's definition as a JSON schema under `function`."""
    entry = as_object(entry, "tool", place)
    function = entry.get("function") or {name: value for name, value in entry.items() if name != "type"}
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise chat_error(f"The tool {excerpt(entry)} has no name.", place, 'Write {"name": ..., "parameters": ...}.')
    if isinstance(function.get("parameters"), str):
        function = {**function, "parameters": as_object(function["parameters"], "parameters", place)}
    return {"type": "function", "function": function}


def _history(cells: Mapping[str, Any], place: str) -> list[Turn]:
    """Return the earlier exchanges of an Alpaca row: pairs of texts, or messages."""
    if not cells.get("history"):
        return []
    turns = []
    for entry in as_list(cells["history"], "history", place):
        if isinstance(entry, list) and len(entry) == 2 and None not in entry:
            turns += [*parse_turns(entry[0], "user", place), *parse_turns(entry[1], "assistant", place)]
        elif isinstance(entry, dict) and is_chat(entry):
            turns.append(parse_turn(entry, f"{place}, column history"))
        else:
            what = f"The history has {excerpt(entry)}, which is neither a pair of texts nor a message."
            raise chat_error(what, f"{place}, column history", f"Write it as {JSON_FORMS['history']}.")
    return turns


def _make_chat(turns: list[Turn], cells: Mapping[str, Any], place: str) -> Chat:
    """Return the chat with the system prompt, the tools and the other options of its row."""
    if not turns:
        raise chat_error("The chat has no message.", place, "Remove the row.")
    cells = {name.lower(): cell for name, cell in cells.items() if cell}
    if media := cells.keys() & MEDIA_KEYS:
        what = f"The row has {min(media)}, {excerpt(cells[min(media)])}, and Zoray trains on text alone."
        raise chat_error(what, place, "Remove the row or the column.")
    for name in SYSTEM_COLUMNS:
        if name not in cells:
            continue
        system = parse_turn({"role": "system", "content": cells[name]}, f"{place}, column {name}")
        if turns[0].message["role"] not in ("system", "developer"):
            turns = [system, *turns]
        elif turns[0].message["content"].strip() != system.message["content"].strip():
            both = f"{excerpt(cells[name])} and {excerpt(turns[0].message['content'])}"
            what = f"The column {name} and the first message are different system prompts: {both}."
            raise chat_error(what, place, "Empty the cell, or remove the message.")
    options = as_object(cells.get("chat_template_kwargs", {}), "chat_template_kwargs", place)
    if tools := as_list(cells.get("tools", cells.get("functions", [])), "tools", place):
        options["tools"] = [_parse_tool(tool, f"{place}, column tools") for tool in tools]
    if documents := as_list(cells.get("documents", []), "documents", place):
        options["documents"] = [as_object(document, "document", place) for document in documents]
    return Chat(tuple(turns), place, options)
