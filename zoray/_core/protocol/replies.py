"""Whether a reply has the form that its item calls for. Whatever reads results later relies on that.

A plausible result with wrong numbers is a matter for `checks` and `digests`.
"""

from __future__ import annotations

import math

from zoray._core.evaluation import Evaluation
from zoray._core.protocol.messages import DigestValue, Kind, Reply
from zoray._core.protocol.state import State
from zoray._core.records import PassResult


def defect_of(state: State, reply: Reply) -> str | None:
    """Say what is malformed in a reply, or return None."""
    match reply.item.kind, reply.payload:
        case Kind.PASS, PassResult() as result:
            return _of_pass(state, reply.item.part, result)
        case Kind.EVAL, Evaluation(square_sum=squares):
            return "a negative sum of squares" if squares < 0 else None
        case Kind.DIGEST | Kind.SNAPSHOT, DigestValue():
            return None
    return "the result of another kind of item"


def _of_pass(state: State, part: int, result: PassResult) -> str | None:
    if part not in range(len(state.passes)):
        return "a pass that no step has"
    if not all(0 <= seconds < math.inf for seconds in (result.apply_seconds, result.probe_seconds)):
        return "a time that is negative or not finite"
    return state.settings.committer.defect(part, result)
