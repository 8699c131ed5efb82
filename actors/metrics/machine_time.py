"""Where the time of a run's machines has gone, from the start of its first job.

A machine counts once, and the replica processes on it share its time equally. Replicas time the committed passes. The
other uses are sampled from what the coordinator knows, and waiting is the rest.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from actors.membership.rebalancing import SILENCE_TIMEOUT
from actors.membership.roster import Membership, ReplicaPhase
from actors.metrics.status import Progress
from actors.protocol.messages import Item, StepRecord
from zoray.step.records import Kind

if TYPE_CHECKING:
    from actors.protocol.state import State
    from zoray.run.folder import RunFolder

_COLUMNS = {use: f"machine_{use}_seconds" for use in ("passes", "starting", "waiting", "evaluating", "repeated")}
"""The column of each use, in the tables of steps and of events. It has the run's total so far."""

_EVENT_BYTES = 1 << 15


class _Attempt(NamedTuple):
    """Passes that a replica runs. Only the commit shows whether they were needed."""

    replica: str
    items: tuple[Item, ...]


_Uses = list[str | _Attempt]
"""What each process on a machine does."""


class MachineTime:
    """The account of one run. It has no totals before `begin`. `rewind` may run in a thread, beside `sample`."""

    def __init__(self) -> None:
        self._totals: dict[str, float] = {}
        self._counted_until = 0.0
        self._uses: dict[str, _Uses] = {}
        self._silent_since: dict[str, float] = {}
        self._attempts: defaultdict[Item, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
        self._process_share = 1.0  # of its machine, on average
        self._lock = threading.Lock()

    @property
    def seconds(self) -> dict[str, float]:
        """Return the machine-seconds of each use, without the passes of steps in progress."""
        return {use: round(max(0.0, seconds), 3) for use, seconds in self._totals.items()}

    def columns(self) -> dict[str, float]:
        """Return the totals for a row of a table."""
        return {_COLUMNS[use]: seconds for use, seconds in self.seconds.items()}

    def begin(self, row: Mapping[str, Any], since: float) -> None:
        """Go on from the totals in a row. The machines that are seen first count from the time `since`."""
        self._totals = dict.fromkeys(_COLUMNS, 0.0) | seconds_in(row)
        self._counted_until = since

    def sample(self, members: Membership, state: State | None, now: float) -> None:
        """Add the time since the last call to what each machine does now."""
        if not self._totals or not (members.seen or members.everyone):
            return
        uses = _uses_by_machine(members, state)
        with self._lock:
            self._follow_silence(members)
            self._uses = {node: uses[node] for node in uses.keys() - self._silent_since.keys()}
            for of_machine in self._uses.values():
                self._add(of_machine, now - self._counted_until)
        self._counted_until = now
        working = (place for place in members.everyone.values() if place.phase is not ReplicaPhase.STARTING)
        if shares := [1 / len(uses[node]) for place in working for node in place.nodes]:
            self._process_share = sum(shares) / len(shares)

    def committed(self, record: StepRecord) -> None:
        """Count a step's passes. What several replicas have spent on one, beyond the time of a pass, is repeated."""
        if not self._totals:
            return
        useful = (record.probe_seconds + record.apply_seconds) * self._process_share
        of_pass = useful / max(1, sum(record.passes.values()))
        self._move(useful, "waiting", "passes")
        for item in [item for item in self._attempts if item.step <= record.step]:
            attempts = self._attempts.pop(item)
            spent = sum(attempts.values())
            self._totals["waiting"] += spent
            if len(attempts) > 1:
                self._move(max(0.0, spent - of_pass), "waiting", "repeated")

    def rewind(self, last_row: Mapping[str, Any]) -> None:
        """Count the passes after this row of the table of steps as repeated: their commits are gone."""
        if not self._totals:
            return
        with self._lock:
            self._move(self._totals["passes"] - seconds_in(last_row).get("passes", 0.0), "passes", "repeated")
            self.abandon_passes()

    def abandon_passes(self) -> None:
        """Count the passes of the steps in progress as repeated: they will not be committed."""
        while self._attempts:
            self._totals["repeated"] += sum(self._attempts.popitem()[1].values())

    def _follow_silence(self, members: Membership) -> None:
        """End a silent machine's time at its last sign of life. One that replies again has waited meanwhile."""
        silent = {node: noticed - SILENCE_TIMEOUT for node, noticed in members.silent.items()}
        live = {view.node for view in members.nodes}
        for node in silent.keys() - self._silent_since.keys():
            self._silent_since[node] = silent[node]
            self._add(self._uses.get(node, []), silent[node] - self._counted_until)
        for node in self._silent_since.keys() - silent.keys():
            since = self._silent_since.pop(node)
            if node in live:
                self._totals["waiting"] += self._counted_until - since

    def _add(self, uses: _Uses, seconds: float) -> None:
        for use in uses:
            if isinstance(use, str):
                self._totals[use] += seconds / len(uses)
            else:
                for item in use.items:
                    self._attempts[item][use.replica] += seconds / len(uses) / len(use.items)

    def _move(self, seconds: float, source: str, target: str) -> None:
        self._totals[source] -= seconds
        self._totals[target] += seconds


def _uses_by_machine(members: Membership, state: State | None) -> dict[str, _Uses]:
    """Return the machines with a replica's process, and those with room for one that the run still lacks."""
    uses: dict[str, _Uses] = {}
    for name, place in members.everyone.items():
        use = "starting" if state is None or place.phase is ReplicaPhase.STARTING else _use_of(name, state)
        for node in place.nodes:
            uses.setdefault(node, []).append(use)
    for owner, replicas in members.unfilled().items():
        free = (view for view in members.nodes if view.room > 0 and view.serves(owner) and not view.draining)
        idle = [view.node for view in free if view.node not in uses and view.node not in members.silent]
        uses |= {node: ["waiting"] for node in idle[: replicas * members.shards]}
    return uses


def _use_of(replica: str, state: State) -> str | _Attempt:
    member = state.members.get(replica)
    if member is None or not member.status.is_present or member.kind not in (Kind.PASS, Kind.EVAL):
        return "waiting"
    if member.kind is Kind.EVAL:
        return "evaluating"
    return "repeated" if member.items[0].step < state.step else _Attempt(replica, member.items)


def seconds_in(row: Mapping[str, Any]) -> dict[str, float]:
    """Return a row's machine-seconds by use. A row may have none, as those of private runs."""
    return {use: row[column] for use, column in _COLUMNS.items() if column in row}


def latest_totals(folder: RunFolder, last_step: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the later one of the last step's row and the last event's, as far as they have totals."""
    rows = [*list(folder.scan("events", _EVENT_BYTES))[-1:], last_step]
    return max(filter(seconds_in, rows), key=lambda row: row["time"], default={})


def machine_time_facts(seconds: Mapping[str, float]) -> list[tuple[str, str]]:
    """Return the label and value of a run's machine time, if it is known."""
    total = sum(seconds.values())
    if not total:
        return []
    hours = total / 3600
    shares = ", ".join(f"{part / total:.0%} {use}" for use, part in seconds.items())
    return [("machine time", f"{hours:{',.0f' if hours >= 100 else '.3g'}} machine-hours: {shares}")]


def time_facts(progress: Progress) -> list[tuple[str, str]]:
    """Return one account of a run's time: the machine time, or the goodput of a run that has recorded none."""
    if progress.goodput is None or any(progress.machine_seconds.values()):
        return machine_time_facts(progress.machine_seconds)
    return [("goodput", f"{progress.goodput:.1%} of the replicas' time went into committed passes")]
