"""What the links inside replicas cost: the time that passes wait for weights or activations, and what would help."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING

from zoray._core.config.yaml12 import in_yaml
from zoray._core.loading.step_cost import busy_share, shares_sweeps, with_kind
from zoray._core.pacing.pace import advice_for_more_passes

if TYPE_CHECKING:
    from actors._internal.reporting.status import Progress
    from zoray._core.schema import RunConfig
    from zoray._core.transport.records import Transfers

_MUCH = 0.25
"""Share of the passes' time above which the user is told what would help."""

_LEAST_SECONDS = 10.0
"""Time of a process's passes that such advice rests on, at least."""

_RECENT_REPORTS = 8

_BETTER = {
    "zero3": ("pipeline", "streamed", "resident"),
    "streamed": ("pipeline", "zero3", "resident"),
    "pipeline": ("zero3", "resident"),
}
"""The kinds that may help each kind, the likeliest first."""

_REMEDIES = {
    "pipeline": "With {}, no weights would travel",
    "zero3": "With {} on a fast link, such as NVLink, shards would wait less",
    "streamed": "With {}, no weights would cross the network, but each machine must have room for them",
    "resident": "With {}, no weights would travel, but they must fit on one device",
}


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
        awaited = "activations" if latest[0].kind == "pipeline" else "weights"
        remedy = _remedy(config, latest, share)
        text = f"passes wait for {awaited} for over a quarter of their time. {remedy}"
        return [f"{text}; `zoray plan` compares the kinds of memory"]


def _remedy(config: RunConfig, reports: Sequence[Transfers], share: float) -> str:
    """Say what would make a replica wait less than its `share`: more passes, or a kind of `memory` that fits."""
    is_filling = reports[0].kind == "pipeline" and shares_sweeps(config) and 1 - busy_share(config) >= share / 2
    if is_filling and not config.grow:  # on any link
        return (
            f"A step has too few passes to keep a pipeline full: {advice_for_more_passes(config, 'zoray scale RUN N')}"
        )
    for kind in _BETTER[reports[0].kind]:
        changed = with_kind(config, kind, max(2, len(reports)) if kind in ("zero3", "pipeline") else 1)
        if changed and (kind != "pipeline" or (reports[0].can_be_cut and 1 - busy_share(changed) < share)):
            return _REMEDIES[kind].format(f"memory='{in_yaml(changed.memory.model_dump(exclude_unset=True))}'")
    return "A faster link would help"


def transfer_facts(progress: Progress) -> list[tuple[str, str]]:
    """Return the label and value of the share of waiting for transfers, if it is known."""
    if progress.transfer_share is None:
        return []
    awaited = "activations" if progress.activations else "weights"
    return [("transfers", f"{progress.transfer_share:.0%} of the time of recent passes was a wait for {awaited}")]
