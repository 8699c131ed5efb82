"""`zoray answers` for a run that has learned to write: held-out rows as `zoray predict` completes them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from copy import deepcopy
from itertools import islice, takewhile
from typing import Any, NamedTuple

from launch.results.predictor import Form, Load, Prediction, forms_of
from launch.results.stored import ignore_warning
from launch.terminal.console import plain_console
from zoray.data.chat.turns import TAGS
from zoray.data.encoders import make_encoder
from zoray.data.encoders.base import Encoder
from zoray.data.forms import files_by_form
from zoray.data.private_rows import make_split
from zoray.data.prompting import VARIABLES, stop_tokens_of
from zoray.data.source import Row
from zoray.errors import DataError
from zoray.generation.text import Detokenizer, context_before
from zoray.inference.questions import Questions
from zoray.ledger.header import Header
from zoray.ledger.log import Ledger
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import load_tokenizer
from zoray.run.folder import RunFolder
from zoray.run.usage.conventions import completion_length, context_length, surplus_space, writes_turns
from zoray.schema import RunConfig

_OF_DOCUMENT = 32
"""Tokens of a plain document that are the prompt, at most. As many more are the reference, and the completion."""

_SEARCHED_ROWS = 32
"""Rows among which wrong completions are looked for."""

_UNCUT = 1 << 20
"""A `max_length` that cuts no row. The engine reads a whole prompt, so its answer may lie beyond the run's."""

_NOT_COMPARED = re.compile("|".join([r"\s", *map(re.escape, (*TAGS, *TAGS.values()))]))
"""What a prompt may differ in from the text before its answer: white space, and an opened or empty thought."""


class _Question(NamedTuple):
    """A row's prompt and reference, and the most tokens of its completion."""

    form: Form
    prompt: list[int]
    reference: list[int]
    most: int


class _Completion(NamedTuple):
    """A completion, and what follows it in its line."""

    text: str
    remark: str = ""


def show_completions(
    folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None, count: int, load: Load
) -> None:
    """Print the prompt, the reference, and the completions before and after training, of some first held-out rows.

    Those whose completion is not the reference come first. A run without held-out data shows training rows.
    """
    tokenizer = load_tokenizer(config.model_keys)
    forms = [form for form in forms_of(folder, config, ledger) if form.kind == "completion"]
    with quiet():
        searched = max(count, _SEARCHED_ROWS) if count > 0 else 0
        questions = list(islice(_questions(config, ledger.header, forms, tokenizer), searched))

    def completed(step: int | None, questions: list[_Question]) -> list[_Completion]:
        results = load(folder, config, ledger, step).complete([(one.prompt, one.most) for one in questions])
        return list(map(_completion, results))

    is_turn = writes_turns(config, tokenizer, ledger.header)
    stops = stop_tokens_of(config, ledger.header.get("prompting"), tokenizer)
    surplus = re.compile(surplus_space(config, tokenizer, ledger.header))

    def reference_of(question: _Question) -> str:
        """Return a reference as `predict` would give it, if the model wrote it."""
        text = Detokenizer(tokenizer, context_before(tokenizer, question.prompt, is_turn), [], is_turn)
        tokens = takewhile(lambda token: token not in stops, question.reference)
        return surplus.sub("", text.rest(list(tokens)))

    wrong: list[tuple[_Question, _Completion]] = []
    right: list[tuple[_Question, _Completion]] = []
    for question, after in zip(questions, completed(step, questions), strict=True):
        (right if after.text.strip() == reference_of(question).strip() else wrong).append((question, after))
    shown = (wrong + right)[:count]
    befores = completed(0, [question for question, _ in shown])
    console = plain_console()
    rows = "held-out rows" if config.task.held_out else "training rows, because the run has no held-out data"
    step = ledger.next_step if step is None else step
    console.print(f"Greedy completions before training and after step {step}, of the first {rows}.")
    if right:
        console.print(f"{len(right)} of {len(questions)} are the reference; the others come first.")
    prompts = [_text(tokenizer, question.prompt) for question, _ in shown]
    shared = os.path.commonprefix(prompts).rfind("\n") + 1 if len(set(prompts)) > 1 else 0  # noqa: RUF071 (no paths)
    if shared:
        console.print(f"all prompts begin with {prompts[0][:shared]!r}", emoji=False)
    for (question, after), before, prompt in zip(shown, befores, prompts, strict=True):
        reference = reference_of(question)
        texts = {"reference": _Completion(reference)} if reference else {}
        console.print(f"prompt: {prompt[shared:]!r}", emoji=False)
        for label, (text, remark) in (texts | {"before": before, "after": after}).items():
            console.print(f"    {label + ':':10} {text!r}{remark}", emoji=False)


def _completion(result: Prediction | DataError) -> _Completion:
    if isinstance(result, DataError):
        return _Completion("", f"  # {result.what}")
    return _Completion(result.value, "  # cut" if result.completion_cut else "")


def _text(tokenizer: Any, tokens: list[int]) -> str:
    return str(tokenizer.decode(tokens, skip_special_tokens=True)).strip()


def _questions(config: RunConfig, header: Header, forms: list[Form], tokenizer: Any) -> Iterator[_Question]:
    task = config.task
    split = make_split(config, ignore_warning, held_out=task.held_out is not None)
    for section, files in files_by_form(task, split.files(task.held_out or task.train)):
        form = next(form for form in forms if form.task == section)
        keys = config.model_copy(update={"task": section})
        encoder = make_encoder(keys, tokenizer)
        whole = section.model_copy(update={"max_length": _UNCUT})
        uncut = make_encoder(keys.model_copy(update={"task": whole}), tokenizer)
        prompts = Questions(form, config, header, tokenizer, context_length(config))
        for row in split.rows(encoder, files, ignore_warning):
            yield from _question(form, row, encoder, uncut, prompts)


def _question(
    form: Form, row: Row, encoder: Encoder[Any], uncut: Encoder[Any], prompts: Questions
) -> Iterator[_Question]:
    """Yield the question of a row, unless training leaves the row out."""
    for example in list(encoder.encode(iter([deepcopy(row)])))[-1:]:  # a chat may have several
        tokens = list(example["tokens"])
        if not ("start" in example or encoder.task.generates):
            length = max(1, min(_OF_DOCUMENT, len(tokens) // 2))
            yield _Question(form, tokens[:length], tokens[length : length + _OF_DOCUMENT], _OF_DOCUMENT)
            continue
        if "correct" in example:  # the choices of preferences may have their prompt in them
            prompt = tokens[: max(1, example["start"][0])]
        else:
            prompt = list(prompts.of([deepcopy(row)])[0].readings[0].tokens)
        is_chat = bool(example.get(VARIABLES))
        reference = _reference(row, prompt if is_chat else None, uncut) if encoder.task.has_targets else []
        # An untrained model may never stop, and nobody would read its whole context.
        most = completion_length(form.task) or max(form.task.max_length, 2 * len(reference))
        yield _Question(form, prompt, reference, most)


def _reference(row: Row, prompt: list[int] | None, encoder: Encoder[Any]) -> list[int]:
    """Return the tokens of the trained text that follows a row's prompt, or of the right choice; or none.

    Args:
        prompt: Tokens of a chat's prompt, which tell the turn. None if the row has only one.
    """

    def text(tokens: list[int]) -> str:
        return _NOT_COMPARED.sub("", str(encoder.tokenizer.decode(tokens)))

    for example in encoder.encode(iter([deepcopy(row)])):
        tokens = list(example["tokens"])
        if "correct" in example:
            right = list(example["correct"]).index(1)
            offset = sum(example["length"][:right])
            return tokens[offset + example["start"][right] : offset + example["length"][right]]
        boundaries = [*example["start"], len(tokens)]
        for start, end in zip(boundaries[::2], boundaries[1::2], strict=False):
            if prompt is None or text(tokens[:start]) == text(prompt):
                return tokens[start:end]
    return []
