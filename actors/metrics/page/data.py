"""What page.js gets of a run."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pydantic_core

from actors.metrics.class_tables import classes_on_page
from actors.metrics.metrics import METRICS
from actors.metrics.overview import flatten, overview
from actors.metrics.public import public_status, public_text
from actors.metrics.record import SHOWN_WARNINGS, RecordReader, Row, RunRecord
from actors.metrics.status import ReplicaStatus, RunStatus, after_row, distinct_per_second, position
from zoray.ledger.evaluation import OF_METRIC, Metric
from zoray.masking import mask_secrets
from zoray.step.rollouts.statistics import OF_FUNCTION
from zoray.system.files import shown

_OF_STEPS = ("step", "loss", "seconds", "replicas", "sent", "received", "gathered", "activations")
_OF_EVALUATIONS = ("step", "loss", "standard_error", "accuracy", "score", "macro_f1")
_RANKS = ("best", "worst")
_TEXT_LENGTH = 2000


def run_data(
    reader: RecordReader,
    status: RunStatus,
    commands: Sequence[str],
    private: bool,
    config: Mapping[str, Any] | None = None,
) -> Row:
    """Return all that the page shows of a run with the keys `config`. A private one shows its status and overview."""
    record = None if private else reader.read(status)
    if record is not None and record.steps and status.state == "starting" and not status.progress.step:
        # A resumed run reports its step only when a replica has the model.
        status = replace(status, progress=after_row(status.progress, record.steps[-1]))
    progress = public_status(status).progress
    samples = zip(_RANKS, progress.answers, strict=False)
    data = summary(status) | {
        "replicas": [_replica(replica) for replica in status.replicas],
        "private": private,
        "commands": [_text(command) for command in commands],
        "warnings": [_text(warning) for warning in progress.warnings[-SHOWN_WARNINGS:]],
        "completions": [{"rank": rank, "reward": reward, "text": _text(text)} for rank, (reward, text) in samples],
    }
    if config is not None:
        data |= overview(reader.folder, progress, config)
    if record is not None:
        return data | _history(record) | {"config": [(_text(key), _text(text)) for key, text in flatten(config or {})]}
    evaluations = [
        {"step": step, "loss": evaluation.loss, "accuracy": evaluation.accuracy, "score": evaluation.score}
        | evaluation.metric_means
        for step, evaluation in {progress.first_step: progress.first, progress.last_step: progress.last}.items()
        if evaluation is not None
    ]
    return data | {"evaluations": _evaluations(evaluations, progress.metric)}


def _replica(replica: ReplicaStatus) -> tuple[object, ...]:
    """Return a row of the table of replicas."""
    share = "" if replica.pass_share is None else f"{replica.pass_share:.1%}"
    return (
        replica.name,
        replica.state,
        replica.host,
        len(replica.nodes),
        "adds nothing" if replica.adds_nothing else share,
    )


def summary(status: RunStatus) -> Row:
    """Return the figures of a status, for the head of a page and for a list of runs."""
    progress = status.progress
    return {
        "name": _text(status.run),
        "state": status.state,
        "live": status.text is None,
        "text": _text(public_text(status.text or progress.activity)),
        "position": position(progress.step, progress.done, progress.max_steps)
        if progress.step or progress.max_steps
        else "",
        "share": progress.completed / progress.max_steps if progress.max_steps else 0.0,
        "remaining": progress.remaining,
        "metric": progress.metric.name,
        "value": None if progress.loss is None else progress.metric.value(progress.loss),
        "epsilon": progress.epsilon,
        "wanted": status.target,
        "working": sum(
            replica.state == "active" and not (replica.is_silent or replica.stuck_in) for replica in status.replicas
        ),
        "stuck": [
            f"{one.name} on {', '.join(one.hosts)}, in {one.stuck_in}" for one in status.replicas if one.stuck_in
        ],
        "silent": [f"{replica.name} on {', '.join(replica.hosts)}" for replica in status.replicas if replica.is_silent],
        "left_out": status.left_out,
        "cordon": status.cordon_command,
        "steps_redone": status.steps_redone,
        "adding_nothing": status.adding_nothing,
        "starting": status.count("starting"),
        "speed": progress.step_examples * progress.steps_per_second,
        "batch": progress.step_examples,
        "forwards": progress.forwards,
        "machine_seconds": progress.machine_seconds,
        "goodput": progress.goodput,
        "transfer_share": progress.transfer_share,
    }


def live_commands(run: str, address: str | None = None) -> list[str]:
    """Return the commands to scale, stop and export the run `run`, through Ray's dashboard if it has an address."""
    option = ["--address", shown(address)] if address else []
    commands = (["scale", run, "REPLICAS"], ["stop", run], ["export", run, "--to", "DIR"])
    return [shlex.join(["zoray", *words, *option]) for words in commands]


def encode(data: Row) -> bytes:
    """Return JSON for a browser: numbers that are not finite are null."""
    return pydantic_core.to_json(data, inf_nan_mode="null")


def _history(record: RunRecord) -> Row:
    progress = record.status.progress
    timeline = record.timeline
    functions = [name for row in record.steps[-1:] for name in row if name.startswith(OF_FUNCTION)]
    charted = [metric for metric in METRICS if metric.chart]
    steps = _columns(record.steps, (*_OF_STEPS, *(metric.column for metric in charted), *functions), progress.metric)
    if any(speeds := [distinct_per_second(row) for row in record.steps]):
        steps["examples_per_second"] = speeds
    history = {
        "steps": steps,
        "stride": record.stride,
        "charts": [{"title": metric.chart, "column": metric.column, "unit": metric.unit} for metric in charted],
        "evaluations": _evaluations(record.evaluations, progress.metric),
        "classes": classes_on_page(record.evaluations),
        "lanes": timeline.lanes,
        "all_lanes": timeline.replicas,
        "marks": list(timeline.marks),
        "seconds": record.seconds,
        "warnings": [_text(public_text(warning)) for warning in record.warnings],
    }
    if not progress.answers and "best_completion" in record.samples:
        texts = {rank: mask_secrets(record.samples[f"{rank}_completion"]) for rank in _RANKS}
        history["completions"] = [{"rank": rank, "text": _text(text)} for rank, text in texts.items()]
    return history


def _evaluations(rows: Sequence[Row], metric: Metric) -> dict[str, list[Any]]:
    scores = [name for row in rows[-1:] for name in row if name.startswith(OF_METRIC)]
    return _columns(rows, (*_OF_EVALUATIONS, *scores), metric)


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
