"""`task.metrics`: the user's functions score the model's greedy answers to held-out rows.

The functions run as those of `task.reward` do, each in a process of its own. Replicas and `zoray eval` both use this
module, so a step gets the same scores from both.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any

from zoray.data.base import Task
from zoray.data.chat.parser import ReplyParser
from zoray.data.chat.references import REFERENCE_NAMES
from zoray.data.prompting import template_text
from zoray.data.source import Cells
from zoray.data.tokens import token_ids
from zoray.errors import ConfigError, ZorayError, reason
from zoray.generation.completion import Completion
from zoray.inference.answered_rows import AnsweredRow, answered_rows
from zoray.inference.engine import Engine
from zoray.inference.on_replica import engine_on
from zoray.inference.questions import Questions, checked_row
from zoray.ledger.evaluation import MetricSums
from zoray.ledger.header import Header
from zoray.model.replica import Replica
from zoray.model.weights.quiet import quiet
from zoray.run.usage.conventions import completion_length, context_length, framing_space
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.schema.tasks.reward import RewardTask
from zoray.shards.process_group import peer_failed
from zoray.step.rollouts.episodes import Episode
from zoray.step.rollouts.reward_function import RewardFunction
from zoray.system.devices import device_failed, out_of_memory
from zoray.user_code.rewards import NO_REWARD, Result

_log = logging.getLogger(__name__)

_ROWS = 64
"""Rows that are answered together. A token takes little longer for these than for one row."""

_LEAST_TOKENS = 64
"""The default limit of an answer is twice the longest reference, or this. An untrained model may never stop."""

_TRIED_ROWS = 4
_TRIED_ANSWER = "42"
"""What the functions are tried on before step 0: the references of the first rows, or this text where there is none."""


class Metrics:
    """The held-out rows of a run that has `task.metrics`, and the functions that score their answers.

    The rows are divided into groups, and some of an evaluation's batches each bring one along. So replicas share them.

    Attributes:
        max_new_tokens: The most tokens of an answer.
        identity: Digest (hex) of the rows and of the functions' sources.
        warnings: What the user should know of the functions.

    Raises:
        ConfigError: The task has no prompts to answer, or a function cannot be imported, or needs a missing column.
    """

    def __init__(self, config: RunConfig, task: Task[Any]) -> None:
        self._config = config
        self._tokenizer = task.tokenizer
        header: Header = {"prompting": task.prompting} if task.prompting else {}  # type: ignore[typeddict-item]
        frame = framing_space(config, task.tokenizer, header)
        self._parser = ReplyParser(task.tokenizer, template_text(config, task.tokenizer), frame)
        with quiet():
            rows = answered_rows(config, task)
            references = [text for row in rows for text in listed(row.reference)]
            longest = max(map(len, token_ids(task.tokenizer, references)), default=0)
            self._leads: dict[tuple[int, ...], str] = {}
            self._episodes = list(self._asked(rows, header))
        self.max_new_tokens = completion_length(config.task) or max(_LEAST_TOKENS, 2 * longest)
        count = min(task.eval_batches, math.ceil(len(rows) / _ROWS))
        self._groups = {
            group * task.eval_batches // count: self._episodes[
                len(rows) * group // count : len(rows) * (group + 1) // count
            ]
            for group in range(count)
        }
        columns = list(dict.fromkeys(name for episode in self._episodes for name in episode.cells))
        keys = config.task
        if not isinstance(keys, RewardTask):
            keys = RewardTask(kind="reward", train=keys.train, functions_dir=keys.functions_dir)
        try:
            self._functions = [RewardFunction(name, 1.0, keys, frozenset()) for name in config.task.metrics]
            self.warnings = [text for function in self._functions for text in function.match_arguments(columns)]
        except ConfigError as error:  # it names task.reward
            raise ConfigError(error.what, where="task.metrics", advice=error.advice) from error
        measured = [[episode.cells for episode in self._episodes], [(one.name, one.source) for one in self._functions]]
        self.identity = hashlib.sha256(json.dumps([measured, self.max_new_tokens], default=str).encode()).hexdigest()

    @property
    def tokens(self) -> int:
        """Return the number of tokens that an evaluation reads for the scores, and that it generates at most."""
        return sum(len(episode.prompt) + self.max_new_tokens for episode in self._episodes)

    def try_functions(self) -> None:
        """Let each function score a few reference answers, and raise a `ConfigError` that names one that fails."""
        episodes = []
        for asked in self._episodes[:_TRIED_ROWS]:
            reference = asked.cells.get("reference")
            text = next((one for one in (reference if isinstance(reference, list) else [reference]) if one), None)
            text = text if isinstance(text, str) else _TRIED_ANSWER
            episodes.append(self._answered(asked, text, token_ids(self._tokenizer, [text])[0]))
        for function in self._functions:
            if failures := _failures(_results(function, episodes)):
                what = f"{function.name} fails on the first held-out rows"
                advice = "Let it return a number for any text, such as 0 for an answer that it cannot read."
                if not self._config.hides_data:
                    raise ConfigError(f"{what}: {failures[0].rstrip('.')}.", where="task.metrics", advice=advice)
                _log.warning("%s: %s", what, failures[0])  # a replica keeps that on its machine
                what += ". The reason may quote the data, so it is only in the log of the machine that has them."
                raise ConfigError(what, where="task.metrics", advice=advice).free_of_data()

    def score(
        self, replica: Replica, header: Header, device: str, batches: Sequence[Iterable[int]]
    ) -> list[tuple[MetricSums, ...]]:
        """Return each function's sums for each list of eval batches. All of a replica's processes must call it.

        A failure is logged and counted in the sums. It is raised only if the replica cannot go on.
        """
        wanted = [[number for number in numbers if number in self._groups] for numbers in batches]
        own = sorted(set(chain(*wanted)))
        answers = self._answers(replica, header, device, own)
        if not replica.memory.has_results:
            return [()] * len(batches)
        sums = {number: self._sums(answers[number]) for number in own}
        nothing = tuple(map(MetricSums, self._config.task.metric_names))
        return [MetricSums.totals([nothing, *(sums[number] for number in numbers)]) for numbers in wanted]

    def _asked(self, rows: Sequence[AnsweredRow], header: Header) -> Iterable[Episode]:
        """Yield each row's prompt, with its columns. A column of the data wins over the reference of the same name."""
        questions: dict[int, Questions] = {}
        for form, cells, place, reference in rows:
            if id(form) not in questions:
                questions[id(form)] = Questions(
                    form, self._config, header, self._tokenizer, context_length(self._config)
                )
            row = checked_row(form, (cells, place))
            (question,) = questions[id(form)].of([row])
            self._leads[question.readings[0].tokens] = question.lead
            plain = self._parser.answer(reference) if isinstance(reference, str) else reference
            given: Cells = dict.fromkeys(REFERENCE_NAMES if reference else (), plain)
            yield Episode(list(question.readings[0].tokens), questions[id(form)].prompt(*row), cells=given | cells)

    def _answers(self, replica: Replica, header: Header, device: str, own: list[int]) -> dict[int, list[Episode]]:
        """Return the answered episodes of some groups. One that has no answer has a `failure`."""
        of_all = sorted(set(chain(*replica.memory.from_all(own))))
        if not of_all:
            return {}
        rows = max(len(self._groups[number]) for number in of_all)
        length = self.max_new_tokens + max(len(one.prompt) for number in of_all for one in self._groups[number])
        with engine_on(replica, self._tokenizer, self._config, header, device, rows, length) as engine:
            numbers = of_all if engine.network.processes.size > 1 else own
            return {number: self._generate(engine, self._groups[number]) for number in numbers}

    def _generate(self, engine: Engine, group: list[Episode]) -> list[Episode]:
        generations = [engine.greedy(one.prompt, self.max_new_tokens, self._leads[tuple(one.prompt)]) for one in group]
        try:
            list(engine.generate(generations))
        except Exception as error:
            is_fatal = peer_failed(error) or (device_failed(error) and not out_of_memory(error))
            if is_fatal or engine.network.processes.size > 1:  # the other shards would wait for this one
                raise
            return [Episode(asked.prompt, failure=reason(error)) for asked in group]
        return [
            Episode(asked.prompt, failure=reason(one.error))
            if one.error
            else self._answered(asked, self._parser.unframed(one.text), one.tokens)
            for asked, one in zip(group, generations, strict=True)
        ]

    def _answered(self, asked: Episode, text: str, tokens: list[int]) -> Episode:
        parts = self._parser.parts(text, bool(self._parser.opened(asked.prompt, asked.question)))
        episode = Episode(asked.prompt, asked.question, cells=asked.cells)
        episode.add_turn(Completion(text, tokens, [], False), parts)
        return episode

    def _sums(self, episodes: list[Episode]) -> tuple[MetricSums, ...]:
        names = self._config.task.metric_names
        if failures := [episode.failure for episode in episodes if episode.failure is not None]:
            _log.warning("task.metrics: the model has not answered held-out rows: %s", failures[0])
            return tuple(MetricSums(name, failed=len(failures)) for name in names)
        sums = []
        for name, function in zip(names, self._functions, strict=True):
            results = _results(function, episodes)
            if failures := _failures(results):
                _log.warning("task.metrics: %s has failed: %s", function.name, failures[0])
            values = [result for result in results if not isinstance(result, str)]
            sums.append(
                MetricSums(name, sum(values), sum(value * value for value in values), len(values), len(failures))
            )
        return tuple(sums)


def metrics_of(config: RunConfig, task: Task[Any]) -> Metrics | None:
    """Return the metrics of a run, or None if it names none, or has no held-out rows on this machine."""
    return Metrics(config, task) if config.task.metrics and task.eval_batches else None


def _results(function: RewardFunction, episodes: Sequence[Episode]) -> list[Result]:
    """Return a function's score of each answer, or why there is none, also if it returns no list of numbers."""
    try:
        return function.score([episodes]) if episodes else []
    except ZorayError as error:
        return [error.what] * len(episodes)


def _failures(results: Sequence[Result]) -> list[str]:
    """Return the reasons of the results that are no number. None is no failure: the function does not apply."""
    return [result for result in results if isinstance(result, str) and result != NO_REWARD]
