"""A RayJob on nodes of one GPU each. Ray's real scheduler decides which pods there are, as it does in the autoscaler.

Kubernetes itself is imitated: a pod gets a free node, if possible in a zone that has other pods.
"""

from __future__ import annotations

import itertools
import logging
import os
from collections.abc import Mapping
from dataclasses import replace
from unittest.mock import patch

from ray.autoscaler.v2.instance_manager.config import NodeTypeConfig
from ray.autoscaler.v2.scheduler import ResourceDemandScheduler, SchedulingRequest
from ray.autoscaler.v2.schema import AutoscalerInstance
from ray.core.generated.autoscaler_pb2 import (
    ClusterResourceConstraint,
    NodeState,
    ResourceRequest,
    ResourceRequestByCount,
)
from ray.core.generated.instance_manager_pb2 import Instance, NodeKind

from tests.support.simulation.cluster import Cluster, Machine
from tests.support.simulation.fleets import FleetSimulation

IDLE_SECONDS = 60.0
"""`idleTimeoutSeconds` of the rendered job."""

_INTERVAL = 5.0
_POD_START = 30.0
_GROUP = "workers"
_POD = {"CPU": 1.0, "GPU": 1.0}


class Pods(Cluster):
    """The cluster of a RayJob.

    Attributes:
        zones: The zone of each Kubernetes node that there is.
        bad_nodes: The defect of the GPU of some nodes.
        deleted: The pods that the autoscaler has removed.
        dropped_requests: Number of times that the scheduler found the run's request infeasible.
    """

    def __init__(self, world: FleetSimulation, zones: Mapping[str, str], max_pods: int) -> None:
        super().__init__(world)
        self.zones = dict(zones)
        self.bad_nodes: dict[str, str] = {}
        self.deleted: list[Machine] = []
        self.dropped_requests = 0
        self._type = NodeTypeConfig(_GROUP, 0, max_pods, resources=_POD)
        self._pending: list[Machine] = []
        self._busy_at: dict[Machine, float] = {}
        self._bundles: list[dict] = []
        self._names = (f"pod{number}" for number in itertools.count())
        world.after(_INTERVAL, self._reconcile)

    def request_resources(self, bundles: list[dict], bundle_label_selectors: list[dict] | None = None) -> None:
        self._bundles = bundles

    def preempt(self, node: str) -> None:
        """Take a node away for good."""
        del self.zones[node]
        for pod in self.workers:
            if pod.node == node:
                self.world.silence(pod.name)

    def _reconcile(self) -> None:
        world = self.world
        free = self.free_by_machine()
        self._busy_at |= {
            pod: world.now for pod in self.workers if not free[pod.name]["GPU"] or pod not in self._busy_at
        }
        requests = [ResourceRequest(resources_bundle=bundle) for bundle in self._bundles]
        by_count = [ResourceRequestByCount(request=request, count=1) for request in requests]
        request = SchedulingRequest(
            disable_launch_config_check=True,
            node_type_configs={_GROUP: self._type},
            idle_timeout_s=IDLE_SECONDS,
            cluster_resource_constraints=[ClusterResourceConstraint(resource_requests=by_count)],
            current_instances=[self._instance(pod, free.get(pod.name)) for pod in (*self.workers, *self._pending)],
        )
        reply = ResourceDemandScheduler().schedule(request)
        self.dropped_requests += len(reply.infeasible_cluster_resource_constraints)
        for termination in reply.to_terminate:
            self.deleted.append(self.machines[termination.instance_id])
            self.drop(self.deleted[-1])
        self._pending += [Machine(next(self._names), 1) for launch in reply.to_launch for _ in range(launch.count)]
        for pod in self._pending:
            if not pod.node:
                self._bind(pod)
        world.after(_INTERVAL, self._reconcile)

    def _instance(self, pod: Machine, free: dict[str, float] | None) -> AutoscalerInstance:
        status = Instance.ALLOCATED if free is None else Instance.RAY_RUNNING
        names = {"instance_id": pod.name, "node_id": pod.name, "instance_type": _GROUP}
        instance = Instance(**names, status=status, node_kind=NodeKind.WORKER)
        if free is None:
            return AutoscalerInstance(pod.name, None, instance)
        idle = int(1000 * (self.world.now - self._busy_at[pod]))
        node = NodeState(total_resources=_POD, available_resources=free, idle_duration_ms=idle)
        return AutoscalerInstance(pod.name, node, instance)

    def _bind(self, pod: Machine) -> None:
        others = [other for other in (*self.workers, *self._pending) if other.node]
        free = [node for node in self.zones if node not in {other.node for other in others}]
        if free:
            pod.node = min(free, key=lambda node: -sum(other.zone == self.zones[node] for other in others))
            pod.zone = self.zones[pod.node]
            pod.gpu_defects = {0: self.bad_nodes[pod.node]} if pod.node in self.bad_nodes else {}
            self.world.after(_POD_START, lambda: (self._pending.remove(pod), self.add(pod)))


class RayJobSimulation(FleetSimulation):
    """An endless run whose shards each have a pod, with the limits that `zoray render` writes.

    Args:
        spare: `ZORAY_SPARE_REPLICAS`: 1 by default, and 0 with `--max-replicas`.
    """

    cluster: Pods

    def __init__(self, zones: Mapping[str, str], replicas: int, shards: int, spare: int = 1) -> None:
        super().__init__([], replicas * shards, tick=0.5, gpus=1, shards=shards)
        self.faults = replace(self.faults, replicas=replicas)
        self.cluster = Pods(self, zones, (replicas + spare) * shards)
        self.progress.watch = lambda: None  # a run may have to wait for nodes
        self._limits = {"ZORAY_MAX_REPLICAS": str(replicas), "ZORAY_SPARE_REPLICAS": str(spare)}

    def run(self, until: float | None = None) -> RayJobSimulation:
        with patch.dict(os.environ, self._limits), patch.object(logging.getLogger("ray"), "level", logging.ERROR):
            super().run(until)
        return self

    @property
    def failed_starts(self) -> int:
        return self.happened["replicas lost"]


def a_gpu_that_fails_its_loads(seconds: float = 7200.0, spare: int = 1) -> RayJobSimulation:
    """Play two replicas of two shards on five nodes, of which the first has such a GPU."""
    world = RayJobSimulation({f"node{number}": "a" for number in range(5)}, 2, 2, spare)
    world.cluster.bad_nodes["node0"] = "raises in load"
    return world.run(until=seconds)
