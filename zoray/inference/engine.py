"""What a loaded model says of a stream of rows."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
from torch import nn

from zoray.data.prompting import stop_tokens_of
from zoray.data.source import Cells, Row
from zoray.data.tokens import sized_chunks, token_ids
from zoray.errors import DataError, reason
from zoray.generation.completion import Generation, Sampling
from zoray.generation.decoder import Decoder
from zoray.generation.text import Detokenizer, context_before, special_stops
from zoray.inference.forms import Form
from zoray.inference.network import Network, Placement
from zoray.inference.questions import Question, Questions, checked_row
from zoray.inference.scoring import Scorer
from zoray.ledger.header import Header
from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import padding_id
from zoray.run.usage.conventions import (
    class_names,
    completion_length,
    context_length,
    stop_texts,
    surplus_space,
    writes_turns,
)
from zoray.run.usage.generation import has_own_settings, turned_off
from zoray.schema import RunConfig
from zoray.system.devices import device_failed, out_of_memory

_CHUNK_CHARACTERS = 1 << 22
_CHUNK_ROWS = 1024
"""What is held at a time, and sorted so that batches need little padding."""

_SAMPLE = "a good film with a warm heart"


class Prediction(NamedTuple):
    """What the model says of a row.

    Attributes:
        value: A label, a list of labels, the index of a choice, or a completion.
        probability: That of the label or choice among all, or of each label in a list. None for a completion.
        numbers: The numbers of the predicted classes or choices.
        probabilities: That of each class or choice.
        input_cut: Whether the model has not read all of the row.
        completion_cut: Whether the completion has reached its limit, and no stop.
    """

    value: Any
    probability: float | list[float] | None = None
    numbers: tuple[int, ...] = ()
    probabilities: Sequence[float] = ()
    input_cut: bool = False
    completion_cut: bool = False

    @property
    def cut(self) -> str | None:
        """Return what was cut: `input`, `completion`, both with a comma, or None."""
        return ", ".join(["input"] * self.input_cut + ["completion"] * self.completion_cut) or None


class Engine:
    """Predicts with a run's model. One thread at a time may use it.

    Args:
        model: A replica's model, in eval mode. After its weights have changed, call `forget`.
        header: The ledger's header, with the `prompt` of label words also if the run has not recorded it.
        placement: Where the weights of a training replica are. Default: whole, in this process.

    Attributes:
        classes: The labels of a classification, as the training data spell them.
    """

    def __init__(
        self, model: nn.Module, tokenizer: Any, config: RunConfig, header: Header, placement: Placement | None = None
    ) -> None:
        (sample,) = token_ids(tokenizer, [_SAMPLE], special=True)
        self.network = Network(model, context_length(config), sample[:8] or [0], placement)
        self.tokenizer = tokenizer
        self.classes = class_names(config, header)
        self._config = config
        self._header = header
        self._padding = padding_id(tokenizer)
        self._questions: list[tuple[Form, Questions]] = []

    def predict(
        self, form: Form, rows: Iterable[Row], max_new_tokens: int | None = None
    ) -> Iterator[tuple[Row, Prediction | DataError]]:
        """Yield each row in its order, with its prediction or with why it has none. Few rows are held at a time.

        Args:
            max_new_tokens: The most tokens of a completion. Default: a `task.max_new_tokens` that the run has set, or
                else all that the model's context has room for.
        """
        for chunk in sized_chunks(rows, lambda row: _size(row[0]), _CHUNK_CHARACTERS, _CHUNK_ROWS):
            places = [place for _, place in chunk]
            checked = _each(lambda rows: [checked_row(form, row) for row in rows], chunk, places)
            yield from zip(chunk, self.answer(form, checked, places, max_new_tokens), strict=True)

    def answer(
        self, form: Form, rows: Sequence[Row | DataError], places: Sequence[str], max_new_tokens: int | None = None
    ) -> Iterator[Prediction | DataError]:
        """Do as `predict`, for a few rows that have just the form's cells. An error in their place is passed on."""
        with quiet():
            questions = _each(partial(self._ask, form), rows, places)
            if form.kind != "completion":
                return iter(_each(partial(self._choose, form), questions, places))
        return self._completions(questions, places, max_new_tokens or completion_length(form.task))

    def complete(self, prompts: Sequence[tuple[list[int], int]]) -> list[Prediction | DataError]:
        """Return the greedy completion of each prompt, given as its tokens and the most new ones."""
        generations = [self.greedy(tokens, most) for tokens, most in prompts]
        return [self._completion(generation, "the prompt") for generation in self.generate(generations)]

    def generation(
        self,
        prompt: list[int],
        max_tokens: int,
        stops: Sequence[str],
        sampling: Sampling,
        is_turn: bool = False,
        lead: str = "",
    ) -> Generation:
        """Return a generation that has not begun.

        Args:
            is_turn: Whether it is a turn of a chat, with its special tokens. Other text is as it follows the prompt's.
            lead: The end of the prompt that its tokens lack (`Prompter.lead`).
        """
        before = [] if self.network.is_seq2seq else context_before(self.tokenizer, prompt, is_turn)
        text = Detokenizer(self.tokenizer, before, stops, is_turn, lead)
        ends = {*self._stop_tokens, *special_stops(self.tokenizer, stops)}
        return Generation(prompt, max_tokens, ends, text, sampling)

    def generate(self, generations: Sequence[Generation]) -> Iterator[Generation]:
        """Run generations together, and yield each in its order once it has ended."""
        for generation in generations:
            self.decoder.add(generation)
        try:
            for generation in generations:
                while generation.ending is None:
                    self.decoder.step()
                yield generation
        finally:
            for generation in generations:
                generation.end("canceled")

    def answer_in(self, text: str) -> str:
        """Return a generated text as the run's data would have it, without the white space that is only a frame."""
        return self._surplus_space.sub("", text)

    def room_after(self, prompt: Sequence[int]) -> int:
        """Return the most tokens of a prompt's completion. An encoder-decoder spends one on its start token."""
        return self.network.context - (1 if self.network.is_seq2seq else len(prompt))

    def input_limit(self, form: Form) -> str:
        """Return what limits the input of a form, for a message."""
        length = self.questions(form).length
        return f"task.max_length ({length})" if length < self.network.context else f"the model's context ({length})"

    def questions(self, form: Form) -> Questions:
        """Return what turns rows of a form into tokens."""
        for known, questions in self._questions:
            if known == form:
                return questions
        self._questions.append(
            (form, Questions(form, self._config, self._header, self.tokenizer, self.network.context))
        )
        return self._questions[-1][1]

    def forget(self) -> None:
        """Drop all that was computed from the model's weights. No generation may run."""
        self.network.forget()
        if "decoder" in vars(self):
            self.decoder.forget()

    @cached_property
    def decoder(self) -> Decoder:
        """Return what generates. A server steps it itself, so that requests can join."""
        settings = turned_off(self._config, self._header)
        return Decoder(self.network, self._padding, settings, has_own_settings(self._config, self._header))

    @cached_property
    def _stop_tokens(self) -> list[int]:
        return stop_tokens_of(self._config, self._header.get("prompting"), self.tokenizer)

    @cached_property
    def _stops(self) -> list[str]:
        return stop_texts(self._config)

    @cached_property
    def _writes_turns(self) -> bool:
        return writes_turns(self._config, self.tokenizer, self._header)

    @cached_property
    def _surplus_space(self) -> re.Pattern[str]:
        return re.compile(surplus_space(self._config, self.tokenizer, self._header))

    def _ask(self, form: Form, rows: list[Row]) -> list[Question]:
        """Return the questions of rows. A token beyond the embeddings would leave a GPU unusable."""
        questions = self.questions(form).of(rows)
        for reading in (reading for question in questions for reading in question.readings):
            if not reading.tokens:
                raise ValueError("it has no token")
            if max(reading.tokens) >= self.network.vocabulary:
                raise ValueError(f"it has the token {max(reading.tokens)}, which the model lacks")
        return questions

    def _choose(self, form: Form, questions: list[Question]) -> list[Prediction | ValueError]:
        scores = Scorer(self.network, form.kind, self._padding).scores(questions)
        return [self._chosen(form, *pair) for pair in zip(questions, scores, strict=True)]

    def _chosen(self, form: Form, question: Question, scores: torch.Tensor) -> Prediction | ValueError:
        if not scores.isfinite().all():
            return ValueError("its outputs are not finite")
        if getattr(form.task, "multi_label", False):
            probabilities = scores.sigmoid().tolist()
            numbers = (scores > 0).nonzero().flatten().tolist()
            labels = [self.classes[number] for number in numbers]
            of_labels = [_rounded(probabilities[number]) for number in numbers]
            return Prediction(labels, of_labels, tuple(numbers), probabilities, question.is_cut)
        probabilities = scores.softmax(0).tolist()
        number = int(scores.argmax())
        label = self.classes[number] if self.classes else number
        return Prediction(label, _rounded(probabilities[number]), (number,), probabilities, question.is_cut)

    def greedy(self, prompt: list[int], most: int | None, lead: str = "") -> Generation:
        """Return a greedy generation of at most `most` tokens that has not begun. It ends as the run's do."""
        room = max(0, self.room_after(prompt))
        return self.generation(prompt, min(most or room, room), self._stops, Sampling(), self._writes_turns, lead)

    def _completions(
        self, questions: Sequence[Question | DataError], places: Sequence[str], most: int | None
    ) -> Iterator[Prediction | DataError]:
        asked = [question for question in questions if isinstance(question, Question)]
        generations = self.generate([self.greedy(list(one.readings[0].tokens), most, one.lead) for one in asked])
        for question, place in zip(questions, places, strict=True):
            if isinstance(question, DataError):
                yield question
            else:
                yield self._completion(next(generations), place, question.is_cut)

    def _completion(self, generation: Generation, place: str, is_cut: bool = False) -> Prediction | DataError:
        if generation.error:
            return _row_error(generation.error, place)
        text = self.answer_in(generation.text)
        return Prediction(text, input_cut=is_cut, completion_cut=generation.ending == "length")


def _each[Item, Result](
    work: Callable[[list[Item]], Sequence[Result | ValueError]],
    items: Sequence[Item | DataError],
    places: Sequence[str],
) -> list[Result | DataError]:
    """Return the result of each item, or its error. If the work fails on several, it is done on their halves."""
    good = [item for item in items if not isinstance(item, DataError)]
    try:
        results = iter(work(good) if good else ())
    except Exception as error:  # a prompt or a chat template may raise anything
        if device_failed(error) and not (out_of_memory(error) and len(good) > 1):
            raise
        if len(items) == 1:
            return [_row_error(error, places[0])]
    else:
        outcomes = (item if isinstance(item, DataError) else next(results) for item in items)
        return [
            _row_error(outcome, place) if isinstance(outcome, Exception) else outcome
            for outcome, place in zip(outcomes, places, strict=True)
        ]
    half = len(items) // 2
    return _each(work, items[:half], places[:half]) + _each(work, items[half:], places[half:])


def _row_error(error: Exception, place: str) -> DataError:
    if isinstance(error, DataError):
        return error
    return DataError(f"The model cannot take the row: {reason(error)}.", where=place)


def _size(cells: Cells) -> int:
    return sum(len(cell if isinstance(cell, str | bytes) else str(cell)) for cell in cells.values())


def _rounded(probability: float) -> float:
    """Drop the digits that float32 does not have."""
    return float(f"{probability:.7g}")
