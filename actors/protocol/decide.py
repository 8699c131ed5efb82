"""The end of a step: making its commit, and reporting it. Also the end of the run."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from functools import partial

from actors.membership.names import replica_guest
from actors.protocol.assign import discard_results, queue_again, release
from actors.protocol.checks import check_passes, note_unchecked
from actors.protocol.digests import awaits_digest, compare_digests, keep_digests, missed_digests
from actors.protocol.guests import has_stand_in
from actors.protocol.messages import Action, AppendCommit, Finish, Item, Report, StepRecord, Warn
from actors.protocol.nonfinite import repeat_nonfinite
from actors.protocol.opening import awaits_snapshot, is_save_step, keeps_snapshot, open_step
from actors.protocol.state import Phase, Result, State
from actors.protocol.suspects import expected_back
from zoray.errors import NumericsError, shorten
from zoray.ledger.evaluation import LOSS, Evaluation
from zoray.step.records import AWAITED, EncodedGradient, Kind, PassesLost, PassResult, Step

MAX_SKIPPED_STEPS = 5
"""Steps in a row without a finite loss that end the run."""

COUNTED_STEPS = 10
"""Number of recent steps over which each replica's share of the passes is counted."""


def add_early(state: State, now: float, actions: list[Action]) -> None:
    """Sum the passes that have arrived, in a thread, so that little is left to do after the last one."""
    committer = state.settings.committer
    if state.settings.offloads and committer.adds_early:
        results = _pass_results(state)
        try:
            # The first input distinguishes this computation from that of the commit, which may have the same results.
            state.compute([add_early, *results], partial(committer.add_early, results), now, actions)
        except PassesLost as error:
            drop_lost(state, error, actions)


def decide(state: State, now: float, actions: list[Action]) -> None:
    """Make the commit from all results, unless a digest or a check shows that one of their senders is faulty."""
    try:
        _decide(state, now, actions)
    except PassesLost as error:
        drop_lost(state, error, actions)


def drop_lost(state: State, error: PassesLost, actions: list[Action]) -> None:
    """Queue again the passes whose gradients could not be fetched or are malformed. Release the senders of the latter.

    A large gradient stays with its replica until it is summed, and is lost if that replica ends. A check that needed it
    starts over. With a delay, the same replica's passes of later steps run again too.
    """

    def is_among(result: Result, messages: Sequence[EncodedGradient]) -> bool:
        return isinstance(result.payload, PassResult) and any(result.payload.sketches is one for one in messages)

    unusable = [*error.lost, *error.malformed]
    results = [*state.results.values(), *(vote for votes in state.votes.values() for vote in votes)]
    for name in sorted({result.replica for result in results if is_among(result, error.malformed)}):
        if name in state.members:
            state.count("failed")
            release(state, name, f"its gradient for step {state.step + 1} is malformed", actions, fault=True)
    for item, votes in tuple(state.votes.items()):
        if any(is_among(vote, unusable) for vote in votes):
            del state.votes[item]
            state.due |= {vote.replica for vote in votes}
    dropped = {item: result.replica for item, result in state.results.items() if is_among(result, unusable)}
    ended = set(dropped.values()) - state.present.keys()
    dropped |= {item: result.replica for item, result in state.early.items() if result.replica in ended}
    for item in dropped:
        del (state.early if item in state.early else state.results)[item]
    queue_again(state, sorted(dropped))
    state.computing = None
    if dropped:
        names = shorten(sorted(set(dropped.values())))
        actions.append(
            Warn(f"step {state.step + 1}: passes of {names} run again, because their gradients cannot be read")
        )


def _decide(state: State, now: float, actions: list[Action]) -> None:
    if state.comparing and not compare_digests(state, now, actions):
        return
    if state.settings.is_repeatable and repeat_nonfinite(state, state.skipped + 1 == MAX_SKIPPED_STEPS, actions):
        return
    if not check_passes(state, now, actions) or awaits_snapshot(state, now):
        return
    settings = state.settings
    step = state.step
    results = _pass_results(state)
    rate = settings.learning_rate(state.progress)
    known = Step(step, rate, settings.weight_decay, state.previous, state.method_state, state.stride)
    try:
        state.update = state.compute(results, partial(settings.committer.commit, known, results), now, actions)
    except NumericsError as error:
        if not _repeat_doubted(state):
            state.end(Finish("numerics", step, error.what, error.advice), actions)
        return
    if state.update is None or (not state.update.commit.applied and _repeat_doubted(state)):
        return
    if state.update.commit.applied:
        for name in sorted(state.doubted & state.members.keys()):
            reason = (
                f"step {step + 1} had NaN or infinite values until the guests' passes, including its own, were redone"
            )
            release(state, name, reason, actions, fault=True)
    state.phase = Phase.COMMITTING
    state.decided = state.computing.since if state.computing else now  # the sum counts as the commit's time
    actions.append(AppendCommit(state.update.commit))


def _repeat_doubted(state: State) -> bool:
    """Discard the guests' passes of a non-finite step, so that the lead's replicas repeat them.

    Returns:
        Whether there were such passes.
    """
    passes = {item: result.replica for item, result in state.results.items() if item.kind is Kind.PASS}
    present = state.present
    names = {name for item, name in passes.items() if has_stand_in(present, name, state.settings.owner(item))}
    if names:
        state.doubted |= names
        state.update = None
        discard_results(state, names)
    return bool(names)


def committed(state: State, step: int, now: float, actions: list[Action]) -> None:
    """Report a step whose commit is on disk, and open the next one."""
    assert state.phase is Phase.COMMITTING and state.update is not None and step == state.step
    commit = state.update.commit
    record = _record(state, now)
    actions.append(Report(record))
    for result in state.results.values():
        state.unproven.setdefault(result.replica, step)
    # Nobody can say any more whether a replica that has died was right.
    alive = state.members.keys() | state.expected
    state.unproven = {name: since for name, since in state.unproven.items() if name in alive}
    note_unchecked(state)
    authors = Counter(result.replica for item, result in state.results.items() if item.kind is Kind.PASS)
    state.contributions = (*state.contributions, authors)[-COUNTED_STEPS:]
    state.skipped = 0 if commit.applied else state.skipped + 1
    if state.skipped:
        metric = state.settings.metric
        why = "none of its losses is finite" if metric == LOSS else f"no completion has a {metric.name}"
        text = f"step {step + 1} is skipped: {why}"
        actions.append(Warn(f"{text} ({state.skipped} in a row, {MAX_SKIPPED_STEPS} end the run)"))
    state.replay_seconds += record.apply_seconds / max(1, record.processes)
    keep_digests(state)
    state.step = step + 1
    state.previous = commit.hash
    state.method_state = commit.method_state
    state.pace = commit.pace
    state.reached = 0
    state.commit_size = max(state.commit_size, commit.record_size)
    open_step(state, now)
    if keeps_snapshot(state) and not state.stopping and Item(Kind.SNAPSHOT, state.step) not in state.work:
        why = "replicas are still being adopted" if state.expected else "an earlier one is still being written"
        actions.append(Warn(f"the snapshot of step {state.step} is left out: {why}"))


def close(state: State, now: float, actions: list[Action]) -> None:
    """End the run once the last results and the digest of every replica are in."""
    if state.stopping and not state.present:
        text = f"stopped at step {state.step}, without a final check of the weights: no replica is left"
        state.end(Finish("stopped", state.step, text), actions)
        return
    awaited = (
        state.missing
        or (state.expected and not state.stopping)
        or any(awaits_digest(state, name) for name in state.members)
        or expected_back(state, now) & state.unproven.keys()  # no later comparison would cover their steps
    )
    if awaited or not state.digests or not compare_digests(state, now, actions):
        return
    state.decided = now
    record = _record(state, now)
    _warn_of_missed_checks(state, actions)
    if state.stopping:
        state.end(Finish("stopped", state.step, f"stopped at step {state.step}", digest=record.digest), actions)
    else:
        actions.append(Report(record))
        text = "the only step is committed" if state.step == 1 else f"all {state.step} steps are committed"
        digest = next(iter(state.digests.values()))  # all are the same by now, but there may be only one
        state.end(Finish("done", state.step, text, digest=digest), actions)


def _warn_of_missed_checks(state: State, actions: list[Action]) -> None:
    for what, names in (("slopes", state.missed_check), ("weights", missed_digests(state))):
        if names:
            text = f"the last check of {what} has missed {shorten(sorted(names))}, for lack of a second valid result"
            actions.append(Warn(f"{text}. A fault there since the check before would not have been found"))
    if state.agreed is None:
        text = f"the last check of weights has no second result for {shorten(sorted(state.digests))}"
        if Item(Kind.SNAPSHOT, state.step) in state.work:
            text += f", so the snapshot of step {state.step} is not used: commands replay the ledger"
        actions.append(Warn(text))


def give_up(state: State, actions: list[Action]) -> None:
    """End a run after `MAX_SKIPPED_STEPS` steps in a row without a finite loss, and say what to try."""
    step = state.step
    skipped = state.skipped
    metric = state.settings.metric
    if metric != LOSS:
        text = f"no completion had a {metric.name} in the last {skipped} steps"
        advice = f"the run's log says why: fix the {metric.name} function or what it asks, then resume"
    elif skipped >= step:
        text = f"no loss was finite from the first step on ({skipped} steps)"
        advice = "the model overflows before any update: set dtype to bfloat16 or float32, or with spsa lower epsilon"
    else:
        text = f"no loss was finite in the {skipped} steps after step {step - skipped}"
        advice = "the run has diverged: lower learning_rate in a new run, and replace dtype float16, which overflows"
        if step - skipped > state.floor:
            advice += f"; `zoray export --step {step - skipped - 1}` gives the last weights that had a finite loss"
    if metric == LOSS:
        advice = f"resume on other machines if one may be faulty. If that ends the same way, {advice}"
    state.end(Finish("numerics", step, text, advice, lacks_rewards=metric != LOSS), actions)


def _pass_results(state: State) -> list[PassResult | None]:
    """Return each pass's result, in order: `AWAITED` if it has not arrived, and None if the pass is left out."""
    results: dict[Item, PassResult | None] = {item: AWAITED for item in state.work if item.kind is Kind.PASS}
    results |= {item: None for item in state.left_out if item.kind is Kind.PASS}
    results |= {
        item: result.payload for item, result in state.results.items() if isinstance(result.payload, PassResult)
    }
    return [results[item] for item in sorted(results)]


def _record(state: State, now: float) -> StepRecord:
    """Return what happened in the step."""
    payloads = {item: result.payload for item, result in sorted(state.results.items())}
    passes = [payload for payload in payloads.values() if isinstance(payload, PassResult)]
    evaluations = {item.part: payload for item, payload in payloads.items() if isinstance(payload, Evaluation)}
    owners = state.settings.owners.get(Kind.EVAL, ())
    by_owner = Counter(state.settings.owner(item) for item in state.results if item.kind is Kind.PASS)
    by_guest = Counter(
        replica_guest(result.replica) for item, result in state.results.items() if item.kind is Kind.PASS
    )
    del by_guest[""]
    has_snapshot = Item(Kind.SNAPSHOT, state.step) in state.work
    return StepRecord(
        step=state.step,
        update=state.update,
        learning_rate=state.settings.learning_rate(state.progress) * state.update.rate_factor if state.update else 0.0,
        evaluation=Evaluation.total(evaluations.values()) if evaluations else None,
        digest=state.agreed,
        replicas=len(state.present),
        processes=sum(member.processes for member in state.present.values()),
        opened=state.opened,
        decided=state.decided,
        durable=now,
        probe_seconds=math.fsum(result.probe_seconds for result in passes),
        apply_seconds=math.fsum(result.apply_seconds for result in passes),
        counters=state.counters,
        statistics=tuple(result.statistics for result in passes if result.statistics),
        epsilons=tuple(result.epsilon for result in passes if result.epsilon is not None),
        site_evaluations={owner: evaluations[part] for part, owner in enumerate(owners) if part in evaluations},
        passes=dict(by_owner),
        pacing=state.settings.pacing,
        guest_passes=dict(by_guest),
        has_snapshot=has_snapshot,
        is_saved=has_snapshot and is_save_step(state),
        pass_seconds=tuple(
            (result.replica, result.payload.probe_seconds)
            for result in state.results.values()
            if isinstance(result.payload, PassResult)
        ),
    )
