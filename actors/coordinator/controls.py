"""What changes while a run goes on: its number of replicas, their memory, its machines, and the batch's growth."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from actors.cluster.autoscaler import most_replicas
from actors.fleet.fleet import Fleet
from actors.membership.messages import MachinesChosen
from actors.membership.rebalancing import check_target
from actors.metrics.status import RunStatus
from actors.protocol import messages
from actors.protocol.state import State
from actors.storage.handover import HandoverFile
from actors.storage.scaling import (
    check_machines,
    record_exclusions,
    record_scaling,
    with_growth,
)
from zoray.run_file.load import with_memory
from zoray.schema import RunConfig
from zoray.schema.batch_schedule import Grow


class Controls:
    """Carries out `zoray scale`, and records it for a resume and for the next coordinator.

    Attributes:
        config: The run's configuration. `scale` leaves it as it is.
        grow: Current value of the key `grow`.
        was_scaled: Whether the user has set the number of replicas, in this job or an earlier one.
        handover_file: The note for the next coordinator of this job, or None without a supervisor.
    """

    def __init__(self, config: RunConfig, fleet: Fleet, handover_file: HandoverFile | None) -> None:
        self.config = config
        self.grow: Grow | None = config.grow
        self.was_scaled = False
        self.handover_file = handover_file
        self._fleet = fleet
        self._folder = fleet.journal.folder
        if handover_file is not None:
            self._set_growth(handover_file.grow)

    def scale(
        self, step: int, target: int, memory: str | None, grow: bool | None, seconds: Mapping[str, float]
    ) -> None:
        """Change the number of replicas during a step.

        Args:
            target: Number of replicas, including those that run already.
            memory: The section `memory`, as YAML, of the replicas that start from now on. None keeps it.
            grow: Whether the batch follows the replicas from the next step on. False ends any growth. None keeps it.
            seconds: The replicas' times for a pass.

        Raises:
            ConfigError: The run cannot have this number of replicas, this memory, or a batch that grows.
        """
        config = None if memory is None else with_memory(self.config, memory)
        check_target(target)
        self._set_growth(grow)
        self.was_scaled = True
        if memory and self.handover_file is not None:
            self.handover_file.memory = memory
        self._fleet.scale(target, config, seconds)
        record_scaling(self._folder, step, target, memory, grow)

    def choose_machines(self, status: RunStatus, exclude: Sequence[str], admit: Sequence[str]) -> None:
        """Keep replicas off some machines or GPUs, also after a resume, and admit others again, whatever their faults.

        Raises:
            ConfigError: The run has no machine or GPU of such a name, or has no other.
        """
        check_machines(exclude, admit, status.machines | status.gpus)
        for change, names in (("excluded", exclude), ("admitted", admit)):
            for name in names:
                self._fleet.journal.say(f"{self._fleet.members.describe(name)} is {change} by `zoray scale`")
        self._fleet.rebalance(MachinesChosen(frozenset(exclude), frozenset(admit)))
        record_exclusions(self._folder, status.progress.step, self._fleet.members.excluded)

    def follow_noise(self, state: State) -> None:
        """With `grow: noise`, raise the number of replicas until each process has one pass of the grown batch."""
        if self.grow != "noise" or self.was_scaled:
            return
        pacing = state.settings.pacing
        extent = state.extent
        if pacing is None or extent is None or extent.size <= pacing.scheduled(state.step):
            return
        before = self._fleet.members
        target = math.ceil(extent.size / (pacing.first.pass_width * before.shards))
        # Ray's autoscaler adds all machines or none, so a request beyond the cluster's limit would get none at first.
        if (limit := most_replicas()) is not None:
            target = min(target, limit)
        if target > before.target:
            self._fleet.scale_up(target)
        if (target := self._fleet.members.target) > before.target:
            self._fleet.journal.say(
                f"the run asks for {target} replicas for its larger batch; `zoray scale` overrides that"
            )

    def _set_growth(self, grow: bool | None) -> None:
        """Turn growth on or off, or raise a `ConfigError` before anything has changed. None keeps it as it is."""
        if grow is None:
            return
        self.grow = with_growth(self.config, grow).grow
        self._fleet.events.put_nowait(messages.GrowthRequested(self.grow))
        if self.handover_file is not None:
            self.handover_file.grow = grow
