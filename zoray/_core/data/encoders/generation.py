"""`kind: generation`: a prompt with its first reference answer, and all reference answers for the comparison."""

from __future__ import annotations

import json
from collections.abc import Iterator

from zoray._core.data.cells import as_texts
from zoray._core.data.encoders.base import Encoder
from zoray._core.data.source import Cells, Row
from zoray._core.data.tokens import Example, chunks
from zoray._core.schema import (
    GenerationTask,
)
from zoray._core.schema.prompt import evaluate
from zoray._core.versions import versioned
from zoray.errors import DataError


class GenerationEncoder(Encoder[GenerationTask]):
    """An example is prompt, first reference answer and `stop`. `references` has all of them, as JSON in UTF-8."""

    @property
    def stops(self) -> list[str]:
        """Return the texts that end a completion.

        An encoder-decoder's ends with its end token, and may have several lines.
        """
        return [] if self.seq2seq and self.task.stop == "\n" else [self.task.stop]

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Yield the prompts with their first answers, and all answers for the comparison."""
        task = self.task
        stop = "" if self.seq2seq else task.stop
        for chunk in chunks(rows):
            references = [self._references(cells, place) for cells, place in chunk]
            pairs = [
                (self.text(task.prompt, cells, place), answers[0] + stop, place)
                for (cells, place), answers in zip(chunk, references, strict=True)
            ]
            for example, answers in zip(self.encode_pairs(pairs, task.max_new_tokens), references, strict=True):
                yield {**example, "references": list(json.dumps(answers, ensure_ascii=False).encode(errors="replace"))}

    def _references(self, cells: Cells, place: str) -> list[str]:
        """Return the reference answers of a row, without white space around them."""
        value = evaluate(self.task.answer, cells, place)
        texts = as_texts(value if isinstance(value, list) else [value])
        answers = [self._without_ending(text.strip()) if isinstance(text, str) else "" for text in texts]
        if not answers or not all(answers):
            raise DataError(
                f"task.answer gives {value!r:.200}, not a text or a list of texts.",
                where=place,
                advice="Remove rows without an answer from the data, or correct task.answer.",
            )
        if cut := [answer for answer in answers if any(stop in answer for stop in self.stops)]:
            what = f"The answer {cut[0]!r:.80} contains task.stop, {self.task.stop!r}, at which generation ends."
            raise DataError(what, where=place, advice="Set task.stop to a text that no answer contains.")
        return answers

    @versioned("self.rules", rules_3="_texts:with_ending")
    def _without_ending(self, answer: str) -> str:
        """Remove the EOS token and the stop that an answer spells out at its end. No generated text has them."""
        for ending in (str(self.tokenizer.eos_token or ""), *self.stops):
            answer = answer.removesuffix(ending.rstrip()).rstrip()
        return answer
