"""What a fleet leaves to guests, and the check of a guest's handshake before anything rests on it."""

from __future__ import annotations

import math
from functools import cache

from pydantic import TypeAdapter

from zoray._core.ledger.header import Header
from zoray._core.ledger.log import encode_header
from zoray._core.recipe import make_recipe
from zoray._core.run.identity import check_header
from zoray._core.schema import RunConfig
from zoray._core.schema.fixed import fixed_keys
from zoray._core.schema.sites import guest_sites
from zoray._core.store.lock import Term
from zoray._core.transport.records import HandshakeReply, MalformedRecord
from zoray.errors import reason

_MOST = 2**53


def left_to_guests(config: RunConfig, term: Term) -> frozenset[str]:
    """Return the owners for which a coordinator starts no replicas. A guest that leads starts its own, as before."""
    return frozenset(config.sites or ("",)) if term.guest else guest_sites(config.sites)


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
