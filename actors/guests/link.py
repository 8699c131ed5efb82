"""The lead's link to a guest's replica. Whatever comes back is checked, since the guest may be anybody."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import Protocol, cast

from pydantic import TypeAdapter

from actors.membership.names import replica_guest
from actors.protocol.member import THROUGH_STORE
from actors.protocol.messages import Failed, Item
from actors.protocol.wire import CLASS_COUNT, decode_reply, encode_request
from actors.transport import records
from actors.transport.link import Link, Outcome
from actors.transport.mail import MAX_INLINE, MAX_PARCEL, Answer, AskDtype, AwaitLoad, Order
from actors.transport.records import HandshakeReply, MalformedRecord, ProcessReport, Request
from zoray.errors import ResourceError, RunError, ZorayError, reason
from zoray.ledger.commits import HASH_SIZE, HEADER_SIZE, SLOPE_BLOCK, read_header
from zoray.ledger.framing import encode_header
from zoray.ledger.header import Header, recorded_ranks
from zoray.ledger.store.lock import Term
from zoray.run.identity import check_header
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.schema.plan import Extent
from zoray.schema.sites import guest_sites
from zoray.step.codecs.slices import Cut
from zoray.step.recipe import make_recipe
from zoray.step.records import Kind

_MEMORY_KINDS = ("resident", "peak", "reserved", records.GATHERED)
"""What a report may name. Each kind is a series in Prometheus."""

_RECORDS_SIZE = 8 << 20
_REPORT_SIZE = 1 << 20
"""Bytes of the records that answer a request, and of the reports in an answer. Parsing them takes time and memory."""

_OWN_FORMAT_SIZE = 32 << 20
"""Bytes that a pass may always have with a user's optimizer or estimator, whose commits may be far smaller."""

_FAILURE_SIZE = 16 << 10
"""Bytes of a failure, which is the longest reply to an item that is no pass, but for counts by class."""

_MOST = 2**53
_UNTRUSTED = records.untrusted(most_entries=64)


class Mailbox(Protocol):
    """What a link needs of its guest's mailbox."""

    async def exchange(self, order: Order, most_replies: int, most_bytes: int) -> Answer:
        """Send an order, whose number is still to be set. A replica's answers return in the order of these calls.

        Args:
            most_replies, most_bytes: Number of replies beyond which none is fetched, and their size together.

        Raises:
            ConnectionError: The guest is gone.
            MalformedRecord: Its stored replies are too many or too large, or are not as it says.
            ResourceError: One of them is missing.
        """

    def dismiss(self, replica: str, reason: str, fault: bool) -> None:
        """Tell the guest to replace a replica."""

    def take_progress(self, replica: str) -> list[str]:
        """Return a replica's latest line of progress, if it is new."""

    def standstill(self, replica: str) -> list[str] | None:
        """Return where a replica's processes are, if the guest says that it makes no progress."""

    def turn_away(self, reason: str) -> None:
        """End all of the guest's replicas, and tell it to leave."""


class GuestLink(Link):
    """The guest starts the processes, loads its own files, and reads the commits from the ledger.

    Attributes:
        own_name: The guest's name for the replica.
    """

    reported = (ConnectionError,)
    round_trip = THROUGH_STORE

    def __init__(
        self, name: str, nodes: tuple[str, ...], config: RunConfig, term: Term, mailbox: Mailbox, own_name: str
    ) -> None:
        super().__init__(name, nodes, config, term)
        self.may_found = replica_guest(name) in {term.guest, *guest_sites(config.sites)}
        self.own_name = own_name
        self._mailbox = mailbox
        self._most_bytes = {Kind.PASS: 0}
        self._reports: list[list[ProcessReport]] = []

    async def claim(self) -> None:
        pass

    def release(self, *, healthy: bool) -> None:
        if self.reason:  # at the end of a term there is none, and the next lead wants the replica as it is
            self._mailbox.dismiss(self.own_name, self.reason, fault=not healthy)

    def refuse(self, error: ZorayError) -> None:
        if not isinstance(error, ResourceError):  # its next replica would be the same
            self._mailbox.turn_away(error.what if error.advice is None else f"{error.what} ({error.advice})")

    def checked(self, reply: HandshakeReply, config: RunConfig, recorded: Header | None) -> HandshakeReply:
        """Leave out the header, whose size a stranger decides, and what would change how others are checked."""
        check_guest(reply, config, recorded, f"replica {self.name}")
        return replace(reply, header=cast(Header, {}), base_checksum="", platform="")

    async def missing_files(self, paths: list[str]) -> list[str]:
        return []

    async def take_progress_notes(self) -> list[str]:
        return self._mailbox.take_progress(self.own_name)

    async def standstill(self) -> list[str] | None:
        places = self._mailbox.standstill(self.own_name)
        return None if places is None else [" ".join(place.split()) for place in places[: len(self.nodes)]]

    async def choose_dtype(self) -> str:
        (dtype,) = await self._ask(AskDtype(), 1)
        if dtype not in ("float32", "bfloat16", "float16"):
            raise MalformedRecord(f"{dtype!r:.40} is no dtype.")
        return dtype

    async def load(self, name: str, config: RunConfig, snapshots: str, data_digest: str = "") -> None:
        await self._ask(AwaitLoad(config.dtype), 1)

    async def send(self, rank: int, request: bytes) -> bytes:
        """Have all processes run a record, and return the reply of one."""
        order = Order(0, self.own_name, (request,))
        return (await self._exchange(order, len(self.nodes), _RECORDS_SIZE)).replies[rank]

    async def ask[Result](self, request: Request[Result]) -> list[Result]:
        if isinstance(request, records.Join):
            self._most_bytes[Kind.PASS] = most_pass_bytes(self.config, request.header)
            self._most_bytes[Kind.EVAL] = most_evaluation_bytes(self.config, request.header)
        if not isinstance(request, records.CatchUp):
            return await self._ask(request, len(self.nodes))
        order = _following(Order(0, self.own_name), request.commits)
        await self._exchange(order, 0, 0)
        return [cast(Result, order.step)]

    async def run_items(
        self, items: Sequence[Item], commits: bytes, extent: Extent | None, cut: Cut | None = None
    ) -> tuple[list[Outcome], int]:
        """Send all items in one order. A guest that leaves answers only the first of them."""
        order = Order(0, self.own_name, tuple(encode_request(item, b"", extent) for item in items))
        most_bytes = sum(self._most_bytes.get(item.kind, _FAILURE_SIZE) for item in items)
        answer = await self._answer(_following(order, commits), len(items), most_bytes)
        try:
            if not 0 < len(answer.replies) <= len(items):
                raise MalformedRecord(f"{len(answer.replies)} replies do not answer {len(items)} items.")
            pairs = zip(items, answer.replies, strict=False)
            outcomes = [_printable(decode_reply(self.name, item, data)) for item, data in pairs]
            self._take_reports(answer.reports)
        except RunError as error:
            self.refuse(error)
            raise
        return outcomes, answer.size

    async def reports(self) -> list[list[ProcessReport]]:
        """Return the reports that have come along with answers. Asking for one would cost a round trip."""
        reports = self._reports
        self._reports = []
        return reports

    async def _ask[Result](self, request: Request[Result], count: int) -> list[Result]:
        most_bytes = MAX_PARCEL if isinstance(request, records.MakeTrainableFile) else _RECORDS_SIZE
        answer = await self._exchange(Order(0, self.own_name, (records.write_request(request),)), count, most_bytes)
        if answer.size > most_bytes:
            raise MalformedRecord(f"The answer has {answer.size:,} bytes.")
        return await asyncio.to_thread(
            lambda: [records.read_reply(request, data, _UNTRUSTED) for data in answer.replies]
        )

    async def _exchange(self, order: Order, count: int, most_bytes: int) -> Answer:
        answer = await self._answer(order, count, most_bytes)
        if len(answer.replies) != count:
            raise MalformedRecord(f"The answer has {len(answer.replies)} replies, and not {count}.")
        return answer

    async def _answer(self, order: Order, most_replies: int, most_bytes: int) -> Answer:
        try:
            answer = await self._mailbox.exchange(order, most_replies, most_bytes)
            if answer.error:
                raise records.read_error(answer.error, _UNTRUSTED)
        except MalformedRecord as error:
            self.refuse(error)
            raise
        return answer

    def _take_reports(self, encoded: tuple[bytes, ...]) -> None:
        if not encoded:
            return
        if len(encoded) != len(self.nodes) or sum(map(len, encoded)) > _REPORT_SIZE:
            raise MalformedRecord("The answer does not have one report of the usual size for each process.")
        reports = [records.read_value(data, ProcessReport, _UNTRUSTED) for data in encoded]
        known = [{kind: size for kind, size in report.memory.items() if kind in _MEMORY_KINDS} for report in reports]
        latest = [report._replace(memory=memory) for report, memory in zip(reports, known, strict=True)]
        self._reports = [*self._reports[-3:], latest]


def most_pass_bytes(config: RunConfig, header: Header) -> int:
    """Return a size that the reply to no pass of a run exceeds. It is about that of a commit."""
    ranks = recorded_ranks(header) if "sketches" in header else ()
    weights = sum(math.ceil(rows * cols / SLOPE_BLOCK) * SLOPE_BLOCK for rows, cols in ranks)
    size = make_recipe(config).codec.commit_bytes(weights) + MAX_INLINE  # for its figures and statistics
    has_own_format = ":" in config.optimizer or config.estimator not in ("spsa", "backprop")
    return max(size, _OWN_FORMAT_SIZE) if has_own_format else size


def most_evaluation_bytes(config: RunConfig, header: Header) -> int:
    """Return a size that no reply to an evaluation exceeds. It has a count for each row, or three for each label."""
    if not config.task.classifies:
        return _FAILURE_SIZE
    # A batch of more than `rows_read` has at most 1,024 rows, whose counts are shorter than a failure.
    return _FAILURE_SIZE + CLASS_COUNT.size * max(config.rows_read, 3 * (header["labels"]["num_labels"] or 0))


def check_guest(reply: HandshakeReply, config: RunConfig, recorded: Header | None, who: str) -> None:
    """Raise a `ZorayError` unless a ledger could begin with a handshake, and it fits the `recorded` one."""
    numbers = (reply.weights, reply.trainable, reply.eval_batches, reply.rows, reply.tokens_per_example)
    try:
        if not all(math.isfinite(number) and 0 <= number < _MOST for number in numbers):
            raise ValueError("a size is out of range")
        _header().validate_python(reply.header)
        encode_header(reply.header)
        if encode_header(reply.header["mathematics"]) != encode_header(fixed_keys(config)):
            raise ValueError("its header has other keys than the run")
        if reply.header["run_seed"] != config.seed or ("privacy" in reply.header) != (config.privacy is not None):
            raise ValueError("its header has another seed, or other privacy")
        make_recipe(config).for_ledger(reply.header)
    except Exception as error:
        raise MalformedRecord(f"The handshake of {who} is malformed: {reason(error)}.") from error
    check_header(reply.header, reply.identity, config, who)
    if recorded is not None:
        site = recorded.get("sites", {}).get(config.site or "")
        of_site: Header = {**recorded, "identity": {**recorded["identity"], "data": site["data"]}} if site else recorded
        check_header(of_site, reply.identity, config, who)


@cache
def _header() -> TypeAdapter[Header]:
    return TypeAdapter(Header)


def _following(order: Order, commit: bytes) -> Order:
    """Return the order with the place in the ledger that the record of a commit leads to. Step 0 has none."""
    if not commit:
        return order
    _, step = read_header(commit[:HEADER_SIZE])
    return replace(order, step=step + 1, head=commit[-HASH_SIZE:])


def _printable(outcome: Outcome) -> Outcome:
    if not isinstance(outcome, Failed):
        return outcome
    advice = outcome.advice and records.printable(outcome.advice)
    return replace(outcome, reason=records.printable(outcome.reason) or "no reason", advice=advice)
