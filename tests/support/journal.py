"""Records of steps, and a journal that takes them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from actors.metrics.exporter import Exporter
from actors.metrics.journal import Journal
from actors.metrics.trackers import Trackers
from actors.protocol.messages import Counters, StepRecord
from zoray.ledger.evaluation import Evaluation
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.spsa.methods.probes import ProbeResult, decide_commit

EVALUATION = Evaluation(20.0, 42.0, 10, 4)


def record(step: int = 0, slopes: tuple[float, ...] = (3.0, -4.0), **keys: Any) -> StepRecord:
    """Two seconds of work on two replicas, half a second of them to write the commit."""
    probes = [ProbeResult(step, k, slope, 2.5, noise=1.0) for k, slope in enumerate(slopes)]
    update = decide_commit(step, probes, directions=len(slopes), learning_rate=0.5, previous=bytes(32))
    whole = StepRecord(
        step=step,
        update=update,
        learning_rate=0.5,
        evaluation=None,
        digest=None,
        replicas=2,
        processes=2,
        opened=10.0,
        decided=11.5,
        durable=12.0,
        probe_seconds=2.0,
        apply_seconds=1.0,
        counters=Counters(),
    )
    return replace(whole, **keys)


CONFIG = RunConfig.model_validate({"model": "m", "task": {"kind": "causal_lm", "train": "t.jsonl"}, "max_steps": 10})


def journal_of(folder: Path) -> Journal:
    (folder / "metrics").mkdir(exist_ok=True)
    place = RunFolder(folder)
    return Journal(place, Exporter("r", "m", 10), 10, Trackers(CONFIG, place))
