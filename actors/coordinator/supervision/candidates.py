"""The processes that can become a run's coordinator: on which machine they start, and the standby among them."""

from __future__ import annotations

import logging
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster.machines import head_node, host_names, worker_nodes
from actors.cluster.ray_private import draining_nodes
from actors.cluster.remote import remote_class
from actors.coordinator.coordinator import Coordinator
from zoray.ledger.store.lock import Term
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig

_HEAD_TIMEOUT = 360.0
"""Seconds for a coordinator's process to start on the head, which is the last resort."""

_START_TIMEOUT = 30.0
"""Seconds for a process to start while there are others to try."""

_STANDBY_TIMEOUT = 3.0
"""Seconds for a reply of a standby that has replied before."""

_STANDBY_INTERVAL = 3.0
"""Seconds between two checks of the standby."""

_NICENESS = "RAY_worker_niceness"

_WORKERS_TRIED = 3
"""Number of machines on which a coordinator is tried before the head. They may not see the run's folder."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A coordinator's actor and its machine.

    Attributes:
        sees_folder: Ray's reference to whether it sees the run's folder.
        asked: Monotonic time at which `sees_folder` was asked for.
    """

    actor: Any
    node: str
    sees_folder: Any
    has_replied: bool = False
    asked: float = field(default_factory=time.monotonic)


class Candidates:
    """Starts the coordinators of one job, and keeps a standby, so that a takeover need not wait for a new process.

    Args:
        embedded: Whether Ray runs on this machine for this run alone.

    Attributes:
        head: Id of Ray's head.
        unusable: Ids of the workers that get no coordinator any more.
    """

    def __init__(self, folder: RunFolder, config: RunConfig, embedded: bool, log: logging.Logger) -> None:
        self.head = head_node()
        self.unusable: set[str] = set()
        self._folder = folder
        self._config = config
        self._embedded = embedded
        self._log = log
        self._standby: Candidate | None = None

    def take(self, term: Term) -> Candidate | None:
        """Return a process that is up and sees the run's folder, or None if there is none, even on the head."""
        for candidate, timeout in self._in_order(term):
            if self._is_usable(candidate, candidate.actor.sees.remote(term), timeout):
                return candidate
        return None

    def keep_standby(self, term: Term, active: Candidate) -> None:
        """Start a standby, or check it without waiting, and replace it if it is not usable."""
        standby = self._standby
        if standby is not None:
            waited = time.monotonic() - standby.asked
            is_silent = standby.has_replied and standby.node != self.head and waited > 2 * _STANDBY_INTERVAL
            if waited <= _STANDBY_INTERVAL or not (is_silent or is_ready(standby.sees_folder, 0.0)):
                return
            if self._is_usable(standby, standby.sees_folder, _STANDBY_TIMEOUT):
                sees_folder = standby.actor.sees.remote(term)
                self._standby = Candidate(standby.actor, standby.node, sees_folder, has_replied=True)
                return
        self._standby = self._start(self._best_node(beside=active.node), term)

    def draining(self) -> set[str]:
        """Return the ids of the machines that are about to be taken away."""
        try:
            return set() if self._embedded else set(draining_nodes())
        except RayError:  # the head may be restarting
            return set()

    def close(self) -> None:
        """End the standby."""
        if self._standby is not None:
            ray.kill(self._standby.actor)

    def _in_order(self, term: Term) -> Iterator[tuple[Candidate, float]]:
        """Yield the processes for the next term, the best first, each with the seconds that it has to reply."""
        standby = self._standby
        self._standby = None
        if standby is not None:
            yield standby, _STANDBY_TIMEOUT if standby.has_replied else _START_TIMEOUT
        # With Ray's fault tolerance the head may be a new one. A guest has the code that it accepted on this machine.
        self.head = ray.get_runtime_context().get_node_id() if term.guest else head_node()
        for _ in range(_WORKERS_TRIED):
            node = self._best_node()
            if node != self.head:
                yield self._start(node, term), _START_TIMEOUT
        yield self._start(self.head, term), _HEAD_TIMEOUT

    def _is_usable(self, candidate: Candidate, sees_folder: Any, timeout: float) -> bool:
        """Return whether a process can be the coordinator. If not, it is ended, and its machine is not tried again."""
        with suppress(RayError):
            if candidate.node not in self.draining() and ray.get(sees_folder, timeout=timeout):
                return True
        ray.kill(candidate.actor)
        if candidate.node != self.head:
            self.unusable.add(candidate.node)
            why = "it is gone, is about to be taken away, or lacks the run's folder"
            host = host_names().get(candidate.node, candidate.node[:8])
            self._log.info(f"machine {host} cannot take the coordinator: {why}")
        return False

    def _best_node(self, beside: str | None = None) -> str:
        """Choose the head, or with `coordinator_node: worker` a usable worker other than `beside`."""
        if self._embedded or self._config.coordinator_node == "head":
            return self.head
        usable = (node for node in worker_nodes() if node != beside and node not in self.unusable)
        return next(usable, self.head)

    def _start(self, node: str, term: Term) -> Candidate:
        """Start a coordinator on a machine, as an actor. It dies with this process."""
        place = NodeAffinitySchedulingStrategy(node, soft=False)
        name = f"{self._folder.name}:coordinator-{secrets.token_hex(4)}"  # for Ray's dashboard
        options: dict[str, Any] = {"name": name, "num_cpus": 0, "scheduling_strategy": place, "max_concurrency": 64}
        if not self._embedded and os.environ.get(_NICENESS) != "0":
            # Ray gives its workers a lower priority than its jobs. A job that starts on the head would starve this one.
            options["runtime_env"] = {"env_vars": {_NICENESS: "0"}}
        actor = remote_class(Coordinator).options(**options).remote(self._config, self._folder.address, self._embedded)
        return Candidate(actor, node, actor.sees.remote(term))


def is_ready(call: Any, timeout: float) -> bool:
    """Return whether a call to an actor has ended within `timeout` seconds."""
    ready, _ = ray.wait([call], timeout=timeout)
    return bool(ready)
