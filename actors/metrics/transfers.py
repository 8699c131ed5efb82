"""What the links inside replicas cost: the time that passes wait for weights or activations, and what would help."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from zoray.run_file.yaml12 import in_yaml
from zoray.schema.memory import MEMORY_KINDS
from zoray.step.loading.kinds import MEMORY_CLASSES, memory_kind
from zoray.step.loading.step_cost import with_kind
from zoray.step.pacing.pace import advice_for_more_passes

if TYPE_CHECKING:
    from actors.metrics.status import Progress
    from actors.transport.records import Transfers
    from zoray.schema import RunConfig

_MUCH = 0.25
"""Share of the passes' time above which the user is told what would help."""

_LEAST_SECONDS = 10.0
"""Time of a process's passes that such advice rests on, at least."""

_RECENT_REPORTS = 8

_UNEVEN = "Fewer shards would wait less"

_OF_LINK = 0.25
"""Share of a pipeline's waits from which its link is to blame. Only the receiver's waits count as the link's."""


class TransferWaits:
    """The recent reports of replicas that are sharded or streamed."""

    def __init__(self) -> None:
        self._recent: deque[Sequence[Transfers]] = deque(maxlen=_RECENT_REPORTS)

    def add(self, reports: Sequence[Transfers]) -> None:
        """Note the reports of one replica's processes. Those of another kind of `memory` are dropped."""
        if not any(report.pass_microseconds for report in reports):
            return
        if self._recent and self._recent[-1][0].kind != reports[0].kind:
            self._recent.clear()
        self._recent.append(reports)

    @property
    def share(self) -> float | None:
        """Return the share of the passes' time that was spent waiting, or None if it is not known."""
        reports = [report for of_replica in self._recent for report in of_replica]
        total = sum(report.pass_microseconds for report in reports)
        return round(min(1.0, sum(report.waited_microseconds for report in reports) / total), 4) if total else None

    def advice(self, config: RunConfig) -> list[str]:
        """Return a warning if replicas wait much. Its text has no number that changes."""
        seconds = sum(reports[0].pass_microseconds for reports in self._recent) / 1e6
        share = self.share
        if share is None or share <= _MUCH or seconds < _LEAST_SECONDS:
            return []
        latest = self._recent[-1]
        kind = MEMORY_KINDS[latest[0].kind]
        reports = [report for of_replica in self._recent for report in of_replica]
        of_link = sum(report.link_microseconds for report in reports)
        is_link_slow = not kind.runs_jointly or of_link >= _OF_LINK * sum(one.waited_microseconds for one in reports)
        text = f"passes wait for {kind.moves} for over a quarter of their time"
        if not is_link_slow and (more := _more_passes(config, share)):
            return [f"{text}. The link is fast enough, but a step has too few passes to keep a pipeline full: {more}"]
        other = _other_kind(config, latest, share)
        if is_link_slow:
            remedy = ": the link is slow. " + (other or "A faster one would help")
        else:
            remedy = ": the link is fast enough, but the shards wait for each other. " + (other or _UNEVEN)
        return [f"{text}{remedy}; `zoray plan` compares the kinds of memory"]


def _more_passes(config: RunConfig, share: float) -> str | None:
    """Return how to give a pipeline more passes, if filling it explains much of the `share` for which it waits."""
    kind = memory_kind(config)
    is_filling = kind.full_passes > 1 and 1 - kind.busy_share >= share / 2
    return advice_for_more_passes(config, "zoray scale RUN N") if is_filling and not config.grow else None


def _other_kind(config: RunConfig, reports: Sequence[Transfers], share: float) -> str | None:
    """Name a kind of `memory` that the run can have, and that would wait less than a replica's `share`."""
    for name in MEMORY_CLASSES[reports[0].kind].alternatives:
        changed = with_kind(config, name, max(2, len(reports)) if MEMORY_KINDS[name].is_sharded else 1)
        if changed is None:
            continue
        kind = memory_kind(changed)
        if (reports[0].can_be_cut or not changed.memory.rules.runs_jointly) and 1 - kind.busy_share < share:
            return kind.benefit.format(f"memory='{in_yaml(changed.memory.model_dump(exclude_unset=True))}'")
    return None


def transfer_facts(progress: Progress) -> list[tuple[str, str]]:
    """Return the label and value of the share of waiting for transfers, if it is known."""
    if progress.transfer_share is None:
        return []
    awaited = "activations" if progress.activations else "weights"
    return [("transfers", f"{progress.transfer_share:.0%} of the time of recent passes was a wait for {awaited}")]
