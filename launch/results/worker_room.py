"""Where on a cluster a command loads a run's model, and in how many processes."""

from __future__ import annotations

from typing import Any, NamedTuple

import ray

from actors.cluster.machines import ACCELERATOR_SHARE, describe_needs, find_machines, head_node
from actors.metrics.device_count import ACCELERATOR
from launch.results.host_memory import needed_bytes
from zoray.schema import RunConfig
from zoray.step.loading.memory_plan import host_bytes_beside_gpu
from zoray.step.loading.shapes import quick_shapes


class Room(NamedTuple):
    """Processes to start, and a line that tells the user of them.

    Attributes:
        needs: What each reserves, by Ray's names.
        avoided: The id of the head, unless they may run there.
    """

    processes: int
    needs: dict[str, float]
    avoided: str | None
    text: str

    @property
    def options(self) -> dict[str, Any]:
        """Return Ray's options for each process."""
        return {
            "num_cpus": self.needs.get("CPU", 0),
            "num_gpus": self.needs.get("GPU", 0),
            "memory": self.needs.get("memory", 0),
            "resources": {name: need for name, need in self.needs.items() if name.startswith(ACCELERATOR)},
            "label_selector": {"ray.io/node-id": f"!{self.avoided}"} if self.avoided else {},
        }


def find_room(config: RunConfig, has_data: bool) -> Room:
    """Return all free GPUs if the run has used some, or else all free CPUs; the head's only if no worker has room.

    Without any room there is one process, because Ray's autoscaler adds a machine for each that waits.

    Args:
        has_data: Whether the processes score the held-out data, for which they start the run's inference server.
    """
    on_cpus = {"CPU": float(config.threads_per_replica), "memory": float(needed_bytes(config))}
    of_type = {ACCELERATOR + config.accelerator_type: ACCELERATOR_SHARE} if config.accelerator_type else {}
    needs_gpus = has_data and config.engine_rule.has_server and config.gpus_per_replica > 0
    if needs_gpus:
        choices = [on_cpus | {"GPU": config.gpus_per_replica} | of_type]
    elif config.device == "cuda":
        with_gpu = on_cpus | {"GPU": min(1.0, config.gpus_per_replica)} | of_type
        beside = host_bytes_beside_gpu(config, quick_shapes(config.model_keys))
        on_gpu = with_gpu | {"memory": min(on_cpus["memory"], float(beside))}
        # A sharded or streamed model may be too large for one GPU, and then needs the host.
        choices = [on_gpu, on_cpus] if config.memory.rules.is_whole else [with_gpu, on_cpus, on_gpu]
    else:
        choices = [on_cpus]
    head = head_node()
    for needs in choices:
        rooms = {machine.node: machine.room for machine in find_machines(needs) if not machine.draining}
        on_head = rooms.pop(head, 0)
        why = "" if needs is choices[0] or "GPU" in needs else ", because no GPU is free"
        if processes := sum(rooms.values()):
            return Room(processes, needs, head, f"the workers have room for {_described(processes, needs)}{why}")
        if on_head:
            return Room(on_head, needs, None, f"only the head has room, for {_described(on_head, needs)}{why}")
    if needs_gpus or not (rooms or _offers_cpus(head)):
        return Room(1, choices[0], None, f"waiting for a machine with room for {_described(1, choices[0])}")
    return Room(1, {}, head if rooms else None, "no machine has room, so 1 process shares the CPUs of other work")


def _offers_cpus(node: str) -> bool:
    nodes = ray.nodes()  # type: ignore[no-untyped-call]
    return any(entry["NodeID"] == node and entry["Resources"].get("CPU") for entry in nodes)


def _described(processes: int, needs: dict[str, float]) -> str:
    counted = describe_needs({kind: need for kind, need in needs.items() if kind != "memory"})
    return f"1 process with {counted}" if processes == 1 else f"{processes} processes with {counted} each"
