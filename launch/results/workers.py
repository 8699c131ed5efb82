"""What `predict`, `eval` and `answers` have in place of a `Predictor` with `--address`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from launch.results.predictor import Form, Load, Prediction, Predictor, Rewarded, Scores
from launch.results.stored import require_model, require_step
from launch.results.worker_pool import WorkerPool
from launch.terminal.console import plain_console
from zoray.data.source import Row
from zoray.data.tokens import sized_chunks
from zoray.errors import DataError
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

_CHUNK_ROWS = 64
_CHUNK_CHARACTERS = 1 << 19
"""The least work for which a worker loads the model."""

_MOST_PARTS = 16
"""Parts of an evaluation. Each opens the held-out data anew."""


def on_workers() -> Load:
    """Return what loads models on the workers of the cluster in one of whose jobs this process runs."""
    return partial(_OnWorkers, WorkerPool())


class _OnWorkers:
    """Does as `Predictor`. Each call loads the model anew."""

    def __init__(
        self, pool: WorkerPool, folder: RunFolder, config: RunConfig, ledger: Ledger, step: int | None
    ) -> None:
        require_step(ledger, step)
        require_model(config)
        self.step = ledger.next_step if step is None else step
        self._map = partial(pool.map, (folder, config, ledger), self.step)
        self._input_limit = ""

    def predict(
        self, form: Form, rows: Iterable[Row], max_new_tokens: int | None = None
    ) -> Iterator[tuple[Row, Prediction | DataError]]:
        """Do as `Predictor.predict`."""
        chunks = sized_chunks(rows, lambda row: len(str(row[0])), _CHUNK_CHARACTERS, _CHUNK_ROWS)
        for row, (result, limit) in self._map(partial(_predict, form, max_new_tokens), lambda _: chunks):
            self._input_limit = limit
            yield row, result

    def input_limit(self, form: Form) -> str:
        """Do as `Predictor.input_limit`, for the form whose rows were predicted last."""
        return self._input_limit

    def complete(self, prompts: Sequence[tuple[list[int], int]]) -> list[Prediction | DataError]:
        """Do as `Predictor.complete`."""
        chunks = sized_chunks(prompts, lambda prompt: len(prompt[0]), _CHUNK_CHARACTERS, _CHUNK_ROWS)
        return [result for _, result in self._map(_complete, lambda _: chunks)]

    def evaluate(self) -> Scores:
        """Do as `Predictor.evaluate`."""

        def parts(processes: int) -> list[list[tuple[int, int]]]:
            count = min(processes, _MOST_PARTS)
            return [[(part, count)] for part in range(count)]

        sums = [part for _, part in self._map(_evaluate, parts, has_data=True)]
        return Scores(Evaluation.total(part for part in sums if part.count), warnings=[])

    def rewarded(self) -> tuple[list[Rewarded], list[str]]:
        """Do as `Predictor.rewarded`."""
        ((_, (rewarded, warnings)),) = self._map(_rewarded, lambda _: [[None]], has_data=True)
        return rewarded, warnings


def _predict(form: Form, max_new_tokens: int | None, predictor: Predictor, rows: list[Row]) -> list[Any]:
    limit = predictor.input_limit(form)
    return [(result, limit) for _, result in predictor.predict(form, rows, max_new_tokens)]


def _complete(predictor: Predictor, prompts: list[tuple[list[int], int]]) -> list[Any]:
    return predictor.complete(prompts)


def _evaluate(predictor: Predictor, parts: list[tuple[int, int]]) -> list[Evaluation]:
    """Return the sums of each part. Its warnings are printed, so that the user gets them with the head's paths."""
    scores = [predictor.evaluate(*part) for part in parts]
    for warning in (warning for _, warnings in scores for warning in warnings):
        plain_console(stderr=True).print(f"warning: {warning}")
    return [evaluation for evaluation, _ in scores]


def _rewarded(predictor: Predictor, _: list[None]) -> list[Any]:
    return [predictor.rewarded()]
