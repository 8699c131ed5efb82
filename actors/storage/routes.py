"""The addresses at which a replica reads and writes a run's snapshots."""

from __future__ import annotations

from collections.abc import Container
from typing import Literal

Root = Literal["snapshots", "floor"]
"""A folder with snapshots: the one that replicas write to, or that of the ledger's floor."""

HEAD_PROTOCOL = "head"
"""Protocol of `head://JOB/ROOT`, the address of such a folder for a machine that reaches it only through Ray."""


class SnapshotRoutes:
    """Lets every replica use the folders directly. `actors.cluster.depot_on_ray` has the routes on Ray."""

    def probes(self) -> list[str]:
        """Return the paths that a machine has if it shares the folders."""
        return []

    async def address(self, root: Root, place: str, missing: Container[str]) -> str:
        """Return the address of the folder at `place` for a replica whose machines lack the probes in `missing`."""
        return place

    async def close(self) -> None:
        """End whatever serves the addresses, unless another coordinator has taken it over."""
