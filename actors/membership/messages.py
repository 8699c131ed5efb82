"""The events that `rebalancing.rebalance` takes, and the actions that it returns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from actors.membership.machine_record import Avoid
from actors.membership.roster import NodeView

# Events


@dataclass(frozen=True, slots=True)
class NodesSeen:
    """All live machines, as they were at time `at`. This event comes about once a second, and so serves as a tick too.

    The machines' `room` does not yet account for replicas that were started after `at`.
    """

    nodes: tuple[NodeView, ...]
    at: float


@dataclass(frozen=True, slots=True)
class ReplicaJoined:
    """A replica is ready to work, and so are the `others`."""

    name: str
    others: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ReplicaGone:
    """A replica has ended.

    Attributes:
        fault: Whether it failed, and did not just leave as it was asked to.
        nodes: The machines at fault, if not all of its machines are.
        is_proven: Whether other replicas have shown its numbers to be wrong.
        ranks: The processes at fault, if that is known. The failure then counts against their devices, not `nodes`.
    """

    name: str
    reason: str
    fault: bool
    nodes: tuple[str, ...] = ()
    is_proven: bool = False
    ranks: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class GpusTold:
    """Each process of a new or adopted replica has told the names that its GPUs have on its machine."""

    name: str
    gpus: tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True)
class GpusHeld:
    """A `Hold` is done, as far as its GPUs were free."""

    node: str


@dataclass(frozen=True, slots=True)
class Stalled:
    """A replica makes no progress in a phase. With an empty `phase`, it makes some again."""

    name: str
    phase: str


@dataclass(frozen=True, slots=True)
class Returning:
    """An active replica goes back to an earlier step, and joins again."""

    name: str


@dataclass(frozen=True, slots=True)
class MachinesChosen:
    """The user wants no replicas on some machines or GPUs, and admits others again, by host name or device."""

    excluded: frozenset[str] = frozenset()
    admitted: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class StepCommitted:
    """The run makes progress."""


@dataclass(frozen=True, slots=True)
class ScaleRequested:
    """The user wants `target` replicas, which `check_target` accepts. New ones get `shards` processes.

    Attributes:
        outdates: Whether new replicas get another `memory` than those that there are.
        seconds: The time of a pass on each replica whose time is known.
    """

    target: int
    shards: int | None = None
    outdates: bool = False
    seconds: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, slots=True)
class MachinesChecked:
    """Some machines have fallen silent, or answer again. `answering` says for each of them whether it answers."""

    answering: Mapping[str, bool]


@dataclass(frozen=True, slots=True)
class GuestArrived:
    """A guest has a replica of `width` processes, whose name is from `Membership.next_name`."""

    name: str
    width: int


ReplicaChange = ReplicaJoined | ReplicaGone | GuestArrived | Stalled | Returning | GpusTold
MachineChange = NodesSeen | MachinesChecked | Avoid | MachinesChosen | GpusHeld
MembershipEvent = MachineChange | ReplicaChange | StepCommitted | ScaleRequested


# Actions


@dataclass(frozen=True, slots=True)
class Launch:
    """Start a replica of this new name: its first process on the machine `node`, any others on `others`."""

    name: str
    node: str
    others: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Leave:
    """Let an active replica finish what it runs, then end it."""

    name: str


@dataclass(frozen=True, slots=True)
class Cancel:
    """End a replica that is still starting."""

    name: str
    reason: str = "it is not needed any more"


@dataclass(frozen=True, slots=True)
class Hold:
    """Keep new processes off these GPUs of a node, and off no others. Then report `GpusHeld`."""

    node: str
    gpus: frozenset[str]


@dataclass(frozen=True, slots=True)
class Abandon:
    """End a replica on a silent machine at once, as lost."""

    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class Note:
    """A line for the run's log."""

    text: str
    is_warning: bool = False


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Replicas cannot be kept alive: end the run with this text. Later events have no effect."""

    text: str


MembershipAction = Launch | Leave | Cancel | Abandon | Hold | Note | GiveUp
