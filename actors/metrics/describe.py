"""Makes the status of a run (`actors.metrics.status`) from what its coordinator knows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, replace
from statistics import median_low

from actors.membership.names import replica_guest
from actors.membership.roster import Membership, gpu_of
from actors.metrics.batch_report import Stretch, steps_ahead
from actors.metrics.device_count import capacity_of
from actors.metrics.status import Progress, ReplicaStatus, RunStatus
from actors.protocol.attendance import awaited_sites
from actors.protocol.decide import COUNTED_STEPS
from actors.protocol.messages import Finish
from actors.protocol.state import Phase, State
from actors.transport.link import EVALUATING
from actors.transport.records import HandshakeReply
from zoray.errors import shorten
from zoray.step.records import Kind
from zoray.system.progress import share_line


def describe(
    run: str,
    finish: Finish | None,
    members: Membership,
    state: State | None,
    handshakes: Mapping[str, HandshakeReply],
    progress: Progress,
    now: float,
    grow: str | None = None,
    lead: str = "",
) -> RunStatus:
    """Return the status of a run. `state` is None while it starts, and `now` is the coordinator's clock in seconds."""
    faults = asdict(state.counters) if state else {}
    checks = faults.pop("checks", 0)
    steps_redone = faults.pop("steps_redone", 0)
    phase = "starting" if state is None else "stopping" if state.stopping else "running"
    shares = _pass_shares(state) if state and not progress.hides_times else {}
    return RunStatus(
        run=run,
        state=finish.reason if finish else phase,
        target=members.wanted + len(members.guests),
        replicas=tuple(
            _replica(name, members, state, handshakes.get(name), shares.get(name), now) for name in members.everyone
        ),
        progress=progress,
        faults=faults,
        text=finish.text if finish else None,
        checks=checks,
        grow=grow,
        lead=lead,
        capacity=capacity_of(members),
        machines=_machines(members),
        gpus=_gpus(members),
        cordon=members.nodes_to_cordon(),
        steps_redone=steps_redone,
    )


def _pass_shares(state: State) -> dict[str, float]:
    """Return each member's share of the passes in the last commits, or nothing before the first."""
    passes = Counter[str]()
    for of_step in state.contributions:
        passes.update(of_step)
    total = passes.total()
    return {name: passes[name] / total for name in state.members} if total else {}


def _machines(members: Membership) -> dict[str, str]:
    machines = {members.host(view.node): "usable" for view in members.nodes}
    machines |= dict.fromkeys(members.machines.values(), "usable")
    machines |= {members.host(node): "faulty" for node in sorted(members.unusable.intersection(members.hosts))}
    machines |= {name: "faulty" for name in sorted(members.faulty - members.hosts.keys()) if not gpu_of(name)}
    excluded = members.excluded.union(members.host(node) for node in members.hosts if _is_excluded(members, node))
    return machines | {name: "excluded" for name in sorted(excluded) if not gpu_of(name)}


def _is_excluded(members: Membership, node: str) -> bool:
    """Return whether the user has excluded a pod by its node, or a machine by all its GPUs."""
    gpus = members.gpus.get(node)
    has_no_gpu = gpus is not None and gpus <= members.excluded and node in members.forbidden
    return has_no_gpu or members.machine(node) in members.excluded


def _gpus(members: Membership) -> dict[str, str]:
    gpus = {name: "usable" for own in members.gpus.values() for name in sorted(own)}
    gpus |= dict.fromkeys(sorted(filter(gpu_of, members.faulty)), "faulty")
    return gpus | dict.fromkeys(sorted(filter(gpu_of, members.excluded)), "excluded")


def describe_progress(
    progress: Progress, members: Membership, state: State | None, joining: str, evaluated: float = 0.0
) -> Progress:
    """Return the journal's progress, with what has happened since the last commit.

    Args:
        joining: Activity of the replica that is nearest to joining.
        evaluated: Batches of an evaluation that running sweeps have got through, in effect.
    """
    remaining = progress.remaining
    if remaining is None and state is not None and not progress.hides_times:
        remaining = first_estimate(state, progress)
    activity = _activity(state, progress, evaluated) if state is not None and state.present else joining
    if stuck := [(name, place.stuck_in) for name, place in members.everyone.items() if place.stuck_in]:
        name, phase = stuck[0]
        others_work = state is not None and any(one.items and not one.is_stuck for one in state.present.values())
        who = f"{name} on {members.hosts_of(name)}"
        activity = f"{activity}, without {who}" if others_work else f"waiting for {who}"
        activity += f", which is stuck in {phase}"
    away = tuple(sorted(state.away)) if state else ()
    replicas = len(members.staying()) - len(members.replaced()) + len(members.guests)
    return replace(progress, activity=activity, replicas=replicas, remaining=remaining, sites_away=away)


def first_estimate(state: State, progress: Progress) -> float | None:
    """Estimate a run's seconds from the passes of its first step. Return None if there are none to go by."""
    settings = state.settings
    durations = state.durations.get(Kind.PASS, ())
    done, total = state.progress_of(Kind.PASS)
    if settings.keeps_batches:  # the first step reads the examples, and the others take no time beside it
        ahead = [Stretch(1, total)] if progress.loss is None else []
    else:
        ahead = _ahead(state, progress, total)
        durations = durations[len(state.present) :]  # a replica's first pass warms it up, and may compile
    if state.phase is not Phase.PROBING or not durations or not ahead or not total:
        return None
    members = max(1, len(state.present))
    rounds = sum(stretch.steps * max(1.0, stretch.passes / members) for stretch in ahead)
    return median_low(durations) * (rounds - done / min(total, members))


def _ahead(state: State, progress: Progress, passes: int) -> list[Stretch]:
    """Return the steps from the one in progress on, with the passes of all data sets. That step has `passes`."""
    pacing = state.settings.pacing
    if pacing is None:
        return [Stretch(state.settings.max_steps - state.step, passes)]
    size = state.extent.size if state.extent else 0
    grown = size if size > pacing.scheduled(state.step) else 0
    ahead = steps_ahead(pacing, state.step, state.pace, progress, grown)
    return [Stretch(stretch.steps, stretch.passes * passes // ahead[0].passes) for stretch in ahead]


def _activity(state: State, progress: Progress, evaluated: float) -> str:
    if awaited := awaited_sites(state):
        return f"waiting for site {shorten(awaited)}"
    done, total = state.progress_of(Kind.EVAL)
    if done < total:
        share = share_line(EVALUATING, (done + evaluated) / total)
        return f"{share} of {total} {state.settings.eval_unit}" if total > 1 else EVALUATING
    if state.settings.keeps_batches and progress.loss is None:
        return "reading the examples"
    if {member.kind for member in state.present.values()} - {None} == {Kind.SNAPSHOT}:
        return "writing a snapshot"
    return "comparing weights" if state.phase is Phase.CLOSING else "training"


def _replica(
    name: str,
    members: Membership,
    state: State | None,
    handshake: HandshakeReply | None,
    share: float | None,
    now: float,
) -> ReplicaStatus:
    place = members.place_of(name)
    member = state.members.get(name) if state else None
    had_time = bool(state and member and member.status.gets_work and state.step - member.joined >= COUNTED_STEPS)
    return ReplicaStatus(
        name=name,
        state=place.phase.value,
        node=place.node,
        host=handshake.host if handshake else members.hosts.get(place.node),
        pids=handshake.pids if handshake else (),
        step=member.held if member else None,
        lag=state.step - member.held if state and member else None,
        item=str(member.items[0]) if member and member.items else None,
        seconds=now - place.since,
        nodes=place.nodes,
        guest=replica_guest(name),
        hosts=tuple(dict.fromkeys(map(members.host, place.nodes))),
        is_silent=not place.is_reachable,
        stuck_in=place.stuck_in,
        pass_share=share,
        adds_nothing=had_time and share == 0,
    )
