"""A run's model at one step, applied to raw rows by the code of its model card. So the two give the same results."""

from __future__ import annotations

import inspect
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch

from launch._internal.results.card import completed_header
from launch._internal.results.stored import place_of, restore
from zoray._core.data.cells import is_blank
from zoray._core.data.encoders import is_built_in
from zoray._core.data.prompting import save_prompting
from zoray._core.data.readers.bad_rows import BadRow
from zoray._core.data.source import Cells, Row, checked_cell, find_column, keeps_empty_rows
from zoray._core.data.tokens import sized_chunks
from zoray._core.ledger.log import Ledger
from zoray._core.models.checks import max_positions
from zoray._core.models.quiet import quiet
from zoray._core.models.source import load_tokenizer
from zoray._core.run.folder import RunFolder
from zoray._core.run.usage.code import Code, code_of
from zoray._core.schema import RunConfig
from zoray._core.schema.prompt import columns
from zoray._core.schema.tasks.base import TaskSection
from zoray._core.system.devices import device_failed
from zoray._core.trainables import make_trainable
from zoray.errors import ConfigError, DataError, reason

_CHUNK_CHARACTERS = 1 << 22
_CHUNK_ROWS = {"head": 1024, "masked": 128, "choices": 128, "completion": 32}
"""Rows that are held at a time, and sorted by length so that batches need little padding."""

_BATCH_TOKENS = {"head": 2048, "masked": 256, "choices": 128, "completion": 1024}
"""Tokens of a batch's rows. `masked` and `choices` have all logits of each token, and `choices` of each candidate."""

_BATCH_ROWS = {"head": 64, "masked": 8, "choices": 4, "completion": 8}

_CHARACTERS_PER_TOKEN = 3


class Prediction(NamedTuple):
    """What the model says of a row.

    Attributes:
        value: A label, a list of labels, the index of a choice, or a completion.
        probability: That of the label or choice among all, or of each label in a list. None for a completion.
        numbers: The numbers of the predicted classes or choices.
    """

    value: Any
    probability: float | list[float] | None = None
    numbers: tuple[int, ...] = ()


@dataclass(frozen=True)
class Form:
    """Rows with certain columns, and what is predicted for them.

    Attributes:
        kind: As in `Code`. Preferences have the form `completion` too, for rows without choices.
        columns: The columns that a row needs.
    """

    task: TaskSection
    code: Code
    kind: str
    columns: tuple[str, ...]

    def fits(self, names: Collection[str]) -> bool:
        return all(find_column(names, column) is not None for column in self.columns)


def forms_of(folder: RunFolder, config: RunConfig, ledger: Ledger) -> list[Form]:
    """Return the forms of rows that a run's model takes, the training data's first.

    Raises:
        ConfigError: Only the user's own code or an inference server can run the model on a row.
    """
    where = folder.store.locate("config.yaml")
    if not is_built_in(config.task):
        what = "The run has a task of its own, whose code turns rows into tokens."
        raise ConfigError(what, where=where, advice=f"`zoray export {folder.reference} --to FOLDER` writes its model")
    if config.engine_rule.is_external:
        what = f"Only {config.engine_rule.title} has this run's base model."
        raise ConfigError(what, where=where, advice=f"`zoray serve {folder.reference}` generates with it")
    tokenizer = load_tokenizer(config.model_keys)
    header = completed_header(folder, config, ledger, tokenizer, trust=False)
    forms = []
    prompts_alone = []
    for task in config.task.forms:
        with quiet():
            code = code_of(config.model_copy(update={"task": task}), tokenizer, header)
        forms.append(
            Form(task, code, code.kind, tuple(name for name in code.example if name not in task.optional_columns))
        )
        if code.generates and code.kind != "completion":
            of_prompt = columns(getattr(task, "prompt", None) or "{prompt}") - set(task.optional_columns)
            prompts_alone.append(Form(task, code, "completion", tuple(sorted(of_prompt))))
    return forms + prompts_alone


class Predictor:
    """Predicts rows with the weights of a step; None is the last one."""

    def __init__(self, folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None) -> None:
        replica = restore(folder, config, ledger, step)
        self.step = replica.step
        self._model: Any = replica.model
        if config.trainable_rule.is_linear_probe:  # it takes features, and not tokens
            device = place_of(replica)
            self._model = make_trainable(config).merged(replica.model)
            self._model = self._model if device == "cpu" else self._model.to(device)
        self._tokenizer = deepcopy(load_tokenizer(config.model_keys))
        with TemporaryDirectory() as scratch:  # gives the tokenizer the chat template of an export
            save_prompting(config, ledger.header.get("prompting"), self._tokenizer, Path(scratch))
        self._names: dict[str, dict[str, Any]] = {}

    def names(self, form: Form) -> dict[str, Any]:
        """Return the functions and constants of the card's code."""
        if form.code.definitions not in self._names:
            self._names[form.code.definitions] = form.code.definitions_with(self._model, self._tokenizer)
        return self._names[form.code.definitions]

    def predict(self, form: Form, rows: Iterable[Row]) -> Iterator[tuple[Row, Prediction | DataError]]:
        """Yield each row in its order, with its prediction or with why it has none. Few rows are held at a time."""
        for chunk in sized_chunks(rows, lambda row: _size(row[0]), _CHUNK_CHARACTERS, _CHUNK_ROWS[form.kind]):
            results: dict[int, Prediction | DataError] = {}
            inputs: dict[int, Row] = {}
            for index, (cells, place) in enumerate(chunk):
                try:
                    inputs[index] = self._checked(form, cells, place), place
                except DataError as error:
                    results[index] = error
            for batch in _batches(form, inputs):
                results.update(zip(batch, self._each(form, [inputs[index] for index in batch]), strict=True))
            yield from ((row, results[index]) for index, row in enumerate(chunk))

    def _checked(self, form: Form, cells: Cells, place: str) -> Cells:
        """Return a row's cells as training would read them, or raise DataError."""
        if isinstance(cells, BadRow):
            raise cells.error
        cells = {name: None if isinstance(cell, float) and math.isnan(cell) else cell for name, cell in cells.items()}
        kinds = form.task.columns
        needed = {name: checked_cell(cells, name, kinds.get(name, "value"), place) for name in form.columns}
        empty = [name for name, cell in needed.items() if cell is None]
        if not empty and all(map(is_blank, needed.values())) and not keeps_empty_rows(form.task):
            empty = list(needed)
        if empty:
            raise DataError("The cell is empty.", where=f"{place}, column {empty[0]}")
        return cells | needed

    def _each(self, form: Form, rows: Sequence[Row]) -> list[Prediction | DataError]:
        """Predict a batch. If that fails, each row runs alone."""
        try:
            with quiet():
                return list(self._together(form, [cells for cells, _ in rows]))
        except Exception as error:  # a prompt or a chat template may raise anything
            if device_failed(error):
                raise
            if len(rows) == 1:
                return [DataError(f"The model cannot take the row: {reason(error)}.", where=rows[0][1])]
        return [result for row in rows for result in self._each(form, [row])]

    def _together(self, form: Form, rows: list[Cells]) -> Iterator[Prediction]:
        names = self.names(form)
        if form.kind == "completion":
            yield from map(Prediction, self.complete(form, [names["prompt_tokens"](row) for row in rows]))
            return
        labels = self._model.config.id2label if form.kind == "head" else list(names.get("LABEL_WORDS", ()))
        for scores in names["scores"](rows):
            if not scores.isfinite().all():
                raise ValueError("its outputs are not finite")
            if getattr(form.task, "multi_label", False):
                numbers = (scores > 0).nonzero().flatten().tolist()
                probabilities = list(map(_rounded, scores.sigmoid()[numbers].tolist()))
                yield Prediction([labels[number] for number in numbers], probabilities, tuple(numbers))
            else:
                number = int(scores.argmax())
                probability = _rounded(float(scores.softmax(0)[number]))
                yield Prediction(labels[number] if labels else number, probability, (number,))

    @torch.no_grad()
    def complete(self, form: Form, prompts: list[list[int]], most: int | None = None) -> list[str]:
        """Return the greedy completions of prompts, of `most` tokens or the card's default, within the context."""
        names = self.names(form)
        most = most or inspect.signature(names["generate"]).parameters["max_new_tokens"].default
        context = None if self._model.config.is_encoder_decoder else max_positions(self._model)
        longest = max(map(len, prompts))
        if context and longest + most > context:  # on CUDA, a position beyond it would leave the GPU unusable
            if len(prompts) > 1:
                return [self.complete(form, [prompt], most)[0] for prompt in prompts]
            if longest >= context:
                raise ValueError(f"its prompt has {longest} tokens, and the model's context {context}")
            most = context - longest
        self._model.generation_config.eos_token_id = names["STOP_TOKENS"] or None
        return list(names["generate"](prompts, max_new_tokens=most))


def _size(cells: Cells) -> int:
    return sum(len(cell if isinstance(cell, str | bytes) else str(cell)) for cell in cells.values())


def _batches(form: Form, rows: dict[int, Row]) -> Iterator[list[int]]:
    """Yield the indices of rows of like length, the longest first."""
    sizes = {index: _size({name: cells[name] for name in form.columns}) for index, (cells, _) in rows.items()}
    order = sorted(sizes, key=sizes.__getitem__, reverse=True)
    while order:
        tokens = min(1 + sizes[order[0]] // _CHARACTERS_PER_TOKEN, form.task.max_length)
        count = max(1, min(_BATCH_ROWS[form.kind], _BATCH_TOKENS[form.kind] // tokens))
        yield order[:count]
        del order[:count]


def _rounded(probability: float) -> float:
    """Drop the digits that float32 does not have."""
    return float(f"{probability:.7g}")
