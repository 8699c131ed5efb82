"""The large parts of work in Ray's object store: commits on their way to replicas, and slices on theirs to reducers."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import ray
from ray.exceptions import RayError

from actors.protocol.messages import Item, Reply
from actors.protocol.wire import decode_replies, encode_replies
from actors.transport import records
from actors.transport.link import Outcome
from zoray.ledger.commits import HASH_SIZE, HEADER_SIZE, read_header
from zoray.step.codecs.slices import Cut, Summary
from zoray.step.records import EncodedGradient, PassResult

POLL_INTERVAL = 0.2
"""Seconds after which a thread that waits for Ray looks whether it is still wanted."""

_INLINED = 100 << 10
"""Bytes below which Ray sends an argument within its call."""

_USUAL_LAG = 2
"""Number of the latest commits that stay stored, in a run without a delay."""

_READ_TIMEOUT = 10.0
"""Seconds for reading an object that has arrived. It may have been evicted since."""

SplitReply = tuple[bytes, dict[int, tuple[bytes, Any]]]
"""A reply to work. For the number of each result without its gradient: the record of its `Summary`, and its slices."""


class SharedCommits:
    """Puts each large commit into the object store once. A machine then fetches it once for all its replicas.

    Attributes:
        is_used: False while workers may not reach each other. Ray fetches an object from any machine that has it.
    """

    def __init__(self) -> None:
        self.is_used = True
        self._recent: dict[tuple[int, bytes], Any] = {}  # by step and hash

    def references(self, commits: bytes, delay: int) -> list[Any]:
        """Return a reference for each of some records, or none if they are small. `delay` is the run's."""
        if not (commits and self.is_used) or read_header(commits[:HEADER_SIZE])[0] < _INLINED:
            return []
        references = []
        at = 0
        while at < len(commits):
            length, step = read_header(commits[at : at + HEADER_SIZE])
            key = (step, commits[at + length - HASH_SIZE : at + length])
            if key not in self._recent:
                # After a rollback, those of later steps are cut away.
                if any(other == step for other, _ in self._recent):
                    self._recent = {other: ref for other, ref in self._recent.items() if other[0] < step}
                self._recent[key] = ray.put(commits[at : at + length])
            references.append(self._recent[key])
            at += length
        self._recent = {key: self._recent[key] for key in sorted(self._recent)[-_USUAL_LAG - delay :]}
        return references


def hold(slices: Sequence[bytes]) -> object:
    """Store slices on this machine. Return one reference to the list of theirs, which is all that the coordinator has.

    They are freed with that reference, and lost with this process.
    """
    return ray.put([ray.put(data) for data in slices])


def fetch(
    wanted: Mapping[int, tuple[object, range]], seconds: float, is_wanted: Callable[[], bool] = lambda: True
) -> dict[int, list[object]]:
    """Return some slices from each place that `hold` has made, as far as all of them arrive in time."""
    deadline = time.monotonic() + seconds
    # A reference stands for a slice with this number, or with None for the list of all.
    pending: dict[Any, tuple[int, int | None]] = {place: (key, None) for key, (place, _) in wanted.items()}
    arrived: dict[int, dict[int, object]] = {key: {} for key in wanted}
    malformed: dict[int, list[object]] = {}
    while pending and time.monotonic() < deadline and is_wanted():
        ready, _ = ray.wait(list(pending), num_returns=len(pending), timeout=POLL_INTERVAL)
        for reference in ready:
            key, number = pending.pop(reference)
            try:
                value = ray.get(reference, timeout=_READ_TIMEOUT)
            except RayError:  # its process or its machine has died
                continue
            numbers = wanted[key][1]
            if number is not None:
                arrived[key][number] = value
            elif _is_list_of_slices(value, numbers.stop):
                pending |= {value[number]: (key, number) for number in numbers}
            else:
                malformed[key] = []
    complete = (key for key, (_, numbers) in wanted.items() if len(arrived[key]) == len(numbers))
    return {key: [arrived[key][number] for number in wanted[key][1]] for key in complete} | malformed


def split_reply(items: Sequence[Item], data: bytes, cut: Cut | None) -> SplitReply:
    """Leave the gradients of a reply in the object store, in slices. Any other result stays whole."""
    if cut is None or records.is_record(data):
        return data, {}
    replies = [outcome for outcome in decode_replies("", items, data) if isinstance(outcome, Reply)]
    held = {}
    for number, reply in enumerate(replies):
        result = reply.payload
        if isinstance(result, PassResult) and (sketches := result.sketches) and sketches.sizes == cut.sizes:
            held[number] = records.write_reply(cut.summary(reply.item.step, sketches)), hold(cut.slices(sketches))
            rest = replace(result, sketches=EncodedGradient(sketches.targets, b"", b""))
            replies[number] = Reply("", reply.item, rest)
    return encode_replies(replies) if held else data, held


def with_handle(outcome: Outcome, cut: Cut | None, summary: bytes, place: object) -> Reply:
    """Return the outcome of a `split_reply`, with sketches that stand for its slices.

    Raises:
        MalformedRecord: The three parts are not those of a pass.
    """
    result = outcome.payload if isinstance(outcome, Reply) else None
    if cut and isinstance(result, PassResult) and result.sketches and isinstance(place, ray.ObjectRef):
        handle = cut.handle(outcome.item.step, result.sketches.targets, records.read_value(summary, Summary), place)
        if handle is not None:
            return Reply(outcome.replica, outcome.item, replace(result, sketches=handle))
    what = f"its reply to the {outcome.item} has a malformed summary of its slices."
    raise records.MalformedRecord(what, advice="run the same version of Zoray everywhere")


def _is_list_of_slices(value: object, least: int) -> bool:
    return isinstance(value, list) and len(value) >= least and all(isinstance(ref, ray.ObjectRef) for ref in value)
