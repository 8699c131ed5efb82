"""Opening a step: deciding its batch size, its items, and whether it writes a snapshot or compares digests."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

from actors.protocol.ahead import look_ahead
from actors.protocol.assign import deadline, is_late
from actors.protocol.digests import disputing
from actors.protocol.guests import awaited
from actors.protocol.member import Status
from actors.protocol.messages import Item
from actors.protocol.passes_per_step import passes_of
from actors.protocol.settings import Settings
from actors.protocol.state import Phase, State
from actors.protocol.suspects import expected_back
from zoray.ledger.commits import Pace
from zoray.step.pacing.pace import completes_interval
from zoray.step.records import Kind

_DIGEST_SHARE = 0.002
"""Share of the time that may go into comparing the weights of all replicas. A step waits for the slowest of them."""

_LEAST_REPLAY = 1.0
"""Without `save_steps`, a snapshot is written when it saves a new replica at least this many seconds of replay."""

_LONG_REPLAY = 5.0
"""A snapshot must also save ten times the time of writing it, or these seconds and twice the time of writing it."""


def initial_state(
    settings: Settings,
    next_step: int,
    previous: bytes,
    *,
    skipped: int = 0,
    method_state: tuple[float, ...] = (),
    now: float = 0.0,
    secret: str = "",
    pace: Pace | None = None,
    workers: Mapping[str, int] | None = None,
    reached: int = 0,
) -> State:
    """Return the state of a coordinator that starts or resumes. `State` describes the keywords.

    Args:
        next_step: First step that is not in the ledger.
        previous: Hash of the last commit, or of the ledger's header.
    """
    state = State(settings, next_step, previous, skipped, method_state, started=next_step, secret=secret, pace=pace)
    state.workers = workers or {}
    state.reached = reached
    open_step(state, now)
    return state


def open_step(state: State, now: float) -> None:
    """Decide the batch size of `state.step`, and queue its items. The size stays until a commit or a rewind."""
    _size_step(state, now)
    set_out_work(state, now)


def set_out_work(state: State, now: float) -> None:
    """Queue the items of `state.step`: evaluation and snapshot first, because they take longest.

    After the last step, and when the run is stopped, there are no passes, and every replica gives its digest.
    """
    settings = state.settings
    step = state.step
    closing = state.stopping or state.is_complete
    items: list[Item] = []
    evaluating = not state.stopping and (settings.evaluates(step, state.pace) or settings.has_interim(step, state.pace))
    if evaluating:
        items += [Item(Kind.EVAL, step, batch) for batch in range(settings.eval_batches)]
    saving = not state.stopping and _snapshot_is_due(state, now)
    if saving:
        state.replay_seconds = 0.0
        items.append(Item(Kind.SNAPSHOT, step))
    if not closing:
        items += [Item(Kind.PASS, step, number) for number in range(len(settings.committer.passes))]
    state.phase = Phase.CLOSING if closing else Phase.PROBING
    # New replicas will start from a snapshot, so its writer's weights must be compared with the others'.
    state.comparing_all = closing or saving or _comparison_is_due(state, now) or bool(disputing(state))
    state.comparing = state.comparing_all or has_newcomers(state)
    state.agreed = None
    state.update = None
    if state.comparing_all:
        state.compared = now
    state.opened = now
    state.queue = tuple(items)
    state.work = frozenset(items)
    state.plan = {}
    state.results = {}
    state.failures = {}
    state.too_small = {}
    state.fresh = frozenset()
    state.nonfinite = {}
    state.owing = frozenset()
    state.cleared = frozenset()
    state.doubted = frozenset()
    state.digests = {}
    state.checked = False
    state.has_lost_pass = False
    state.due = frozenset()
    state.votes = {}
    state.contested = {}
    state.slight = {}
    state.asked = {}
    state.repeating = {}
    state.computing = None
    state.computed = None
    if settings.delay:
        look_ahead(state, now)
    state.left_out = frozenset()


def _size_step(state: State, now: float) -> None:
    """Decide the size of `state.step`, and fit the settings to it."""
    settings = state.run_settings
    if settings.pacing is not None:
        state.unsized_settings = settings
    passes = passes_of(state, state.step, now)
    state.stride, state.settings = settings.sized(state.step, state.pace, passes, state.reached)


def has_newcomers(state: State) -> bool:
    """Return whether there is a replica whose weights have not been compared with another's since it joined."""
    members = state.present.values()
    return len(members) > 1 and any(not member.proven and not member.owes(Kind.DIGEST) for member in members)


def is_save_step(state: State) -> bool:
    """Return whether `save_steps` keeps a snapshot of the step in progress. As in transformers, it keeps the last."""
    interval = state.settings.save_steps
    return interval is not None and (state.is_complete or completes_interval(state.step, state.pace, interval))


def awaits_snapshot(state: State, now: float) -> bool:
    """Return whether the commit should wait for a snapshot that is being written. It waits up to a pass's timeout.

    No snapshot begins while another is being written. With a delay, the next steps may take no time, because their
    passes are done already. So without this wait, a step of `save_steps` or an evaluated step among them would get no
    snapshot.
    """
    settings = state.settings
    eval_steps = settings.eval_steps or settings.interim_steps
    intervals = (settings.save_steps, eval_steps if settings.saves_results else None)
    if not any(interval and interval - state.progress % interval <= settings.delay for interval in intervals):
        return False
    writers = (member for member in state.present.values() if member.owes(Kind.SNAPSHOT))
    return any(now - member.since <= deadline(state, Kind.PASS, member.owner) for member in writers)


def keeps_snapshot(state: State) -> bool:
    """Return whether the user expects a snapshot of the step in progress, which does not only shorten a replay."""
    settings = state.settings
    if settings.saves_results and state.step and (state.is_complete or settings.evaluates(state.step, state.pace)):
        return True
    return settings.save_steps is not None and completes_interval(state.step, state.pace, settings.save_steps)


def _snapshot_is_due(state: State, now: float) -> bool:
    members = [member for member in awaited(state.present).values() if member.status is not Status.STUCK]
    writers = sum(member.owes(Kind.SNAPSHOT) for member in members)
    may_be_best = state.settings.saves_results and state.step and state.settings.has_interim(state.step, state.pace)
    if may_be_best or keeps_snapshot(state):  # a single writer that is still busy does not keep two others from it
        return state.is_complete or (not state.expected and writers <= (len(members) > 2))
    if state.settings.save_steps is not None or state.replay_seconds < _LEAST_REPLAY:
        return False
    confirming = sum(member.status.is_sound and not is_late(state, member, now) for member in members)
    if not state.is_complete and (writers or state.expected or confirming < min(2, len(members))):
        return False
    if len(members) < 2 and expected_back(state, now):  # the step would wait for the suspect's digest
        return False
    saving = median(state.durations.get(Kind.SNAPSHOT, (0.0,)))
    return state.replay_seconds >= max(min(10 * saving, _LONG_REPLAY), 2 * saving)


def _comparison_is_due(state: State, now: float) -> bool:
    seconds = state.durations.get(Kind.DIGEST, ())
    if len(state.present) < 2 or not seconds:
        return False
    return (now - state.compared) * _DIGEST_SHARE > median(seconds)
