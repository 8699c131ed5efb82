"""One process of a trial replica. It starts as a run's replica does, with checks in between."""

from __future__ import annotations

from typing import Any

from actors.replica import ReplicaActor
from launch.doctor.report import shareable
from launch.doctor.sample import with_local_sample
from zoray._core.ledger.header import Header
from zoray._core.schema import RunConfig
from zoray._core.transport.records import HandshakeReply


class TrialProcess(ReplicaActor):
    """A Ray actor that is called through `call`. It imports torch late, because the command imports this module."""

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of this class.

        Raises:
            ZorayError: Whatever went wrong, without this machine's secrets.
        """
        try:
            return getattr(self, method)(*arguments)
        except Exception as error:
            raise shareable(error) from None

    def check_hardware(self, function: str, *arguments: Any) -> str:
        """Call a function of `launch.doctor.hardware` on this process's device."""
        import torch

        from launch.doctor import hardware

        if self._gpu_index is not None and torch.cuda.is_available():
            torch.cuda.set_device(self._gpu_index)
        return str(getattr(hardware, function)(*arguments))

    def check_collective(self, rendezvous: str, rank: int, size: int, device: str) -> str:
        """Join the replica's other processes, and gather from them."""
        from zoray._core.memory.process_group import join_process_group

        join_process_group(rendezvous, rank, size, accelerator=device == "cuda")
        return self.check_hardware("check_collective", device)

    def load_for_trial(self, config: RunConfig, rank: int) -> None:
        """Load the model and the data. A sharded replica's processes have joined each other already."""
        self.load("doctor", with_local_sample(config), snapshots="", rank=rank)

    def self_check(self, trainable_file: bytes) -> tuple[HandshakeReply, bool | None]:
        """Return the handshake, and whether directions share a forward, or None if the estimator perturbs nothing."""
        reply = self.handshake(trainable_file)
        assert self.replica is not None
        checked = self.replica.self_check
        return reply, None if checked is None else checked.by_row

    def time_step(self, header: Header) -> str:
        """Time a step, and describe the result. `header` is that of the handshake."""
        from launch.doctor._timing import time_worker

        self.worker.follow(header)
        with self._explained("a step"):
            return time_worker(self.worker, self.config.peak_rate)
