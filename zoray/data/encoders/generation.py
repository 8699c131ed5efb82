"""`kind: generation`: a prompt with its first right answer, and all right answers for the comparison."""

from __future__ import annotations

import json
from collections.abc import Iterator

from zoray.data.encoders.base import Encoder
from zoray.data.source import Cells, Row
from zoray.data.tokens import Example, chunks
from zoray.errors import DataError
from zoray.schema import GenerationTask
from zoray.schema.prompt import evaluate


class GenerationEncoder(Encoder):
    """An example is prompt, first right answer and `stop`. `references` is all right answers as JSON in UTF-8."""

    @property
    def stops(self) -> list[str]:
        """The texts that end an answer. An encoder-decoder's ends with its end token, and may have several lines."""
        return [] if self.seq2seq and self.task.stop == "\n" else [self.task.stop]

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Prompts with their first answers, and all answers for the comparison."""
        task = self.task
        stop = "" if self.seq2seq else task.stop
        for chunk in chunks(rows):
            answers = [_answers(task, self.stops, *row) for row in chunk]
            pairs = [
                (self.text(task.prompt, *row), right[0] + stop, row[1])
                for row, right in zip(chunk, answers, strict=True)
            ]
            for example, right in zip(self.encode_pairs(pairs, task.max_new_tokens), answers, strict=True):
                yield {**example, "references": list(json.dumps(right, ensure_ascii=False).encode(errors="replace"))}


def _answers(task: GenerationTask, stops: list[str], cells: Cells, place: str) -> list[str]:
    found = evaluate(task.answer, cells, place)
    found = [found] if isinstance(found, str) else found
    found = [each.strip() if isinstance(each, str) else each for each in found] if isinstance(found, list) else found
    if not isinstance(found, list) or not found or not all(isinstance(each, str) and each for each in found):
        raise DataError(
            f"task.answer gives {found!r:.200}, not a text or a list of texts.",
            where=place,
            advice="Remove rows without an answer from the data, or correct task.answer.",
        )
    if any(stop in each for stop in stops for each in found):
        what = f"An answer contains task.stop, {task.stop!r}, where the model's answers end."
        raise DataError(what, where=place, advice="Set task.stop to a text that no answer contains.")
    return found
