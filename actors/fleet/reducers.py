"""Keeps the reducers on the replicas' machines. `actors.transport.split_sum` says how they sum a step's gradients."""

from __future__ import annotations

from actors.membership.roster import Membership
from actors.metrics.journal import Journal
from actors.transport.base import Transport
from actors.transport.reducer_shares import summing_machines
from actors.transport.split_sum import SplitSum
from zoray.schema import RunConfig
from zoray.step.codecs.columns import Columns
from zoray.step.codecs.jobs import OneReducer, Reducers
from zoray.step.codecs.slices import Cut


class FleetReducers:
    """The reducers of a run, if it has any.

    Attributes:
        split_sum: The sum that the reducers share, or None while the coordinator sums all passes itself.
    """

    def __init__(self, transport: Transport, journal: Journal) -> None:
        self.split_sum: SplitSum | None = None
        self._transport = transport
        self._journal = journal
        self._fitted_to: tuple[Membership | None, int] = (None, -1)
        self._counted = 0  # bytes of the reducers' replies

    @property
    def cut(self) -> Cut | None:
        """Return how replicas slice their gradients for the reducers, or None if they send them whole."""
        return self.split_sum.cut if self.split_sum else None

    def make(self, config: RunConfig, columns: Columns) -> Reducers:
        """Return the reducers for messages of this format. `follow_step` starts their processes."""
        hosts = self._transport.reducer_hosts(config)
        self.split_sum = None if hosts is None else SplitSum(columns, hosts)
        return self.split_sum or OneReducer(columns)

    def follow_step(self, members: Membership, step: int, passes: int) -> None:
        """Fit the reducers to the replicas' machines and to a step's number of passes, and log what they have done."""
        if self.split_sum is None:
            return
        if self._fitted_to[0] is not members or self._fitted_to[1] != step:
            self._fitted_to = (members, step)
            self.split_sum.follow(summing_machines(members), passes, members.hosts)
        while self.split_sum.warnings:
            self._journal.warn(self.split_sum.warnings.popleft())
        received = self.split_sum.received
        self._journal.exchanged(received=received - self._counted)
        self._counted = received

    def close(self) -> None:
        if self.split_sum is not None:
            self.split_sum.close()
