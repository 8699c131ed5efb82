"""The coordinator's decisions: `transition(state, event, now) -> (state, actions)`, a pure function.

Timing decides only which replica runs which item, and never which numbers go into a commit. So any sequence of crashes,
delays and lost messages ends in the same ledger. `tests/simulation` checks that for thousands of sequences.

There are two exceptions, and the ledger records both: a step goes on without a site that stays away for too long
(`attendance`), and a batch may follow the number of replicas (`growth`).
"""

from __future__ import annotations

import math
from dataclasses import replace

from zoray._core.evaluation import Evaluation
from zoray._core.ledger.floor import first_kept
from zoray._core.protocol import assign, messages
from zoray._core.protocol.checks import check_while_idle, take_vote
from zoray._core.protocol.decide import MAX_SKIPPED_STEPS, add_early, close, committed, decide, drop_lost, give_up
from zoray._core.protocol.digests import compare_late_digests
from zoray._core.protocol.failures import handle_failure
from zoray._core.protocol.guests import guest_sent_nonfinite_metrics, has_stand_in, round_trip_of
from zoray._core.protocol.member import Member
from zoray._core.protocol.messages import Action, DigestValue, Event, Finish, Kind, Release, Warn, replica_owner
from zoray._core.protocol.opening import has_newcomers, open_step, set_out_work
from zoray._core.protocol.state import Phase, Result, State
from zoray._core.protocol.suspects import follow_silence, stranded_slices, take_back
from zoray._core.records import PassesLost, PassResult

_STOP_TIMEOUT = 10.0
"""Seconds that a run which is stopped waits for a snapshot. Its storage may hang."""

_RECENT = 5
"""Number of recent durations from which a replica's speed is estimated."""


def transition(state: State, event: Event, now: float) -> tuple[State, tuple[Action, ...]]:
    """Decide what the coordinator does about one event. After `Finish`, events have no effect.

    The given state is not changed. `now` is the coordinator's clock in seconds, and must not go backwards.
    """
    if state.phase is Phase.FINISHED:
        return state, ()
    state = state.copy()
    actions: list[Action] = []
    _handle(state, event, now, actions)
    while state.postponed and not state.is_writing and state.phase is not Phase.FINISHED:
        event = state.postponed[0]
        state.postponed = state.postponed[1:]
        _handle(state, event, now, actions)
    if state.silent_machines or state.suspects:
        follow_silence(state, now)
    _proceed(state, now, actions)
    if state.lingering and state.phase is not Phase.FINISHED:
        assign.release_lingering(state, actions)
    return state, tuple(actions)


def _handle(state: State, event: Event, now: float, actions: list[Action]) -> None:
    if isinstance(event, messages.Reply | messages.Failed | messages.RemoveReplica) and event.replica in state.suspects:
        take_back(state, event.replica)  # only for this event: `follow_silence` makes it a suspect again
    match event:
        case messages.StopRequested() | messages.Failed() if state.is_writing:
            # If the run ended during the write, it would report the wrong last step, and lose this step's record.
            state.postponed += (event,)
        case messages.Reply(item=item) if item.kind is Kind.DIGEST and state.phase is Phase.COMMITTING:
            # It is compared after the commit. That is usual with a delay, where a step may open with all passes done.
            state.postponed += (event,)
        case messages.Reply():
            _reply(state, event, now, actions)
        case messages.Tick():
            _tick(state, now, actions)
        case messages.CommitDurable():
            committed(state, event.step, now, actions)
        case messages.ReplicaReady():
            _ready(state, event, actions)
        case messages.ReplicaLost():
            state.expected -= {event.replica}
            state.lingering -= {event.replica}
            if assign.remove(state, event.replica):
                state.count("lost")
                actions.append(Warn(f"replica {event.replica} is lost: {event.reason}"))
        case messages.MachinesSilent(since):
            state.silent_machines = since
        case messages.ReplicaStuck(name, is_stuck) if name in state.live:
            _note_stuck(state, name, is_stuck)
        case messages.Failed():
            handle_failure(state, event, now, actions)
        case messages.StopRequested():
            _stop(state, now, actions)
        case messages.RemoveReplica(name) if name in state.members:
            state.members[name] = replace(state.members[name], draining=True)
            assign.end_items(state, name, (), actions)
        case messages.Rewound():
            _rewound(state, event, now)
        case messages.Compacted(step):
            state.floor = step
        case messages.WorkersCounted(workers):
            state.workers = workers
        case messages.GrowthRequested(grow) if pacing := state.run_settings.pacing:
            state.unsized_settings = replace(state.run_settings, pacing=replace(pacing, grow=grow))
        case messages.Computed() if event.request is state.computing:  # any other is obsolete
            state.computed = event


def _proceed(state: State, now: float, actions: list[Action]) -> None:
    """Commit the step if all its results are in, or end the run. Then give idle replicas work."""
    if not state.takes_results:
        return
    if state.silent_machines and (stranded := stranded_slices(state)):
        drop_lost(state, PassesLost(stranded, []), actions)
    assign.catch_up(state, now, actions)
    state.settings.attend(state, now, actions)
    if state.skipped >= MAX_SKIPPED_STEPS:
        give_up(state, actions)
    elif state.phase is Phase.CLOSING:
        close(state, now, actions)
    elif state.missing == 0:
        decide(state, now, actions)
    else:
        add_early(state, now, actions)
    if state.takes_results:
        assign.assign_work(state, now, actions)
        if state.has_lost_pass:
            check_while_idle(state, now, actions)


def _reply(state: State, event: messages.Reply, now: float, actions: list[Action]) -> None:
    """Validate and record a result, and update the step and the speed of its replica."""
    name = event.replica
    item = event.item
    if name not in state.members:
        # It was released, perhaps because its weights are wrong. Others have its items.
        state.count("stale")
        return
    if defect := _defect(state, event):
        state.count("failed")
        assign.release(state, name, f"its reply to the {item} is malformed, with {defect}", actions, fault=True)
        return
    if not assign.is_catch_up(item):
        _accept(state, event, now)
        assign.note_reader(state, name, item)
        if item.kind is Kind.DIGEST and item.step in state.late_digests and state.takes_results:
            compare_late_digests(state, item.step, actions)
            if name not in state.members:
                return
        _note_work(state, name, item, now)
    member = state.members[name]
    held = max(member.held, item.needed_step(state.settings.delay))
    state.members[name] = replace(member, held=held)
    if item in member.assigned:
        assign.end_item(state, name, item, now, actions)


def _note_work(state: State, name: str, item: messages.Item, now: float) -> None:
    """Note that a replica has given a result, and how long that took."""
    member = state.members[name]
    # A queued digest often arrives in one message with the previous reply, and would seem to take no time.
    last = member.items == (item,) and not (member.has_waited and item.kind is Kind.DIGEST)
    seconds = (now - member.since) / member.rounds
    pass_seconds = seconds if last and item.kind is Kind.PASS else member.pass_seconds
    times = member.times
    if last:
        times = {**times, item.kind: (*times.get(item.kind, ()), seconds)[-_RECENT:]}
        assign.note_duration(state, item.kind, seconds, member.owner)
    if item.kind is Kind.SNAPSHOT:
        state.cannot_save -= {name}
    worked = max(member.worked, item.step)
    misses = 0 if item.kind in (Kind.PASS, member.failed_kind) else member.misses  # a digest says little of passes
    state.members[name] = replace(member, worked=worked, misses=misses, pass_seconds=pass_seconds, times=times)


def _defect(state: State, reply: messages.Reply) -> str | None:
    """Describe what is malformed in a reply, or return None. All later code relies on this validation.

    A well-formed result with wrong numbers is left to `checks` and `digests`.
    """
    committer = state.settings_of(reply.item).committer
    match reply.item.kind, reply.payload:
        case Kind.PASS, PassResult() if not _is_of_a_present_step(state, reply):
            return None  # its step may have had another size, and nothing reads it
        case Kind.PASS, PassResult() as result:
            if reply.item.part not in range(len(committer.passes)):
                return "a pass that no step has"
            if not (0 <= result.apply_seconds < math.inf and 0 <= result.probe_seconds < math.inf):
                return "a time that is negative or not finite"
            if guest_sent_nonfinite_metrics(reply.replica, result):
                return "a figure that is not finite"
            return committer.defect(reply.item.part, result)
        case Kind.EVAL, Evaluation(square_sum=squares):
            return "a negative sum of squares" if squares < 0 else None
        case Kind.DIGEST | Kind.SNAPSHOT, DigestValue():
            return None
    return "the result of another kind of item"


def _is_of_a_present_step(state: State, reply: messages.Reply) -> bool:
    """Return whether a reply is for the step in progress or a step ahead, and for that step's current batch size."""
    item = reply.item
    if state.settings.delay and item.kind is Kind.PASS:
        return (item.step == state.step or item.step in state.guesses) and reply.extent == state.extent_of(item)
    return item.step == state.step


def _accept(state: State, event: messages.Reply, now: float) -> None:
    """Record a result: the first of an open item, a digest, or a vote in a check. Others only raise a counter."""
    name = event.replica
    item = event.item
    payload = event.payload
    if item.step in state.late_digests and isinstance(payload, DigestValue) and item.kind is Kind.DIGEST:
        state.late_digests[item.step] = {**state.late_digests[item.step], name: payload.digest}
    elif not _is_of_a_present_step(state, event) or not (state.takes_results or item in state.ahead):
        if item.kind is not Kind.SNAPSHOT:  # no step waits for it
            state.count("stale")
    elif item.kind is Kind.DIGEST and isinstance(payload, DigestValue):
        state.digests[name] = payload.digest
    elif state.doubted and has_stand_in(state.members, name, state.settings_of(item).owner(item)):
        state.count("stale")
    elif not assign.is_open(state, item):
        if not take_vote(state, event):
            state.count("duplicates")
    else:
        (state.early if item in state.ahead else state.results)[item] = Result(name, payload)
        if item in state.queue:
            state.queue = tuple(other for other in state.queue if other != item)
        if item.kind is Kind.EVAL:
            state.opened = now


def _ready(state: State, event: messages.ReplicaReady, actions: list[Action]) -> None:
    name = event.replica
    state.expected -= {name}
    if state.phase is Phase.REWINDING:
        actions.append(Release(name, "it was starting when the run went back to an earlier step"))
        return
    if event.step < first_kept(state.floor):
        actions.append(Release(name, "the steps that it must replay were compacted while it was starting"))
        return
    state.members[name] = Member(
        event.step,
        width=event.width,
        proven=event.proven,
        owner=replica_owner(name),
        round_trip=round_trip_of(name),
        worked=event.step,
        swept=dict.fromkeys(event.swept, 1),
    )
    state.first_timeout = max(state.first_timeout, state.members[name].round_trip.first_timeout)
    state.machines[name] = event.nodes
    state.platforms[name] = event.platform
    if state.failures:
        state.fresh |= {name}
    state.idle[name] = None
    state.comparing = state.comparing or (state.phase is Phase.PROBING and has_newcomers(state))


def _note_stuck(state: State, name: str, is_stuck: bool) -> None:
    members = state.members if name in state.members else state.suspects
    members[name] = replace(members[name], is_stuck=is_stuck)
    if is_stuck:
        state.count("overdue")


def _tick(state: State, now: float, actions: list[Action]) -> None:
    """Let idle replicas cover for stragglers. A run that is stopped waits for no stuck replica and no slow snapshot."""
    for name, member in tuple(state.members.items()) if state.stopping else ():
        is_slow_writer = member.kind is Kind.SNAPSHOT and now - state.opened > _STOP_TIMEOUT
        if is_slow_writer or (member.is_stuck and member.items):
            text = f"the run stops without the {member.items[0]}, which {name} has not finished"
            actions.append(Warn(f"{text}; the weights of {name} are not compared with the others"))
            assign.release(state, name, "the run stops", actions)
    if state.takes_results:
        assign.catch_up(state, now, actions)
        assign.assign_work(state, now, actions)
        assign.assign_late_items(state, now, actions)


def _stop(state: State, now: float, actions: list[Action]) -> None:
    new = state.step - state.started
    if state.stopping or not new:  # without a new step there are no new weights to compare
        text = f"stopped at step {state.step}" + (", without a final check of the weights" if new else "")
        state.end(Finish("stopped", state.step, text), actions)
        return
    state.stopping = True
    set_out_work(state, now)


def _rewound(state: State, event: messages.Rewound, now: float) -> None:
    state.step = event.step
    state.previous = event.previous
    state.skipped = event.skipped
    state.method_state = event.method_state
    state.pace = event.pace
    state.reached = event.reached
    state.replay_seconds = 0.0
    state.late_digests = {}
    state.early = {}
    state.unproven = {name: since for name, since in state.unproven.items() if name in state.expected}
    state.unchecked = {name: entry for name, entry in state.unchecked.items() if entry.since < event.step}
    open_step(state, now)
