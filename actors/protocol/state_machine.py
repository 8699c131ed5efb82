"""The coordinator's decisions: `transition(state, event, now) -> (state, actions)`, a pure function.

Timing decides only which replica runs which item, and never which numbers go into a commit. So any sequence of crashes,
delays and lost messages ends in the same ledger. `tests/simulation` checks that for thousands of sequences.

There are two exceptions, and the ledger records both: a step goes on without a site that stays away for too long
(`attendance`), and a batch may follow the number of replicas (`passes_per_step`).

A *review* looks at all replicas: it decides whether the step can end, and makes a new plan. Its cost grows with the
replicas and the queue, so in a large run not every reply or join gets one. Between two reviews, a replica only follows
the last plan. Each tick has a review, and so does the reply that completes a step.
"""

from __future__ import annotations

import math
from dataclasses import replace

from actors.membership.names import replica_owner
from actors.protocol import assign, messages, planner, speeds
from actors.protocol.checks import check_while_idle
from actors.protocol.decide import MAX_SKIPPED_STEPS, add_early, close, committed, decide, drop_lost, give_up
from actors.protocol.digests import compare_late_digests, inherit_unproven
from actors.protocol.failures import handle_failure
from actors.protocol.guests import guest_sent_nonfinite_metrics, has_stand_in, round_trip_of, trusted
from actors.protocol.member import Member
from actors.protocol.messages import Action, DigestValue, Event, Release, Warn
from actors.protocol.opening import has_newcomers, open_step
from actors.protocol.pairing import deferred_vote, take_vote
from actors.protocol.passes_per_step import note_loss
from actors.protocol.state import Phase, Result, State
from actors.protocol.stopping import check_before_stop, leave_stragglers, stop
from actors.protocol.suspects import follow_silence, stranded_slices
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.floor import first_kept
from zoray.step.records import Kind, PassesLost, PassResult

_REVIEWS = 16
"""A review is due when the events since the last one are 1 in this many of the replicas and queued items."""


def transition(state: State, event: Event, now: float) -> tuple[State, tuple[Action, ...]]:
    """Decide what the coordinator does about one event. After `Finish`, events have no effect.

    The given state is not changed. `now` is the coordinator's clock in seconds, and must not go backwards.
    """
    if state.phase is Phase.FINISHED:
        return state, ()
    state = state.copy()
    actions: list[Action] = []
    awaited = _awaited(state)
    _handle(state, event, now, actions)
    while state.postponed and not state.is_writing and state.phase is not Phase.FINISHED:
        postponed = state.postponed[0]
        state.postponed = state.postponed[1:]
        _handle(state, postponed, now, actions)
    state.unreviewed += 1
    if not isinstance(event, messages.Tick) or not state.missing:
        state.plan_holds_until = -math.inf
    if not isinstance(event, messages.Reply | messages.ReplicaReady) or _is_review_due(state, event, awaited):
        state.unreviewed = 0
        _review(state, isinstance(event, messages.Tick), now, actions)
    elif state.takes_results:
        planner.follow_plan(state, event.replica, now, actions)
    if state.lingering and state.phase is not Phase.FINISHED:
        assign.release_lingering(state, actions)
    return state, tuple(actions)


def _is_review_due(state: State, event: messages.Reply | messages.ReplicaReady, awaited_before: int) -> bool:
    """Return whether a reply or a join gets a review. A long queue postpones it only for a replica that has work."""
    if awaited_before and not _awaited(state):
        return True
    is_routine = isinstance(event, messages.Reply) and event.item.kind is not Kind.DIGEST
    queued = len(state.queue) if is_routine and state.plan.get(event.replica) else 0
    return state.unreviewed * _REVIEWS >= len(state.members) + queued


def _awaited(state: State) -> int:
    """Return the number of results and of votes that the step waits for."""
    return state.missing + len(state.repeating)


def _handle(state: State, event: Event, now: float, actions: list[Action]) -> None:
    match event:
        case messages.StopRequested() | messages.Failed() if state.is_writing:
            # If the run ended during the write, it would report the wrong last step, and lose this step's record.
            state.postponed += (event,)
        case messages.Reply(item=item) if item.kind is Kind.DIGEST and state.phase is Phase.COMMITTING:
            # It is compared after the commit. That is usual with a delay, where a step may open with all passes done.
            state.postponed += (event,)
        case messages.Reply():
            _reply(state, event, now, actions)
        case messages.Tick() if state.stopping:
            leave_stragglers(state, now, actions)
        case messages.CommitDurable():
            committed(state, event.step, now, actions)
        case messages.ReplicaReady():
            _ready(state, event, now, actions)
        case messages.ReplicaLost():
            state.expected -= {event.replica}
            state.lingering -= {event.replica}
            if state.status(event.replica).is_present and state.members[event.replica].owes(Kind.PASS):
                note_loss(state, now)
            if assign.remove(state, event.replica):
                state.count("lost")
                actions.append(Warn(f"replica {event.replica} is lost: {event.reason}"))
        case messages.MachinesSilent(since):
            state.silent_machines = since
            follow_silence(state, state.members, now)
        case messages.ReplicaStuck(name, is_stuck) if name in state.members:
            state.members[name] = replace(state.members[name], is_stuck=is_stuck)
            if is_stuck:
                state.count("overdue")
        case messages.Failed():
            handle_failure(state, event, now, actions)
        case messages.StopRequested():
            stop(state, now, actions)
        case messages.ReplicasStarting(owners):
            state.starting = owners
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
        case messages.NoiseMeasured(size) if pacing := state.run_settings.pacing:
            state.unsized_settings = replace(state.run_settings, pacing=replace(pacing, useful_size=size))
        case messages.Computed() if event.request is state.computing:  # any other is obsolete
            state.computed = event


def _review(state: State, is_tick: bool, now: float, actions: list[Action]) -> None:
    """Look after late digests, lost passes, idle replicas and a stop, and then let the run advance."""
    while state.uncompared and state.takes_results:
        step = min(state.uncompared)
        state.uncompared -= {step}
        if step in state.late_digests:
            compare_late_digests(state, step, actions)
    if not state.takes_results:
        return
    if state.silent_machines and (stranded := stranded_slices(state)):
        drop_lost(state, PassesLost(stranded, []), actions)
    _end_needless_trials(state)
    for name in tuple(state.idle):
        assign.catch_up(state, name, now, actions)
    state.settings.attend(state, now, actions)
    if state.stopping and state.phase is Phase.PROBING:
        check_before_stop(state, now, actions)
    if state.takes_results:
        _advance(state, is_tick, now, actions)


def _advance(state: State, is_tick: bool, now: float, actions: list[Action]) -> None:
    """Commit the step if all its results are in, or end the run. Then give replicas work."""
    if state.skipped >= MAX_SKIPPED_STEPS:
        give_up(state, actions)
    elif state.phase is Phase.CLOSING:
        close(state, now, actions)
    elif not state.stopping:
        (add_early if state.missing else decide)(state, now, actions)
    if state.takes_results:
        (planner.assign_late_items if is_tick else planner.assign_work)(state, now, actions)
        if state.has_lost_pass:
            check_while_idle(state, now, actions)


def _end_needless_trials(state: State) -> None:
    """Let each replica on trial work, if its owner has none that does on other devices. Guests cannot do all items."""
    for name, member in [(name, member) for name, member in state.members.items() if member.is_on_trial]:
        devices = set(state.devices_of(name))
        others = (other for other in trusted(state.members) if state.members[other].owner == member.owner)
        others = (other for other in others if state.status(other).gets_work)
        if not any(devices.isdisjoint(state.devices_of(other)) for other in others):
            state.members[name] = replace(member, is_on_trial=False)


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
        _note_work(state, event, now)
    member = state.members[name]
    if (held := item.needed_step(state.settings.delay)) > member.held:
        state.members[name] = replace(member, held=held)
    if item in member.assigned:
        assign.end_item(state, name, item, now, actions)


def _note_work(state: State, reply: messages.Reply, now: float) -> None:
    """Note that a replica has given a result, and how long that took."""
    item = reply.item
    member = state.members[reply.replica]
    pass_seconds = member.pass_seconds
    times = member.times
    # A queued digest often arrives in one message with the previous reply, and would seem to take no time.
    if member.items == (item,) and not (member.has_waited and item.kind is Kind.DIGEST):
        seconds = (now - member.since) / member.rounds
        assign.note_duration(state, item.kind, seconds, member.owner)
        if item.kind is Kind.PASS:
            pass_seconds = seconds
        seconds -= _catching_up(state, member, reply, seconds)
        times = speeds.with_time(state, member, item.kind, speeds.as_whole_pass(state, member, item, seconds))
    if item.kind is Kind.SNAPSHOT:
        state.cannot_save -= {reply.replica}
    worked = max(member.worked, item.step) if item.kind is Kind.PASS else member.worked
    misses = 0 if item.kind in (Kind.PASS, member.failed_kind) else member.misses  # a digest says little of passes
    state.members[reply.replica] = replace(
        member,
        times=times,
        worked=worked,
        misses=misses,
        pass_seconds=pass_seconds,
        is_on_trial=member.is_on_trial and item.kind is not Kind.PASS,
    )


def _catching_up(state: State, member: Member, reply: messages.Reply, seconds: float) -> float:
    """Return the part of a round's seconds that went into more commits than one. An idle replica would seem slow."""
    commits = reply.item.needed_step(state.settings.delay) - member.held
    if commits < 2 or not isinstance(reply.payload, PassResult):
        return 0.0
    return min(seconds, reply.payload.apply_seconds) * (1 - 1 / commits)


def _defect(state: State, reply: messages.Reply) -> str | None:
    """Describe what is malformed in a reply, or return None. All later code relies on this validation.

    A well-formed result with wrong numbers is left to `checks` and `digests`.
    """
    deferred = deferred_vote(state, reply)
    committer = deferred.committer if deferred else state.settings_of(reply.item).committer
    match reply.item.kind, reply.payload:
        case Kind.PASS, PassResult() if not (deferred or _is_of_a_present_step(state, reply)):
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
        state.uncompared |= {item.step}
    elif deferred := deferred_vote(state, event):
        state.deferred[name] = deferred._replace(own=Result(name, payload))
    elif not _is_of_a_present_step(state, event) or not (state.takes_results or item in state.ahead):
        if item.kind is not Kind.SNAPSHOT:  # no step waits for it
            state.count("stale")
    elif item.kind is Kind.DIGEST and isinstance(payload, DigestValue):
        state.digests[name] = payload.digest
    elif state.doubted and has_stand_in(state.present, name, state.settings_of(item).owner(item)):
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


def _ready(state: State, event: messages.ReplicaReady, now: float, actions: list[Action]) -> None:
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
        stages=event.stages,
        joined=state.step,
        is_on_trial=event.is_on_trial and not state.settings.keeps_batches,
        probation=None if state.distrusted.isdisjoint(event.nodes) else 0,
    )
    state.first_timeout = max(state.first_timeout, state.members[name].round_trip.first_timeout)
    state.machines = {**state.machines, name: event.nodes}
    state.devices = {**state.devices, name: event.devices}
    inherit_unproven(state, name)
    state.platforms = {**state.platforms, name: event.platform}
    if state.failures:
        state.fresh |= {name}
    state.idle[name] = None
    follow_silence(state, [name], now)
    state.comparing = state.comparing or (state.phase is Phase.PROBING and has_newcomers(state))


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
    state.deferred = {}
    state.missed_check = frozenset()
    state.guesses = {}
    state.contributions = ()
    state.unproven = {name: since for name, since in state.unproven.items() if name in state.expected}
    state.unchecked = {name: entry for name, entry in state.unchecked.items() if entry.since < event.step}
    state.self_checked = {device: since for device, since in state.self_checked.items() if since < event.step}
    open_step(state, now)
