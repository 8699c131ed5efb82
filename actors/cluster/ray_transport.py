"""The transport on Ray: looks at the cluster's machines, asks the autoscaler for more, and links to actors on them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from dataclasses import replace

import ray

from actors.cluster.autoscaler import most_processes, places_taken, request_machines, seconds_to_wait
from actors.cluster.failures import as_zoray_error
from actors.cluster.heartbeats import Heartbeats
from actors.cluster.machines import describe_needs, find_machines, host_names, no_room, raylet_addresses
from actors.cluster.objects import SharedCommits
from actors.cluster.placeholders import Placeholders
from actors.cluster.pool import ReplicaPool
from actors.cluster.processes import ReplicaProcesses
from actors.cluster.ray_reducers import RayReducers
from actors.membership import zones
from actors.membership.messages import NodesSeen
from actors.membership.names import replica_owner
from actors.membership.rebalancing import rebalance
from actors.membership.room import missing_processes
from actors.membership.roster import Membership, ReplicaPhase
from actors.metrics.status import Log, describe_replicas
from actors.metrics.zone_notes import describe_free_places, describe_spanning
from actors.transport.base import Transport
from zoray.errors import ResourceError, shorten
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig
from zoray.schema.sites import SITE_LABEL, guest_sites

_VIEW_LAG = 2.0
"""Seconds until a new process shows in Ray's view of its machine."""

_WARN_AFTER = 30.0
"""Seconds that a run waits for a first machine with room before it warns."""

_MACHINE_TIMEOUT = 1800.0
"""Seconds that a run waits for that machine before it ends. A cluster may grow."""

_REQUEST_INTERVAL = 5.0
"""Seconds between two requests for machines, while replicas are missing."""

_HALVING_INTERVAL = 30.0
"""Seconds after which a request that may be too large is replaced by one for half as many replicas."""

_REPORT_AFTER = 10.0
"""Seconds for which replicas are missing before the log says so."""

_REPORT_INTERVAL = 300.0
"""Seconds after which the log says again that the same replicas are missing."""

_UNKNOWN_ZONES = (
    "Kubernetes tells the pods no zone, as before version 1.35, so a replica's shards may be in different zones. If "
    "the nodes span zones, render the run with --node-selector topology.kubernetes.io/zone=ZONE"
)


class RayTransport(Transport):
    """Starts the replicas of one run from a pool, on the machines of the Ray cluster.

    Attributes:
        requested: Whether the autoscaler may have a request of this run, also one of the last coordinator.
    """

    explain = staticmethod(as_zoray_error)

    def __init__(self, pool: ReplicaPool, journal: Log) -> None:
        self.is_local = pool.embedded
        self._pool = pool
        self._commits = SharedCommits()
        self._placeholders = Placeholders()
        self._journal = journal
        self._heartbeats = Heartbeats(lambda text: journal.warn(text))
        self._began = time.monotonic()
        self._has_warned = False
        self._next_request = 0.0
        self.unfilled = ""
        self._next_report = 0.0
        self._has_reported = False
        self.requested = False

    def link(self, name: str, nodes: tuple[str, ...], config: RunConfig, term: Term) -> ReplicaProcesses:
        link = ReplicaProcesses(name, nodes, config, self._pool, term)
        link.commits = self._commits
        return link

    def reducer_hosts(self, config: RunConfig) -> RayReducers | None:
        return None if self.is_local else RayReducers(self._pool, self._commits, config.delay)

    async def watch(self, report: Callable[[dict[str, bool]], None]) -> None:
        if not self.is_local:
            await self._heartbeats.watch(ray.get_runtime_context().get_node_id(), report)

    def provide(self, config: RunConfig, members: Membership) -> None:
        """Ask the autoscaler for the missing machines, say in the log that replicas wait, and prepare spare ones."""
        self.request(config, members)
        self.report_missing(config, members)
        if members.shards > 1 and any(view.zone == "" for view in members.nodes):
            self._journal.warn(_UNKNOWN_ZONES)
        for name in zones.spanning(members):
            if members.replicas[name].phase is ReplicaPhase.ACTIVE:
                self._journal.warn(describe_spanning(config, zones.zones_of(members, name), self._journal.progress))
        for node in _spare_machines(members):
            self._pool.fork_servers.start(node)

    async def hold(self, node: str, gpus: Collection[str]) -> None:
        await self._placeholders.hold(node, gpus)

    def take_over(self) -> dict[str, str]:
        """Take over the last coordinator's request to the autoscaler. Return the host name of each machine."""
        self.requested = True
        return host_names()

    async def look(self, config: RunConfig) -> NodesSeen | None:
        """Return the live machines with their room for such processes, or None if Ray does not tell."""
        seen = time.monotonic() - _VIEW_LAG
        try:
            machines = await asyncio.to_thread(find_machines, self._pool.needs_of_process(config))
            if not self.is_local and {view.node for view in machines} != self._heartbeats.addresses.keys():
                self._heartbeats.addresses = await asyncio.to_thread(raylet_addresses)
        except Exception as error:  # the cluster's head may be restarting
            self._journal.warn(f"the machines of the cluster cannot be listed: {error}")
            return None
        if self._pool.embedded and config.sites:
            machines = tuple(replace(view, sites=tuple(config.sites)) for view in machines)
            if config.sites.keys() - guest_sites(config.sites):
                self._journal.warn("without a cluster, this machine stands in for all sites, and opens all their files")
        views = (replace(view, room=view.room + self._pool.idle(view.node, config)) for view in machines)
        return NodesSeen(tuple(views), seen)

    def wait_for_first_machine(self, config: RunConfig) -> None:
        """Note that there has been no room for a single replica so far.

        Raises:
            ResourceError: No machine will come, or none has come for too long.
        """
        waited = time.monotonic() - self._began
        gives_up = self._pool.embedded or waited >= seconds_to_wait(_MACHINE_TIMEOUT)
        if not gives_up and (waited < _WARN_AFTER or self._has_warned):
            return
        error = no_room(self._pool.needs(config), config.memory.shards)
        if config.sites and not self._pool.embedded:
            needs = describe_needs(self._pool.needs(config))
            what = f"No machine with {needs} free has a site's name in its label {SITE_LABEL}."
            advice = f"ray start --labels={SITE_LABEL}={min(config.sites)} ..."
            error = ResourceError(what, where="sites", advice=advice)
        if gives_up:
            raise error
        self._has_warned = True  # once, since what is free keeps changing
        self._journal.warn(f"{error.what} The run waits for more machines.")

    def request(self, config: RunConfig, members: Membership) -> None:
        """Ask the autoscaler for room for the replicas that are missing, if it is time."""
        now = time.monotonic()
        if now < self._next_request:
            return
        self._next_request = now + _REQUEST_INTERVAL
        missing, useless = members.lacking()
        # Ray's autoscaler drops a request beyond the cluster's limit whole, and then removes all idle machines.
        limit = most_processes(members.shards)
        intervals = int((now - self._began) / _HALVING_INTERVAL)
        if limit is None:  # the request is halved again and again, and then begins in full
            halvings = intervals % max(missing.values(), default=1).bit_length()
            missing = {site: max(1, count // 2**halvings) for site, count in missing.items()}
        counts = {site: missing_processes(members, site, count, now) for site, count in missing.items()}
        for name in zones.spanning(members):
            site = replica_owner(name)
            counts[site] = max(counts.get(site, 0), zones.places_to_regroup(members, name, now))
        if limit is not None and counts:
            taken = places_taken(self._pool.needs_of_process(config), useless)
            # The user may have raised the limit for a larger target. A request for one replica finds that out.
            least = members.shards if members.target * members.shards > limit else 0
            counts = {site: max(least, min(count, limit - taken[site])) for site, count in counts.items()}
        self._ask(config, [site for site, count in counts.items() for _ in range(count)], useless)

    def report_missing(self, config: RunConfig, members: Membership) -> None:
        """Say in the log that replicas wait for a machine: soon after their number has changed, and then regularly."""
        now = time.monotonic()
        phases = [place.phase for place in members.staying().values()]
        refused = bool(self._journal.progress.refusal)
        active = phases.count(ReplicaPhase.ACTIVE)
        replicas = describe_replicas(members.wanted, active, starting=len(phases) - active, refused=refused)
        missing = replicas if len(phases) < members.wanted else ""
        if self._has_reported and not missing:  # or the log's last word would be the wait, until a replica loads
            self._has_reported = False
            self._journal.say(replicas)
        places = describe_free_places(members, now) if missing and members.has_zones and not refused else ""
        if missing + places != self.unfilled:
            self.unfilled = missing + places
            self._next_report = now + _REPORT_AFTER
        if not missing or now < self._next_report:
            return
        self._next_report = now + _REPORT_INTERVAL
        needs = describe_needs(self._pool.needs(config))
        room = f" with {needs} free" if needs and not refused else ""
        sites = f", at {SITE_LABEL}={shorten(list(members.unfilled()))}" if members.sites else ""
        barred = shorten(sorted(members.barred))
        admit = f". Left out: {barred}; `zoray scale RUN --admit NAME` uses one again" if barred else ""
        self._journal.say(missing + room + places + sites + admit)
        self._has_reported = True

    def withdraw(self, config: RunConfig) -> None:
        """Ask for no more machines, and free the bad GPUs. Otherwise their machines would stay."""
        self._placeholders.close()
        self._ask(config, [], frozenset())

    def _ask(self, config: RunConfig, missing: list[str], avoided: frozenset[str]) -> None:
        if self._pool.embedded or not (missing or self.requested):
            return
        warning = request_machines(self._pool.needs_of_process(config), missing, avoided)
        if warning is not None:
            self._journal.warn(warning)
        self.requested = bool(missing)


def prepare_first_machines(config: RunConfig, pool: ReplicaPool) -> None:
    """Start the fork servers of the machines that will get a run's first replicas, ahead of its coordinator."""
    members = Membership(config.replicas, shards=config.memory.shards, sites=tuple(config.sites or ()))
    members.left_to_guests = guest_sites(config.sites)
    now = time.monotonic()
    members, _ = rebalance(members, NodesSeen(find_machines(pool.needs_of_process(config)), now), now)
    for place in members.replicas.values():
        for node in place.nodes:
            pool.fork_servers.start(node)


def _spare_machines(members: Membership) -> list[str]:
    """Return the machines without a replica on which each owner's next one would start, once no other is starting."""
    places = members.replicas.values()
    if not places or any(place.phase is ReplicaPhase.STARTING for place in places):
        return []
    taken = members.unusable | set(members.silent) | {node for place in places for node in place.nodes}
    free = [view for view in members.nodes if view.room > 0 and not view.draining and view.node not in taken]
    free.sort(key=lambda view: (-view.room, view.node))
    spare = []
    for owner in members.owners:
        spare += [view.node for view in free if view.serves(owner)][: members.shards]
    return spare
