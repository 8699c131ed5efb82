"""Runs a coordinator in the calling process, without a supervisor. `zoray tune` does so for its many short runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from actors.cluster.pool import ReplicaPool
from actors.coordinator.coordinator import Coordinator
from actors.metrics.status import Progress, RunStatus
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig


def run_here(
    config: RunConfig,
    folder: RunFolder,
    pool: ReplicaPool,
    show: Callable[[Progress], None] = lambda progress: None,
    resume: bool = False,
) -> RunStatus:
    """Run a coordinator in this process to the end of the run. `ReplicaPool` has an example.

    Args:
        show: Function that gets the progress four times a second.

    Raises:
        ZorayError: The run cannot start. How it ended otherwise is in the status: `state` and `text`.
    """

    async def follow() -> RunStatus:
        coordinator = Coordinator(config, folder.address, pool=pool)

        async def train() -> None:
            await coordinator.prepare(resume)
            await coordinator.run()

        training = asyncio.create_task(train())
        while not training.done():
            show(coordinator.progress())
            await asyncio.wait([training], timeout=0.25)
        training.result()
        return coordinator.status()

    return asyncio.run(follow())
