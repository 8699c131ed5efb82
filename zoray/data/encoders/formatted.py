"""Warns of texts with the markup of a chat, where the run reads that as ordinary text."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from zoray.data.encoders.base import Encoder
from zoray.data.source import Cells, Row
from zoray.errors import DataError

_ROWS = 256
"""Number of rows that are searched. The rows of a file share their format."""

_CHARACTERS = 20_000
"""Length of the beginning of a text that is searched."""

_TEMPLATE_HEADER = re.compile(
    r"<\|(im_start|start_header_id|start|start_of_role)\|>assistant|<start_of_turn>model|\[/INST\]"
    r"|<[|\uff5c][Aa]ssistant[|\uff5c]>"
)
_WORDED_HEADER = re.compile(r"### ?(Response|Assistant|Answer|Output):|\nAssistant:|\bASSISTANT:|<bot>:")
_END_MARKER = re.compile(r"(<[|\uff5c][\w\u2581]+[|\uff5c]>|</s>|<end_of_turn>|<eos>|<EOS>|\[EOS\])$")

_AS_MESSAGES = "To train only the answers, give the rows as `messages`, or as `prompt` and `completion`."


def checking_first(
    rows: Iterator[Row], faults_of: Callable[[Cells, str], Iterable[str]], warn: Callable[[str], None]
) -> Iterator[Row]:
    """Yield the rows unchanged, and warn once of each fault that one of the first has."""
    seen = set()
    for cells, place in islice(rows, _ROWS):
        with suppress(DataError):  # the encoder reports it
            for fault in faults_of(cells, place):
                if fault not in seen:
                    seen.add(fault)
                    warn(f"{place}: {fault}")
        yield cells, place
    yield from rows


def has_turns(text: str) -> bool:
    """Return whether a text has the header of an assistant's turn."""
    return any(header.search(text, 0, _CHARACTERS) for header in (_TEMPLATE_HEADER, _WORDED_HEADER))


def of_document(encoder: Encoder[Any], text: str) -> Iterator[str]:
    """Yield the faults of a text that is packed."""
    start = text[:_CHARACTERS]
    if has_turns(start) or encoder.is_formatted(start):
        what = "Texts are trained on all tokens, also those of the user's prompts."
        yield f"the text is a formatted chat. {what} {_AS_MESSAGES}"
    elif encoder.task.chat:
        yield f"task.chat has no effect on texts without a prompt: they are trained on all tokens. {_AS_MESSAGES}"
    yield from of_ending(encoder, text)


def of_completion(encoder: Encoder[Any], completion: Any) -> Iterator[str]:
    """Yield the faults of a text or of messages that are trained."""
    if isinstance(completion, str) and (header := _TEMPLATE_HEADER.search(completion, 0, _CHARACTERS)):
        what = f"the completion is formatted with {header[0]}. All of it is trained, also any turn of the user."
        yield f"{what} Give the answer alone, or the chat as `messages`."
    yield from of_ending(encoder, completion)


def of_ending(encoder: Encoder[Any], answer: Any) -> Iterator[str]:
    """Yield the fault of a text, or of messages, that end with the stop token of another model."""
    if isinstance(answer, list) and answer and isinstance(answer[-1], dict):
        answer = answer[-1].get("content") or answer[-1].get("value")
    marker = _end_marker(answer) if isinstance(answer, str) else None
    if marker and marker not in encoder.tokenizer.get_added_vocab():
        what = f"the text ends with {marker}, which is no token of this model, so the model learns to spell it out."
        yield f"{what} Remove it from the rows: the run ends each text by itself."


def of_prompt(encoder: Encoder[Any], prompt: Any) -> Iterator[str]:
    """Yield the faults of a prompt that is a text."""
    if not isinstance(prompt, str):
        return
    header = _TEMPLATE_HEADER.search(prompt, 0, _CHARACTERS)
    is_own = encoder.is_formatted(prompt)
    if header and not is_own and encoder.task.chat and encoder.has_template:
        what = f"the prompt is formatted with {header[0]}, and goes into the run's other chat template besides."
        yield f"{what} Give it without the markers, or set task.chat to false."
    marker = _end_marker(prompt) if header or is_own else None
    if marker and re.search(r"(?i)end|eo[st]|/s", marker) and not re.search("header|role", marker):
        what = f"the formatted prompt ends with {marker}, so the model continues after a finished turn."
        yield f"{what} End it where the assistant's answer begins."


def _end_marker(text: str) -> str | None:
    marker = _END_MARKER.search(text[-80:].rstrip())
    return marker[0] if marker else None
