"""What each entry of the table says of SFT and DPO, as a change to TRL's input or to its result.

Nothing here calls Zoray's code for chats or tokens.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from os.path import commonprefix
from typing import Any

from tests.oracle.models import Family
from tests.oracle.rows import Row
from tests.oracle.sides import Tokens

ANSWERS = ("completion", "chosen", "rejected")
_CHATS = ("messages", "prompt", *ANSWERS)

_ROLES = {"human": "user", "gpt": "assistant"}
_THOUGHT = re.compile(r"<think>\n(.*)\n</think>\n\n(.*)", re.DOTALL)


class Stated:
    """The differences for one family of models."""

    def __init__(self, family: Family, tokenizer: Any, max_length: int) -> None:
        self._family = family
        self._tokenizer = tokenizer
        self._max_length = max_length
        self._stops = tokenizer.convert_tokens_to_ids(family.stops)

    def restated(self, row: Row) -> tuple[Row, set[str]]:
        """Return the row that TRL must get to mean what Zoray reads, and the entries that have changed it."""
        changes: dict[str, Callable[[Row], Row]] = {
            "message_forms": self._message_forms,
            "prompt_once": _prompt_once,
            "special_tokens_once": self._special_tokens_once,
        }
        names = set()
        for name, change in changes.items():
            if (changed := change(row)) != row:
                names.add(name)
                row = changed
        return row, names

    def _message_forms(self, row: Row) -> Row:
        def spelled(message: Row) -> Row:
            if "from" in message:
                return {**message, "from": _ROLES.get(message["from"], message["from"])}
            message = {self._family.reasoning if key == "reasoning" else key: value for key, value in message.items()}
            for call in message.pop("tool_calls", ()):
                given = call["function"]["arguments"]
                known = (
                    json.loads(given) if isinstance(given, str) else {k: v for k, v in given.items() if v is not None}
                )
                message["tool_calls"] = [{**call, "function": {**call["function"], "arguments": known}}]
            return message

        names = [name for name in (*_CHATS, "conversations") if isinstance(row.get(name), list)]
        return row | {name: [spelled(message) for message in row[name]] for name in names}

    def _special_tokens_once(self, row: Row) -> Row:
        texts = {name: cell for name, cell in row.items() if isinstance(cell, str)}
        return row | {name: text.removeprefix(self._family.bos or "") for name, text in texts.items()}

    def one_eos(self, sequences: list[Tokens]) -> list[Tokens]:
        """Remove the EOS token that TRL adds to a text which ends with one and a line break."""
        eos = self._family.stops[0]
        return [
            tokens[:-1] if self._tokenizer.decode(tokens.ids).endswith(f"{eos}\n{eos}") else tokens
            for tokens in sequences
        ]

    def thinking_by_data(self, row: Row, replies: list[Row]) -> Row:
        """Return a row with the switch that some replies need, if that makes a difference to the template."""
        thinks = any(self._family.reasoning in reply or _THOUGHT.match(reply["content"]) for reply in replies)
        switched = row | {"chat_template_kwargs": {"enable_thinking": thinks, **row.get("chat_template_kwargs", {})}}
        return row if self.prompt_text(switched) == self.prompt_text(row) else switched

    def prompt_text(self, row: Row) -> str:
        options = {"tools": row.get("tools"), **row.get("chat_template_kwargs", {})}
        return self._tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True, tokenize=False, **options)

    def end_of_turn(self, tokens: Tokens, reply: Row) -> Tokens:
        """End a sequence at its first trained stop token. GLM has none, and stops at the next role."""
        ends = [index for index in range(tokens.start, len(tokens)) if tokens.ids[index] in self._stops]
        if ends:
            return tokens[: ends[0] + 1]
        role = "<|observation|>" if "tool_calls" in reply else "<|user|>"
        return _encoded(self._tokenizer, self._tokenizer.decode(tokens.ids).rstrip() + role).trained_from(tokens.start)

    def as_generated(self, tokens: Tokens, prompt: str) -> Tokens:
        """Put the completion of a sequence after the template's generation prompt, with the tokens that this has."""
        before = _encoded(self._tokenizer, prompt)
        if tokens.ids[: len(before)] == before.ids:
            return tokens.trained_from(len(before))
        text = self._tokenizer.decode(tokens.ids)
        header = prompt if text.startswith(prompt) else prompt.removesuffix("<think>\n")
        completion = text[len(commonprefix([text, header])) :]  # noqa: RUF071 (no paths)
        if prompt.endswith("<think>\n") and "</think>" not in completion:
            completion = f"\n</think>\n\n{completion}"  # a turn without reasoning closes the thought that is open
        return (before + _encoded(self._tokenizer, completion)).trained_from(len(before))

    def long_rows(self, sequences: list[Tokens], together: bool) -> list[Tokens]:
        """Cut sequences. Preferences are cut `together`, and keep the same prompt."""
        if not together and len(sequences) > 1:
            return [self.long_rows([tokens], False)[0] for tokens in sequences]
        length = self._max_length
        start = sequences[0].start
        answers = [tokens[start : start + length - min(start, length // 2)] for tokens in sequences]
        prompt = sequences[0][:start]
        if (excess := start + max(map(len, answers)) - length) > 0:
            bos = int(prompt.ids[0] == self._tokenizer.bos_token_id)
            prompt = prompt[:bos] + prompt[bos + excess :]
        return [prompt + answer for answer in answers]

    def packed_documents(self, documents: list[Tokens]) -> list[Tokens]:
        """Join documents and split them into sequences, each of which begins with BOS if the documents do."""
        rest = sum(documents[1:], documents[0])
        bos = rest[: bool(self._family.bos)]
        sequences = []
        while len(rest := rest if rest[: len(bos)] == bos else bos + rest) > 1:  # one token has no target
            sequences.append(rest[: self._max_length])
            rest = rest[self._max_length :]
        return sequences

    def prompt_tokens(self, sequences: list[Tokens], row: Row) -> list[Tokens]:
        """Train a completion behind the prompt's own tokens, but for white space that a following word would take."""
        (given,) = sequences
        texts = [row["prompt"], row["prompt"] + "a" * row["prompt"][-1:].isspace()]
        alone, answered = self._tokenizer(texts)["input_ids"]
        prompt = tuple(commonprefix([alone, answered]))  # noqa: RUF071 (no paths)
        if given.ids[: len(prompt)] == prompt:
            return [given.trained_from(len(prompt))]
        whole = len(self._tokenizer(row["prompt"] + row["completion"])["input_ids"])
        space = self._tokenizer.decode(alone[len(prompt) :])
        rest = self._tokenizer(space + row["completion"], add_special_tokens=False)["input_ids"]
        return [replace(given, ids=(*prompt, *rest, *given.ids[whole:])).trained_from(len(prompt))]

    def shared_words(self, pair: list[Tokens], row: Row) -> list[Tokens]:
        """Train two texts from where their tokens part, or from a token before, but not before the last shared word."""
        shared = commonprefix([row["chosen"][:-1], row["rejected"][:-1]])  # noqa: RUF071 (no paths)
        words = shared[: max(0, shared.rfind(" "), shared.rfind("\n"))]
        prompt = self._tokenizer(words)["input_ids"] if words else pair[0].ids[:-1]
        start = len(commonprefix([tuple(prompt), *(tokens.ids[:-1] for tokens in pair)]))  # noqa: RUF071 (no paths)
        return [tokens.trained_from(start) for tokens in pair]


class FixedDate(datetime):
    """The clock of `transformers`' templates on the day that the table names."""

    @classmethod
    def now(cls, tz: Any = None) -> datetime:
        return datetime(2024, 7, 26)


def _prompt_once(row: Row) -> Row:
    prompt = row.get("prompt")
    names = [name for name in ANSWERS if name in row]
    is_evident = isinstance(prompt, list) or (prompt or "").endswith("\nAnswer:")
    if not is_evident or any(row[name][: len(prompt)] != prompt for name in names):
        return row
    return row | {name: row[name][len(prompt) :] for name in names}


def turns_of(row: Row) -> list[tuple[Row, list[Row]]]:
    """Return a row of prompt and completion for each trained turn, with all replies to the same message of the user."""
    if "conversations" in row:
        row = {"messages": [{"role": turn["from"], "content": turn["value"]} for turn in row["conversations"]]}
    messages = row.get("messages") or row["prompt"] + row["completion"]
    columns = {name: cell for name, cell in row.items() if name not in _CHATS}
    questions = [sum(earlier["role"] == "user" for earlier in messages[:end]) for end in range(len(messages))]
    replies = [index for index, message in enumerate(messages) if message["role"] == "assistant"]
    return [
        (
            {"prompt": messages[:index], "completion": [messages[index]], **columns},
            [messages[other] for other in replies if questions[other] == questions[index]],
        )
        for index in replies
        if index >= len(row.get("prompt", ()))
    ]


def joined(turns: list[Tokens]) -> list[Tokens]:
    """Let turns share a sequence as long as each one's prompt begins with the text so far, whose tokens stay."""
    sequences: list[Tokens] = []
    for turn in turns:
        prompt = turn.tokenizer.decode(turn.ids[: turn.start])
        if sequences and prompt.startswith(so_far := turn.tokenizer.decode(sequences[-1].ids)):
            sequences[-1] += _encoded(turn.tokenizer, prompt[len(so_far) :]) + turn[turn.start :]
        else:
            sequences.append(turn)
    return sequences


def with_rest(tokens: Tokens, longer: Tokens) -> Tokens:
    """Append what follows a sequence in a longer one, if that begins with its text. It is read, and not trained."""
    text = tokens.tokenizer.decode(tokens.ids)
    whole = tokens.tokenizer.decode(longer.ids)
    return tokens + _encoded(tokens.tokenizer, whole[len(text) :]) if whole.startswith(text) else tokens


def _encoded(tokenizer: Any, text: str) -> Tokens:
    ids = tuple(tokenizer(text, add_special_tokens=False)["input_ids"])
    return Tokens(ids, (False,) * len(ids), tokenizer)
