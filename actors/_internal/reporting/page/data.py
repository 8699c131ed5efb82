"""What page.js gets of a run."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from typing import Any

import pydantic_core

from actors._internal.reporting.record import SHOWN_WARNINGS, RecordReader, Row, RunRecord
from actors._internal.reporting.status import RunStatus, position
from zoray._core.evaluation import Metric
from zoray._core.rollouts.statistics import OF_FUNCTION

_OF_STEPS = ("step", "loss", "examples_per_second", "seconds", "replicas", "sent", "received", "gathered")
_OF_EVALUATIONS = ("step", "loss", "standard_error", "accuracy", "score")
_RANKS = ("best", "worst")
_TEXT_LENGTH = 2000


def run_data(reader: RecordReader, status: RunStatus, commands: Sequence[str], private: bool) -> Row:
    """Return all that the page shows of a run. Of a private one, nothing is read: it shows only the status."""
    progress = status.progress
    samples = zip(_RANKS, progress.answers, strict=False)
    data = summary(status) | {
        "private": private,
        "commands": [_text(command) for command in commands],
        "warnings": [_text(warning) for warning in progress.warnings[-SHOWN_WARNINGS:]],
        "completions": [{"rank": rank, "reward": reward, "text": _text(text)} for rank, (reward, text) in samples],
    }
    if not private:
        return data | _history(reader.read(status))
    evaluations = [
        {"loss": evaluation.loss, "accuracy": evaluation.accuracy, "score": evaluation.score}
        for evaluation in dict.fromkeys((progress.first, progress.last))
        if evaluation is not None
    ]
    return data | {
        "evaluations": _columns(evaluations, _OF_EVALUATIONS, progress.metric),
        "replicas": [(replica.name, replica.state, replica.host, len(replica.nodes)) for replica in status.replicas],
    }


def summary(status: RunStatus) -> Row:
    """Return the figures of a status, for the head of a page and for a list of runs."""
    progress = status.progress
    return {
        "name": _text(status.run),
        "state": status.state,
        "live": status.text is None,
        "text": _text(status.text or progress.activity),
        "position": position(progress.step, progress.done, progress.max_steps),
        "share": progress.completed / progress.max_steps if progress.max_steps else 0.0,
        "remaining": progress.remaining,
        "metric": progress.metric.name,
        "value": None if progress.loss is None else progress.metric.value(progress.loss),
        "epsilon": progress.epsilon,
        "wanted": status.target,
        "working": status.count("active"),
        "starting": status.count("starting"),
        "speed": progress.examples_per_second,
        "batch": progress.batch_size,
        "goodput": progress.goodput,
    }


def live_commands(run: str) -> list[str]:
    """Return the commands to scale, stop and export a run in progress, which they call `run`."""
    word = shlex.quote(run)
    return [f"zoray scale {word} REPLICAS", f"zoray stop {word}", f"zoray export {word} --to DIR"]


def encode(data: Row) -> bytes:
    """Return JSON for a browser: numbers that are not finite are null."""
    return pydantic_core.to_json(data, inf_nan_mode="null")


def _history(record: RunRecord) -> Row:
    progress = record.status.progress
    timeline = record.timeline
    functions = [name for row in record.steps[-1:] for name in row if name.startswith(OF_FUNCTION)]
    history = {
        "steps": _columns(record.steps, (*_OF_STEPS, *functions), progress.metric),
        "stride": record.stride,
        "evaluations": _columns(record.evaluations, _OF_EVALUATIONS, progress.metric),
        "lanes": timeline.lanes,
        "all_lanes": timeline.replicas,
        "marks": list(timeline.marks),
        "seconds": record.seconds,
        "warnings": [_text(warning) for warning in record.warnings],
    }
    if not progress.answers and "best_completion" in record.samples:
        texts = {rank: record.samples[f"{rank}_completion"] for rank in _RANKS}
        history["completions"] = [{"rank": rank, "text": _text(text)} for rank, text in texts.items()]
    return history


def _columns(rows: Sequence[Row], names: Iterable[str], metric: Metric) -> dict[str, list[Any]]:
    """Return the columns that any row has. `loss` becomes the value of the metric."""
    columns = {name: [row.get(name) for row in rows] for name in names if any(name in row for row in rows)}
    if "loss" in columns:
        columns["loss"] = [None if loss is None else metric.value(loss) for loss in columns["loss"]]
    return columns


def _text(text: str) -> str:
    """Return a text of bounded length, without the unpaired surrogates that UTF-8 cannot have."""
    short = text if len(text) <= _TEXT_LENGTH else f"{text[:_TEXT_LENGTH]}…"
    return short.encode(errors="backslashreplace").decode()
