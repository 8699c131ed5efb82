"""The interface of a transport, which finds machines, and makes a `Link` to each replica on them.

`actors.cluster.ray_transport` is the transport on Ray. Guests bring their own machines, so their transport
(`actors.guests`) has only links.
"""

from __future__ import annotations

import errno
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection

from actors.membership.messages import NodesSeen
from actors.membership.roster import Membership
from actors.transport.link import Link
from actors.transport.split_sum import ReducerHosts
from zoray.errors import RunError, ZorayError
from zoray.ledger.store.lock import Term
from zoray.schema import RunConfig

_log = logging.getLogger(__name__)


class Transport(ABC):
    """The machines of one run. `actors.membership.rebalancing` decides which of them get replicas.

    Attributes:
        is_local: Whether all is on the user's own machine, so that errors need not name it.
    """

    is_local = False

    @abstractmethod
    def link(self, name: str, nodes: tuple[str, ...], config: RunConfig, term: Term) -> Link:
        """Return the link to a replica with one process on each of `nodes`. It starts nothing yet."""

    @abstractmethod
    async def look(self, config: RunConfig) -> NodesSeen | None:
        """Return the live machines with their room for such processes, or None if that is not known now."""

    async def watch(self, report: Callable[[dict[str, bool]], None]) -> None:
        """Report again and again whether each machine answers, if machines can fall silent."""

    def provide(self, config: RunConfig, members: Membership) -> None:
        """Ask for machines for the replicas that have none. It is called after each `look`."""

    async def hold(self, node: str, gpus: Collection[str]) -> None:
        """Keep new processes off these GPUs of a machine, and off no others. The names are those of `NameGpus`."""

    def wait_for_first_machine(self, config: RunConfig) -> None:
        """Note that no replica has had a machine yet. Raise `ResourceError` if none will come."""

    def withdraw(self, config: RunConfig) -> None:
        """Ask for no more machines."""

    def reducer_hosts(self, config: RunConfig) -> ReducerHosts | None:
        """Return what runs reducers on the machines, or None if the coordinator sums all passes itself."""
        return None

    def take_over(self) -> dict[str, str]:
        """Go on after an earlier coordinator. Return the host name of each machine that it may have used."""
        return {}

    def explain(self, error: BaseException, who: str, host: str = "its machine") -> ZorayError:
        """Return the error for the user, also if it is one of the transport's own. `who` is as in "replica r1"."""
        return explained(error, who)


def explained(error: BaseException, who: str, traced: BaseException | None = None) -> ZorayError:
    """Return the error for the user. If it is no `ZorayError`, log its traceback, or that of `traced`."""
    if isinstance(error, ZorayError):
        return error
    _log.error("%s failed", who, exc_info=traced or error)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        advice = "free space in the run's output_dir, and in ZORAY_CACHE and the temporary folder of that machine"
        return RunError(f"{who} has met a full disk.", where=str(error.filename or ""), advice=advice)
    advice = "the traceback is in Ray's logs, in /tmp/ray/session_latest/logs on the coordinator's machine"
    return RunError(f"{who} failed: {error!r}.", advice=advice)
