"""Counts the examples of the training data before a run tokenizes them. `max_steps` follows from that."""

from __future__ import annotations

import heapq
import multiprocessing
import os
import random
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from typing import Any

from zoray._core.data.chat.messages import is_chat
from zoray._core.data.encoders import make_encoder
from zoray._core.data.forms import files_by_form
from zoray._core.data.held_out import needs_other_columns, rows_of_side
from zoray._core.data.parallel import row_chunks
from zoray._core.data.readers.missing_column import naming_keys
from zoray._core.data.source import Cells, Row, keeps_empty_rows, lookahead_rules, read_rows
from zoray._core.lookup.versions import ANY_RULES, versioned
from zoray._core.models.source import load_tokenizer
from zoray._core.schema import RunConfig
from zoray._core.schema.tasks.base import TaskSection
from zoray._core.schema.tasks.supervised import CausalLMTask
from zoray._core.system.files import File
from zoray._core.system.progress import printing_progress, with_progress
from zoray.errors import ModelError

_CHARACTERS_PER_TOKEN = 4
"""Typical of English text, and used where only the cluster has the tokenizer."""

_MAX_CHARACTERS_PER_TOKEN = 8

_COUNTING = "counting the examples for max_steps"

_SAMPLE_ROWS = 1024
_SAMPLE_CHARACTERS = 2_000_000
"""Most chats, and most characters of documents, that are tokenized. Larger data are sampled at random."""


def count_examples(config: RunConfig, files: list[File], enough: float) -> tuple[float, bool]:
    """Return the number of examples, or any number beyond `enough`, and whether it is an estimate."""
    with printing_progress(config.hides_data):
        counts = [
            _by_tokens(config.model_copy(update={"task": form}), of_form, enough)
            or _by_rows(form, of_form, enough, config.data_rules)
            for form, of_form in files_by_form(config.task, files, config.data_rules)
        ]
    return sum(count for count, _ in counts), any(is_estimate for _, is_estimate in counts)


def _by_rows(task: TaskSection, files: list[File], enough: float, rules: int) -> tuple[float, bool]:
    examples = 0.0
    is_estimate = False
    keep_empty = keeps_empty_rows(task, rules)
    others = needs_other_columns(task)
    rows = read_rows(files, dict.fromkeys(task.columns, "value"), others, rules=rules, keep_empty=keep_empty)
    for cells, _ in with_progress(rows_of_side(naming_keys(rows, task), task, held_out=False, rules=rules), _COUNTING):
        if _is_document(task, cells):
            examples += len(_text(task, cells)) / _CHARACTERS_PER_TOKEN / task.max_length
            is_estimate = True
        else:
            examples += 1
        if examples > enough:
            break
    return examples, is_estimate


@versioned("config.data_rules", rules_2="_tables:unchecked")
def _by_tokens(config: RunConfig, files: list[File], enough: float) -> tuple[float, bool] | None:
    """Count with the run's encoder, unless each row is one example or the tokenizer is not here."""
    task = config.task
    if not isinstance(task, CausalLMTask):
        return None
    rules = lookahead_rules(config.data_rules)
    first_rows = islice(
        naming_keys(read_rows(files, dict.fromkeys(task.columns, "value"), rules=rules), task), _SAMPLE_ROWS
    )
    if not any(_is_document(task, cells) or _may_be_split(_text(task, cells)) for cells, _ in first_rows):
        return None
    can_fork = sys.platform != "darwin"  # macOS aborts a fork that looks for a proxy, as a download does
    try:
        if not can_fork or config.trust_remote_code or sys.modules.keys() & {"torch", "transformers"}:
            return _encode_sample(config, files, enough)
        # The command stays as long as its run, and should not hold the memory of `transformers`.
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), initializer=_hide_torch) as process:
            return process.submit(_encode_sample, config, files, enough).result()
    except ModelError:
        return None  # the run reports it, or checks the count


def _hide_torch() -> None:
    """Let `transformers` import in less than half the time."""
    os.environ.setdefault("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")
    sys.modules["torch"] = None  # type: ignore[assignment]


def _encode_sample(config: RunConfig, files: list[File], enough: float) -> tuple[float, bool]:
    """Scale the examples of a sample: by characters for documents, and by rows for chats."""
    task = config.task
    encoder = make_encoder(config, load_tokenizer(config.model_keys))
    draw = random.Random(0).random
    sample: list[tuple[float, int, int, Row]] = []  # a heap by a random rank, with each row's position and size
    total = sampled = 0
    for row in with_progress(encoder.read(files, lambda warning: None), _COUNTING):
        is_document = _is_document(task, row[0])
        size = len(_text(task, row[0])) + 1 if is_document else 1
        heapq.heappush(sample, (draw(), total, size, row))
        total += size
        sampled += size
        while sampled > (_SAMPLE_CHARACTERS if is_document else _SAMPLE_ROWS):
            sampled -= heapq.heappop(sample)[2]
        if total > enough * (_MAX_CHARACTERS_PER_TOKEN * task.max_length if is_document else 1):
            break
    if not sample:  # all rows of this form are held out
        return 0, False
    chunks = row_chunks(row for *_, row in sorted(sample, key=lambda entry: entry[1]))
    examples = encoder.finish(example for chunk in chunks for example in encoder.encode(iter(chunk)))
    return sum(1 for _ in examples) * total / sampled, sampled < total


def _text(task: TaskSection, cells: Cells) -> Any:
    return cells[task.text_column] if isinstance(task, CausalLMTask) else None


def _is_document(task: TaskSection, cells: Cells) -> bool:
    cell = _text(task, cells)
    return (
        isinstance(task, CausalLMTask)
        and task.prompt is None
        and isinstance(cell, str)
        and not is_chat(cell, ANY_RULES)
    )


def _may_be_split(cell: Any) -> bool:
    """Return whether a cell may have several turns of the assistant, which some templates make an example each."""
    return is_chat(cell, ANY_RULES) and (not isinstance(cell, list) or len(cell) > 3)
