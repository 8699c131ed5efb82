"""The held-out rows that `task.metrics` scores, each with its reference answer."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any, NamedTuple

from zoray.data.base import Task
from zoray.data.cells import as_text
from zoray.data.chat.messages import is_chat
from zoray.data.chat.references import last_answer, reward_reference
from zoray.data.chat.repeated_prompt import with_one_prompt
from zoray.data.encoders import make_encoder
from zoray.data.encoders.base import Encoder
from zoray.data.encoders.choices import choices_of
from zoray.data.encoders.supervised import GenerationEncoder
from zoray.data.examples import first_epoch
from zoray.data.forms import files_by_form
from zoray.data.private_rows import make_split
from zoray.data.source import Cells, Row
from zoray.errors import ConfigError
from zoray.inference.forms import Form, forms_of
from zoray.schema import RunConfig
from zoray.schema.tasks.supervised import CausalLMTask, MultipleChoiceTask

Reference = str | list[str] | None
"""The right answer to a row, several right ones, or None if the row has none."""


class AnsweredRow(NamedTuple):
    """A held-out row with all its columns.

    Attributes:
        reference: Its reference answer, with any thought before it.
    """

    form: Form
    cells: Cells
    place: str
    reference: Reference


def answered_rows(config: RunConfig, task: Task[Any]) -> list[AnsweredRow]:
    """Return up to `max_eval_samples` held-out rows that are not trained on, in the order of their files.

    The sample depends on the rows alone, so a run on chats and a run on rewards score the same ones.

    Raises:
        ConfigError: The rows have no prompt to answer.
        DataError: They cannot be read.
    """
    trained = task.left_out_examples()
    limit = config.max_eval_samples
    count = sum(1 for _ in _read(config, task))
    order = first_epoch(0, count, 0, None if limit is None else limit + len(trained)).tolist()
    wanted = set(order)
    left_out = set(trained)
    rows = {
        number: _answered(form, encoder, row)
        for number, (form, encoder, row) in enumerate(_read(config, task))
        if number in wanted and not (left_out and _last_example(encoder, row) in left_out)
    }
    return [rows[number] for number in sorted([number for number in order if number in rows][:limit])]


def _read(config: RunConfig, task: Task[Any]) -> Iterator[tuple[Form, Encoder[Any], Row]]:
    forms = [form for form in forms_of(config) if form.kind == "completion"]
    split = make_split(config, _ignore, held_out=True)
    for section, files in files_by_form(config.task, split.files(config.task.held_out or [])):
        form = next((form for form in forms if form.task == section), None)
        if form is None:
            what = "The model of this run picks one of some choices, and generates no answer to score."
            raise ConfigError(what, where="task.metrics", advice="Leave it out: evaluations report the accuracy.")
        encoder = make_encoder(config.model_copy(update={"task": section}), task.tokenizer)
        encoder.keeps_all_columns = True
        yield from ((form, encoder, row) for row in split.rows(encoder, files, _ignore))


def _last_example(encoder: Encoder[Any], row: Row) -> tuple[int, ...]:
    """Return the tokens of a row's example. A chat may have one for each of the assistant's turns."""
    examples = list(encoder.encode(iter([deepcopy(row)])))
    return tuple(map(int, examples[-1].get("tokens", ()))) if examples else ()


def _answered(form: Form, encoder: Encoder[Any], row: Row) -> AnsweredRow:
    cells, place = row
    task: Any = form.task
    if isinstance(encoder, GenerationEncoder):
        first, *others = encoder.references(cells, place)
        return AnsweredRow(form, cells, place, [first, *others] if others else first)
    if isinstance(task, MultipleChoiceTask):
        choices, right = choices_of(task, cells, place)
        answer = choices[min(right)]
        if task.prompt is None:  # the engine answers a chat without its last message
            cells = {**cells, "prompt": answer}
    elif isinstance(task, CausalLMTask):
        answer = cells[task.text_column]
    else:
        return AnsweredRow(form, cells, place, reward_reference(task.prompt, cells, place, encoder.last_turn))
    if is_chat(answer):
        return AnsweredRow(form, cells, place, last_answer(answer, place, encoder.last_turn))
    if task.prompt is None:
        what = "The held-out rows are plain texts, with no prompt that the model could answer."
        advice = "Name the prompt's column in task.prompt, use chats, or leave task.metrics out."
        raise ConfigError(what, where="task.metrics", advice=advice)
    if not isinstance(answer := as_text(answer), str):
        return AnsweredRow(form, cells, place, None)
    if not encoder.seq2seq:  # a completion may repeat its prompt
        (answer,) = with_one_prompt(encoder.prompt(cells, place), [answer], not task.chat, place).answers
    return AnsweredRow(form, cells, place, answer)


def _ignore(warning: str) -> None:
    """Drop a warning about the data, which the task has given already."""
