"""The transport on Ray: a replica's processes are actors, and each request is one call with its bytes."""

from __future__ import annotations

from actors.cluster.failures import as_zoray_error
from actors.cluster.machines import host_names
from actors.cluster.pool import ReplicaPool
from actors.cluster.processes import ReplicaProcesses
from actors.cluster.provisioning import Provisioning
from actors.reporting.journal import Journal
from zoray._core.protocol.membership import Membership
from zoray._core.schema import RunConfig
from zoray._core.store.lock import Term
from zoray._core.transport.base import Transport


class RayTransport(Provisioning, Transport):
    """Starts the replicas of one run from a pool, on the machines of the Ray cluster."""

    explain = staticmethod(as_zoray_error)

    def __init__(self, pool: ReplicaPool, journal: Journal) -> None:
        super().__init__(pool, journal)
        self.is_local = pool.embedded

    def link(self, name: str, nodes: tuple[str, ...], config: RunConfig, term: Term) -> ReplicaProcesses:
        """Return the link to a replica's actors."""
        return ReplicaProcesses(name, nodes, config, self._pool, term)

    def provide(self, config: RunConfig, members: Membership) -> None:
        """Ask the autoscaler for the missing machines, and say in the log that replicas wait for them."""
        self.request(config, members)
        self.report_missing(config, members)

    def take_over(self) -> dict[str, str]:
        """Take over the last coordinator's request to the autoscaler. Return the host name of each machine."""
        self.requested = True
        return host_names()
