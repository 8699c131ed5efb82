"""What the folder of a run tells, whether or not the run is in progress: its state, and what came of it."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, fields, is_dataclass
from statistics import fmean, stdev
from typing import Any

import pydantic_core

from zoray.aliases import with_old_keys
from zoray.errors import ZorayError
from zoray.evaluation import LOSS, Evaluation, Metric
from zoray.ledger.log import Ledger
from zoray.runs import RunFolder

_IN_PROGRESS = ("starting", "running")


@dataclass(frozen=True, slots=True)
class Summary:
    """A run on disk.

    Attributes:
        name, path: of its folder.
        reference: what to call it by in a command.
        state: "starting" or "running"; how it ended: "done", "stopped", "failed", "numerics", "storage"; "lost" if its
            job was killed; "damaged" if its folder cannot be used as it is.
        step, max_steps: committed steps, of so many; None if unknown.
        loss: of the last step.
        held_out_loss, held_out_accuracy: of the last evaluation.
        text: how it ended, or what is damaged.
        metric: what the loss stands for.
        adapter_only: only an adapter can be exported, because an external engine has the base model.
    """

    name: str
    path: str
    reference: str
    state: str
    step: int | None
    max_steps: int | None
    loss: float | None
    text: str | None
    metric: Metric = LOSS
    held_out_loss: float | None = None
    held_out_accuracy: float | None = None
    adapter_only: bool = False


def in_progress(folder: RunFolder) -> bool:
    """Whether a coordinator works on the run, or one is about to."""
    from actors.lock import held_by

    return folder.read_state().get("state") in (*_IN_PROGRESS, None) and held_by(folder.path) is not None


def summarize(folder: RunFolder) -> Summary:
    """The state of a run. Unless the run is in progress, its ledger is checked too."""
    said, alive = folder.read_state(), in_progress(folder)
    state, text = said.get("state", _IN_PROGRESS[0]), said.get("text")
    max_steps = None
    metric = LOSS
    adapter_only = False
    if state in _IN_PROGRESS and not alive:
        state, text = "lost", "its job was killed"
        if not (folder.ledger / "commits.bin").exists():
            state, text = "damaged", "it ended before its first step; remove its folder, and start it anew"
    last = folder.last("steps")
    step, loss = (last["step"] + 1, last["loss"]) if last else (0, None)
    try:
        config = folder.config()
        max_steps = config.max_steps
        metric = config.task.metric
        adapter_only = config.engine_rule.is_external
        if not alive and (folder.ledger / "commits.bin").exists():
            with Ledger.open(folder.ledger, quick=True) as ledger:
                step = ledger.next_step
    except ZorayError as error:
        state, text = "damaged", f"{error.what.rstrip('.')}" + (f" ({error.where})" if error.where else "")
    found = folder.last("evaluations") or {}
    held_out = found.get("loss"), found.get("accuracy")
    return Summary(
        folder.name,
        str(folder.path),
        folder.reference,
        state,
        step,
        max_steps,
        loss,
        text,
        metric,
        *held_out,
        adapter_only,
    )


def outcome(folder: RunFolder, step: int, metric: Metric = LOSS) -> list[str]:
    """What training has achieved up to a step, in words: the held-out scores after and before."""
    found = {
        int(row["step"]): Evaluation(*(row[each.name] for each in fields(Evaluation)))
        for row in folder.rows("evaluations")
    }
    if not found:
        return _training_loss(folder, metric)
    first, last = found[min(found)], found[max(found)]
    when = f"after {max(found)} steps" if max(found) else "before the first step"
    if first is last:
        lines = [f"held-out {last.text(metric)} {when}, on {last.count} examples"]
    else:
        before = f"{metric.value(first.loss):.4f} before"
        lines = [f"held-out {metric.text(last.loss)} {when}, {before}: {_change(first, last, metric)}"]
        for name, form in (("accuracy", ".1%"), ("score", ".4f")):
            now, before = getattr(last, name), getattr(first, name)
            if now or before:
                text = f"held-out {name} {now:{form}} {when}, {before:{form}} before, on {last.count} examples"
                lines.insert(0, text)
    if max(found) < step:
        lines.append(f"not evaluated after {step} steps: `zoray eval {folder.reference}` does it")
    return lines


def _change(first: Evaluation, last: Evaluation, metric: Metric) -> str:
    """By how much the metric has changed, with the standard error of differences on equal batches."""
    # Resumed with other held-out data, it has other batches; and a batch whose scores all failed has no loss.
    same = len(first.part_losses) == len(last.part_losses)
    falls = [before - after for before, after in zip(first.part_losses, last.part_losses, strict=False)]
    falls = [fall for fall in falls if same and math.isfinite(fall)]
    fall = first.loss - last.loss
    way = "lower" if (fall >= 0) == (metric.sign > 0) else "higher"
    if len(falls) < 2:
        return f"{abs(fall):.4f} {way}"
    error = stdev(falls) / math.sqrt(len(falls))
    chance = ", which may be chance" if abs(fall) < 2 * error else ""
    return f"{abs(fall):.4f} ± {error:.4f} {way}{chance}"


def _training_loss(folder: RunFolder, metric: Metric) -> list[str]:
    losses = [row["loss"] for row in folder.rows("steps") if math.isfinite(row["loss"])]
    if not losses:
        return []
    if len(losses) < 20:
        return [f"training {metric.text(losses[-1])} in the last step; no held-out data"]
    last, first = fmean(losses[-10:]), fmean(losses[:10])
    early = metric.value(first)
    return [f"training {metric.text(last)} in the last 10 steps, {early:.4f} in the first 10; no held-out data"]


def to_json(value: Any) -> str:
    """One line of JSON; numbers that are not finite are null."""
    return pydantic_core.to_json(_as_dicts(value), inf_nan_mode="null").decode()


def _as_dicts(value: Any) -> Any:
    if isinstance(value, list):
        return [_as_dicts(item) for item in value]
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value, dict_factory=with_old_keys)
    return value
