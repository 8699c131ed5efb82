"""What a lead and its guests write into their mailboxes (`zoray.ledger.store.mail`), and when they read them.

Each message is the whole state of its writer: the lead's has all orders that are not answered, and a guest's has the
answers to all orders that it last saw. So a message may be lost, repeated or overwritten, and a new lead needs nothing
of the last. Both are records (`actors.transport.records`), and neither side trusts the other's.

A large request or reply is an object of its own, which is written once, and before the message that refers to it.
"""

from __future__ import annotations

import math
import re
from collections import deque
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from pydantic import Field

from actors.transport import records
from zoray.ledger.store.mail import GUESTS, ORDERS, REPLIES

CURRENT = f"{ORDERS}/current"

MAX_SIZE = 64 << 20
MAX_OUTBOX = 8 << 20
"""Bytes of the orders, and of an outbox."""

MAX_INLINE = 256 << 10
"""Bytes of a reply in an outbox. A larger one is stored, which costs each side one more request."""

MAX_PARCEL = 4 << 30
"""Bytes of a record with the run's trainable file."""

MAX_PROCESSES = 1024
"""Processes of one `zoray join`."""

HEARTBEAT = 10.0
"""Seconds after which each side writes, even if nothing has changed."""

SILENCE = 25.0
"""Seconds without a new message after which the other side counts as gone."""

NAME = r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?"
"""Pattern of a guest's name."""

_SESSION = "[0-9a-f]{16}"
_OUTBOX = re.compile(f"{NAME}/{_SESSION}")
_REPLY = re.compile(rf"(?P<name>{NAME})/{REPLIES}/\.?(?P<session>{_SESSION})-(?P<order>[0-9]{{1,19}})-[0-9a-f.]+")
"""The name of a stored reply, or of its draft in a folder."""

_Count = Annotated[int, Field(ge=0, lt=2**63)]
_ReplicaName = Annotated[str, Field(pattern=r"^r[0-9]{1,18}(@[a-z0-9-]{1,20})?$")]


@dataclass(frozen=True)
class Order:
    """A request to one replica of a guest. A replica runs its orders in the order in which the lead lists them.

    Attributes:
        number: Id that no other order has, also of another lead.
        replica: The guest's own name for the replica.
        requests: One record, or work items without commits.
        parcel: Name in `orders/` of a large record, in place of `requests`.
        step, head: Step to which the replica first follows the ledger, and the hash of the commit before that step.
            In a run with a delay, the replica may be further already.
    """

    number: _Count
    replica: _ReplicaName
    requests: tuple[bytes, ...] = ()
    parcel: Annotated[str, Field(pattern="^[0-9a-f]*$")] = ""
    step: _Count = 0
    head: bytes = b""


@dataclass(frozen=True)
class GuestOrders:
    """What the lead says to one guest.

    Attributes:
        dismissed: Replicas that the guest must replace, each with the reason.
        refusal: Why the guest is turned away, or empty.
    """

    orders: tuple[Order, ...] = ()
    dismissed: dict[str, str] = field(default_factory=dict)
    refusal: str = ""


@dataclass(frozen=True)
class Orders:
    """The lead's message.

    Attributes:
        token: Random text, so that no two messages are equal.
        guests: What it says to each guest, by NAME/SESSION.
        status: A `RunStatus` as a record, which guests show.
        is_last: Whether the lead writes no more.
    """

    token: str
    guests: dict[str, GuestOrders]
    status: bytes
    is_last: bool = False


@dataclass(frozen=True)
class Answer:
    """What came of an order.

    Attributes:
        replies: A record for each process, or the outcomes of the first work items.
        reports: A `ProcessReport` for each process, from time to time.
        error: The record of an error after which the replica cannot go on, or empty.
        stored: Bytes of each reply that is at `reply_of`, by its index. Its place in `replies` is empty.
    """

    number: _Count
    replies: tuple[bytes, ...] = ()
    reports: tuple[bytes, ...] = ()
    error: bytes = b""
    stored: dict[_Count, _Count] = field(default_factory=dict)

    @property
    def size(self) -> int:
        """Return its bytes, without those of stored replies."""
        return sum(map(len, (*self.replies, *self.reports, self.error)))


@dataclass(frozen=True)
class Outbox:
    """A guest's message.

    Attributes:
        replicas: Number of processes of each of its replicas.
        farewell: Why the guest has left, or empty while it stays.
        progress: For the replicas that load, the number of their lines of progress so far, and the latest.
        standing: For the replicas that make no progress, where each of their processes is.
    """

    sequence: _Count
    replicas: dict[_ReplicaName, Annotated[int, Field(ge=1, le=MAX_PROCESSES)]]
    answers: tuple[Answer, ...] = ()
    farewell: str = ""
    progress: dict[_ReplicaName, tuple[_Count, str]] = field(default_factory=dict)
    standing: dict[_ReplicaName, list[str]] = field(default_factory=dict)


class AskDtype(records.Request[str], method="choose_dtype"):
    """`ChooseDtype` for a guest, which takes no configuration from its lead."""


class AwaitLoad(records.Request[None], method="load"):
    """`Load` for a guest, which decides itself what it loads."""

    dtype: Annotated[str, Field(pattern="^(float32|bfloat16|float16)$")]


GUEST_REQUESTS = (AskDtype, AwaitLoad, records.MakeTrainableFile, records.Identify, records.Join, records.GetPosition)
"""All records that a guest obeys. None of them names a path or code."""


def is_outbox(name: str) -> bool:
    """Return whether a name below `guests/` is NAME/SESSION."""
    return _OUTBOX.fullmatch(name) is not None


def outbox_of(guest: str) -> str:
    """Return the mailbox of NAME/SESSION."""
    return f"{GUESTS}/{guest}"


def reply_of(guest: str, order: int, index: int) -> str:
    """Return where NAME/SESSION stores a reply to an order. So no message of a guest names an object."""
    name, _, session = guest.partition("/")
    return f"{GUESTS}/{name}/{REPLIES}/{session}-{order}-{index}"


class StoredReply(NamedTuple):
    """The NAME/SESSION that has stored a reply, and the number of its order."""

    guest: str
    order: int


def stored_reply(name: str) -> StoredReply | None:
    """Return whose reply a name below `guests/` is, or None if it is no reply."""
    match = _REPLY.fullmatch(name)
    return StoredReply(f"{match['name']}/{match['session']}", int(match["order"])) if match else None


def read_outbox(data: bytes) -> Outbox:
    """Return a guest's message, or raise `MalformedRecord`."""
    if len(data) > MAX_OUTBOX:
        raise records.MalformedRecord(f"The message has more than {MAX_OUTBOX >> 20} MiB.")
    outbox = records.read_value(data, Outbox, records.untrusted(MAX_PROCESSES * 16))
    if sum(outbox.replicas.values()) > MAX_PROCESSES:
        raise records.MalformedRecord(f"The message names more than {MAX_PROCESSES} processes.")
    if any(index >= len(answer.replies) for answer in outbox.answers for index in answer.stored):
        raise records.MalformedRecord("The message has a stored reply without a place in its answer.")
    return outbox


def read_orders(data: bytes) -> Orders:
    """Return the lead's message, or raise `MalformedRecord`."""
    return records.read_value(data, Orders, records.untrusted(MAX_PROCESSES * 16))


class Polls:
    """Times the polls for a message by how long the recent ones took. Each poll is a request, and each pause is lost.

    Args:
        least: Seconds between two polls, at least.
        growth: Pause as a share of the time by which the message is overdue.
    """

    def __init__(self, least: float, growth: float) -> None:
        self._least = least
        self._growth = growth
        self._waits: deque[float] = deque(maxlen=3)
        self._began = 0.0
        self._scale = 1.0
        self._missed: float | None = None

    def begin(self, now: float, scale: float = 1.0) -> None:
        """Begin to wait for a message, which should take `scale` times the usual."""
        self._began = now
        self._scale = scale
        self._missed = None

    @property
    def expected(self) -> float:
        """Return the seconds after which the message should be there."""
        return 0.98 * self._scale * min(self._waits, default=0.0)

    def next_poll(self, longest: float, longest_before: float = math.inf) -> float:
        """Return the time of the next poll.

        Args:
            longest: Most seconds between two polls once the message is overdue.
            longest_before: The same before it is due.
        """
        expected = self._began + self.expected
        if self._missed is None or self._missed < expected:
            return min(expected, (self._began if self._missed is None else self._missed) + longest_before)
        return self._missed + max(self._least, min(longest, self._growth * (self._missed - expected)))

    def missed(self, at: float) -> None:
        """Note a poll, which began at this time and found nothing."""
        if at >= self._began:
            self._missed = at

    def arrived(self) -> None:
        """Note that the message is there. If the first poll found it, it may have come much earlier."""
        wait = 0.7 * self.expected if self._missed is None else self._missed - self._began
        self._waits.append(wait / self._scale)
