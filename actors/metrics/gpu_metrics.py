"""Reads what Ray measures of the GPUs in a run's machines. The run exports that, so one scrape fills all panels."""

from __future__ import annotations

import asyncio
import logging
import os
import re
from collections.abc import Collection
from functools import cache
from typing import NamedTuple

import aiohttp
import ray
from prometheus_client.parser import text_string_to_metric_families
from ray.exceptions import RayError

from zoray.system.ray_token import find_token

_GAUGES = {
    "ray_node_gpus_utilization": ("gpu_utilization_ratio", 0.01),  # percent
    "ray_node_gram_used": ("gpu_memory_bytes", float(1 << 20)),  # MiB
}
"""For each of Ray's metrics, the run's gauge and the factor to its unit."""

_LINES = re.compile(rf"\n(?:{'|'.join(_GAUGES)})\{{.*")
_TIMEOUT = aiohttp.ClientTimeout(total=10.0)


class GpuReading(NamedTuple):
    """The value of a gauge for the GPU with the index `gpu` on a host."""

    gauge: str
    host: str
    gpu: str
    value: float


async def read_gpus(nodes: Collection[str]) -> list[GpuReading]:
    """Return the readings of the machines with these ids. One that does not reply has none, as in a failed scrape."""
    try:
        machines = [machine for machine in await asyncio.to_thread(ray.nodes) if machine["NodeID"] in nodes]
    except RayError:
        return []
    # Within a cluster the variable is set if it has authentication.
    token = find_token() if os.environ.get("RAY_AUTH_MODE", "").lower() == "token" else ""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with aiohttp.ClientSession(timeout=_TIMEOUT, headers=headers) as session:
        reads = (
            _read(session, machine["NodeManagerHostname"], machine["NodeManagerAddress"], machine["MetricsExportPort"])
            for machine in machines
        )
        return [reading for readings in await asyncio.gather(*reads) for reading in readings]


async def _read(session: aiohttp.ClientSession, host: str, address: str, port: int) -> list[GpuReading]:
    server = f"[{address}]" if ":" in address else address
    try:
        async with session.get(f"http://{server}:{port}/metrics") as reply:
            if reply.status in (401, 403):
                _warn_of_refusal()
            lines = _LINES.findall(await reply.text())  # parsing all of Ray's series would hold up the steps
        samples = [sample for family in text_string_to_metric_families("".join(lines)) for sample in family.samples]
    except (aiohttp.ClientError, TimeoutError, ValueError):
        return []
    readings = []
    for sample in samples:
        gauge, factor = _GAUGES[sample.name]
        readings.append(GpuReading(gauge, host, sample.labels.get("GpuIndex", ""), factor * sample.value))
    return readings


@cache
def _warn_of_refusal() -> None:
    logging.getLogger("zoray").warning("the panels of GPUs stay empty: Ray's metrics refuse the cluster's token")
