"""Counts the examples of the training data and their tokens, for the defaults of `max_steps` and of a pass."""

from __future__ import annotations

import heapq
import multiprocessing
import os
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from typing import TYPE_CHECKING, Any

from zoray.data.chat.messages import is_chat
from zoray.data.encoders import is_built_in, make_encoder
from zoray.data.encoders.formatted import has_turns
from zoray.data.encoders.supervised import tokenize_texts
from zoray.data.forms import files_by_form
from zoray.data.held_out import needs_other_columns, rows_of_side
from zoray.data.parallel import row_chunks
from zoray.data.readers.missing_column import naming_keys
from zoray.data.source import Cells, Row, keeps_empty_rows, read_rows
from zoray.errors import ModelError
from zoray.model.forward.shared_prefixes import passes_share_prefixes, saved_tokens
from zoray.model.weights.source import load_tokenizer
from zoray.schema import RunConfig
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.supervised import CausalLMTask, ClassificationTask
from zoray.system.files import File
from zoray.system.progress import printing_progress, with_progress

if TYPE_CHECKING:
    from zoray.data.encoders.base import Encoder


_CHARACTERS_PER_TOKEN = 4
"""Typical of English text, and used where only the cluster has the tokenizer."""

_MAX_CHARACTERS_PER_TOKEN = 8

_COUNTING = "counting the examples for max_steps"
_MEASURING = "measuring the examples for the size of a pass"

_PASS_SIZES = (1, 2, 4, 8)

_SAMPLE_ROWS = 1024
_SAMPLE_CHARACTERS = 2_000_000
"""Most rows, and most characters of documents, that are tokenized. Larger data are sampled at random."""


def count_examples(config: RunConfig, files: list[File], enough: float) -> tuple[float, bool]:
    """Return the number of examples, or any number beyond `enough`, and whether it is an estimate."""
    with printing_progress(config.hides_data):
        counts = [
            _by_tokens(config.model_copy(update={"task": form}), of_form, enough) or _by_rows(form, of_form, enough)
            for form, of_form in files_by_form(config.task, files)
        ]
    return sum(count for count, _ in counts), any(is_estimate for _, is_estimate in counts)


def mean_tokens(config: RunConfig, files: list[File], enough: float) -> dict[int, float] | None:
    """Return the mean tokens that are computed for an example, by the examples in a pass: 1, 2, 4 and 8.

    A larger pass has fewer if it computes a shared prefix once. The mean is over about the first `enough` examples. The
    result is None if they need the user's code, or are none.

    Raises:
        DataError, ModelError: The data or the tokenizer cannot be read.
    """
    if not is_built_in(config.task):
        return None
    with printing_progress(config.hides_data):
        sums = [
            with_tokenizer(_sum_tokens, config.model_copy(update={"task": form}), of_form, enough)
            for form, of_form in files_by_form(config.task, files)
        ]
    examples, *tokens = map(sum, zip(*sums, strict=True))
    return {size: total / examples for size, total in zip(_PASS_SIZES, tokens, strict=True)} if examples else None


def has_documents(task: TaskSection, files: list[File]) -> bool:
    """Return whether files of one form have plain documents that are packed, as their first row tells."""
    if not isinstance(task, CausalLMTask) or task.prompt is not None:
        return False
    cells, _ = next(read_rows(files, task.columns))
    return _is_document(task, cells) and ("packed_chats" in task.accept or not has_turns(_text(task, cells)))


def _by_rows(task: TaskSection, files: list[File], enough: float) -> tuple[float, bool]:
    examples = 0.0
    is_estimate = False
    keep_empty = keeps_empty_rows(task)
    others = needs_other_columns(task)
    rows = read_rows(files, dict.fromkeys(task.columns, "value"), others, keep_empty=keep_empty)
    for cells, _ in with_progress(rows_of_side(naming_keys(rows, task), task, held_out=False), _COUNTING):
        if _is_document(task, cells):
            examples += len(_text(task, cells)) / _CHARACTERS_PER_TOKEN / task.max_length
            is_estimate = True
        else:
            examples += 1
        if examples > enough:
            break
    return examples, is_estimate


def _by_tokens(config: RunConfig, files: list[File], enough: float) -> tuple[float, bool] | None:
    """Count with the run's encoder, unless each row is one example or the tokenizer is not here."""
    task = config.task
    if not isinstance(task, CausalLMTask):
        return None
    first_rows = islice(naming_keys(read_rows(files, dict.fromkeys(task.columns, "value")), task), _SAMPLE_ROWS)
    if not any(_is_document(task, cells) or _may_be_split(_text(task, cells)) for cells, _ in first_rows):
        return None
    try:
        return with_tokenizer(_encode_sample, config, files, enough)
    except ModelError:
        return None  # the run reports it, or checks the count


def with_tokenizer[T](
    count: Callable[[RunConfig, list[File], float], T], config: RunConfig, files: list[File], enough: float
) -> T:
    """Call a function that loads the tokenizer, in a process of its own where that is possible."""
    can_fork = sys.platform != "darwin"  # macOS aborts a fork that looks for a proxy, as a download does
    if not can_fork or config.trust_remote_code or sys.modules.keys() & {"torch", "transformers"}:
        return count(config, files, enough)
    # The command stays as long as its run, and should not hold the memory of `transformers`.
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), initializer=_hide_torch) as process:
        return process.submit(count, config, files, enough).result()


def _hide_torch() -> None:
    """Let `transformers` import in less than half the time."""
    os.environ.setdefault("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")
    sys.modules["torch"] = None  # type: ignore[assignment]


def _encode_sample(config: RunConfig, files: list[File], enough: float) -> tuple[float, bool]:
    """Return the examples of the data as a sample tells them, and whether that is an estimate."""
    encoder = make_encoder(config, load_tokenizer(config.model_keys))
    rows, sampled, total = _sample(encoder, files, enough, _COUNTING)
    return sum(1 for _ in _tokens(encoder, rows)) * total / max(1, sampled), sampled < total


def _sum_tokens(config: RunConfig, files: list[File], enough: float) -> list[float]:
    """Return the examples of the data, and then their computed tokens for each of `_PASS_SIZES`, as a sample tells."""
    encoder = make_encoder(config, load_tokenizer(config.model_keys))
    rows, sampled, total = _sample(encoder, files, enough, _MEASURING)
    examples = list(_tokens(encoder, rows))
    random.Random(0).shuffle(examples)
    sums = [len(examples), *[sum(map(len, examples))] * len(_PASS_SIZES)]
    if config.recipe_rules.backpropagates and passes_share_prefixes(config):
        for place, size in enumerate(_PASS_SIZES, start=1):
            sums[place] -= sum(saved_tokens(examples[first : first + size]) for first in range(0, len(examples), size))
    return [count * total / max(1, sampled) for count in sums]


def _sample(encoder: Encoder[Any], files: list[File], enough: float, purpose: str) -> tuple[list[Row], int, int]:
    """Return random rows in their order, their size, and that of all that were read: in characters for documents."""
    task = encoder.task
    draw = random.Random(0).random
    sample: list[tuple[float, int, int, Row]] = []  # a heap by a random rank, with each row's position and size
    total = sampled = 0
    for row in with_progress(encoder.read(files, lambda warning: None), purpose):
        is_document = _is_document(task, row[0])
        size = len(_text(task, row[0])) + 1 if is_document else 1
        heapq.heappush(sample, (draw(), total, size, row))
        total += size
        sampled += size
        while sampled > (_SAMPLE_CHARACTERS if is_document else _SAMPLE_ROWS):
            sampled -= heapq.heappop(sample)[2]
        if total > enough * (_MAX_CHARACTERS_PER_TOKEN * task.max_length if is_document else 1):
            break
    return [row for *_, row in sorted(sample, key=lambda entry: entry[1])], sampled, total


def _tokens(encoder: Encoder[Any], rows: list[Row]) -> Iterator[Sequence[int]]:
    """Return the tokens of each example of some rows."""
    task = encoder.task
    if not rows:
        return iter(())
    if isinstance(task, ClassificationTask):  # its encoder only reads rows
        texts = [cells[task.text_column] for cells, _ in rows]
        pairs = [cells[task.text_pair_column] for cells, _ in rows] if task.text_pair_column else None
        tokens: list[list[int]] = tokenize_texts(encoder.tokenizer, texts, pairs, task.max_length)["input_ids"]
        return iter(tokens)
    examples = encoder.finish(example for chunk in row_chunks(iter(rows)) for example in encoder.encode(iter(chunk)))
    return (example["tokens"] for example in examples)


def _text(task: TaskSection, cells: Cells) -> Any:
    return cells[task.text_column] if isinstance(task, CausalLMTask) else None


def _is_document(task: TaskSection, cells: Cells) -> bool:
    cell = _text(task, cells)
    return isinstance(task, CausalLMTask) and task.prompt is None and isinstance(cell, str) and not is_chat(cell)


def _may_be_split(cell: Any) -> bool:
    """Return whether a cell may have several turns of the assistant, which some templates make an example each."""
    return is_chat(cell) and (not isinstance(cell, list) or len(cell) > 3)
