"""The replica's end of any transport: it turns requests into calls, and obeys only the newest coordinator.

Every request comes with its sender's epoch (`zoray.ledger.store.lock.Term`). A successor repeats the handshake, whose
results are kept, so the replica keeps its weights.
"""

from __future__ import annotations

from typing import Any

from actors.replica.actor import ReplicaActor
from actors.transport.link import OutOfOrder
from actors.transport.records import Claim, is_record, read_request, write_error, write_reply
from zoray.errors import RunError
from zoray.model.weights.bucket import listing_once

_OF_GPUS = frozenset({"gpus", "gpu_names", "share_gpus", "choose_dtype"})
_BEFORE_LOADING = _OF_GPUS | {"missing_files", "keep_code", "open_rendezvous"}

_DONE_ONCE = _BEFORE_LOADING | {"load", "make_trainable_file", "handshake", "join"}
"""The calls of the handshake, whose results are kept."""

_WITHOUT_COLLECTIVES = _BEFORE_LOADING | {"report", "position", "examples_of"}
"""Calls that the processes of a sharded replica need not make together."""

_UNDER_WAY = 3
"""Most calls that a coordinator has under way: the running request, a digest, and the next request."""


class Superseded(RunError):
    """The caller is a coordinator from which another has taken over."""


class ReplicaServer(ReplicaActor):
    """A `ReplicaActor` that is reached through `serve`."""

    _tenant: str
    _calls: int
    _replies: dict[tuple[int, int], bytes]

    def __init__(self) -> None:
        super().__init__()
        self._busy = False
        self._idle_seconds = 0
        self.end()

    def serve(self, epoch: int, data: bytes, number: int = 0, after: int = 0) -> bytes:
        """Run the request in these bytes, and return the bytes of its reply or of its error.

        Args:
            number: Id of the call within the epoch, or 0. A call that is repeated gets the reply that it has missed.
            after: Number of the call that must have run before this one, or 0.

        Raises:
            OutOfOrder: That call has not run.
        """
        if (epoch, number) in self._replies:
            return self._replies[epoch, number]
        if after and epoch >= self._epoch and (epoch, after) not in self._replies:
            raise OutOfOrder
        calls = self._calls
        reply = self._serve(epoch, data)
        if number and self._calls > calls:
            self._replies[epoch, number] = reply
        return reply

    def _serve(self, epoch: int, data: bytes) -> bytes:
        try:
            if not is_record(data):
                result: bytes = self.call(epoch, "work", data)
                return result
            request = read_request(data)
            if isinstance(request, Claim):  # its epoch counts from 1 again if it is of another run
                return write_reply(self.claim(request.tenant, request.epoch))
            return write_reply(self.call(epoch, request.method, *vars(request).values()))
        except Exception as error:
            return write_error(error)

    def claim(self, tenant: str, epoch: int) -> int:
        """Become, or stay, the replica `tenant`. Return how many calls it has made with its other processes.

        Raises:
            Superseded: A coordinator with a higher epoch has claimed it.
        """
        if tenant != self._tenant:
            self.end()
            self._tenant = tenant
        self._obey(epoch)
        return self._calls

    def call(self, epoch: int, method: str, *arguments: Any) -> Any:
        """Call a method, unless it is a part of the handshake that has been done.

        Raises:
            Superseded: A coordinator with a higher epoch has claimed this replica.
        """
        self._obey(epoch)
        if method in self._results:
            return self._results[method]
        if method not in _WITHOUT_COLLECTIVES:
            self._calls += 1
            self._replies = dict(list(self._replies.items())[1 - _UNDER_WAY :])  # they may be large
        self._busy = True
        try:
            with listing_once():
                result = getattr(self, method)(*arguments)
        finally:
            self._busy = False
        if method in _DONE_ONCE:
            self._results[method] = result
        return result

    def end(self) -> None:
        """Forget the coordinator and the results of the handshake, so that the process can serve another run."""
        self._tenant = ""
        self._epoch = 0
        self._calls = 0
        self._replies = {}
        self._results: dict[str, Any] = {}

    def _obey(self, epoch: int) -> None:
        if epoch < self._epoch:
            raise Superseded(f"A newer coordinator (number {self._epoch}) has taken over from this one ({epoch}).")
        self._epoch = epoch
        self._idle_seconds = 0
