"""Runs the forwards of several trials together, so that streamed or sharded weights travel once for all of them.

A *question* is a generator. It yields the forwards that it needs next, receives their results, and returns its answer:

    def is_repeatable(forward):
        first, second = yield [forward, forward]
        return torch.equal(first, second)

An error of a forward is raised at the `yield`. All shards ask the same questions, and must yield the same forwards. So
a question decides on a rounded number only through `on_all_shards`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from itertools import islice
from typing import Any

import torch

from zoray.model.forward.self_check.trials import is_hardware_error
from zoray.shards.sweeps import Sweeps

Forwards = Sequence[Callable[[], Any]]
type Question[T] = Generator[Forwards, list[Any], T]


@torch.no_grad()
def answer(
    memory: Sweeps, *questions: Question[Any], first_sweep: Callable[[Forwards], list[Any]] | None = None
) -> list[Any]:
    """Return the answer of each question.

    Args:
        first_sweep: Function that runs the questions' first forwards, in place of `sweep_alike`.
    """
    answers: list[Any] = [None] * len(questions)
    results: dict[int, Any] = dict.fromkeys(range(len(questions)))
    while True:
        asked: dict[int, Forwards] = {}
        for index, own in results.items():
            error = next((result for result in own or () if isinstance(result, Exception)), None)
            try:
                asked[index] = questions[index].send(own) if error is None else questions[index].throw(error)
            except StopIteration as end:
                answers[index] = end.value
        if not asked:
            return answers
        forwards = [partial(result_or_error, forward) for own in asked.values() for forward in own]
        swept = iter(first_sweep(forwards) if first_sweep else memory.sweep_alike(forwards))
        first_sweep = None
        results = {index: list(islice(swept, len(own))) for index, own in asked.items()}


def on_all_shards(memory: Sweeps, holds: object) -> bool:
    """Return whether a condition holds in each of the replica's processes, whose devices may round differently."""
    return not memory.total(int(not holds))


def result_or_error[T](forward: Callable[[], T]) -> T | Exception:
    """Return a forward's result, or its error if that says something about the model."""
    try:
        return forward()
    except Exception as error:  # whatever a model may do with inputs that it does not expect
        if is_hardware_error(error):
            raise
        return error
