"""What a job leaves unchecked or disputed. A resume goes on from there, though all its replicas are new."""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.membership.names import replica_guest
from actors.protocol.digests import work_to_inherit
from actors.protocol.pairing import authors
from actors.protocol.state import Dispute, Phase, State, Unchecked

_EARLIER = "earlier-"
"""Start of the name that stands for a replica of an earlier job. Each job names its own from r0 on."""


@dataclass(frozen=True, slots=True)
class Doubts:
    """The open questions of a run's checks, by device.

    Attributes:
        unchecked: For each device, the first step that it contributed to since its last good check.
        disputes, self_checked: Copies from `State`.
        digests: While digests differ: their step, each digest, and the first step that its replica may have spoiled.
        of_guests: For each guest, the first step that it contributed to since its last good digest. Its replicas
            outlive a job, and so do their wrong weights.
    """

    unchecked: dict[str, int] = field(default_factory=dict)
    disputes: dict[str, Dispute] = field(default_factory=dict)
    digests: tuple[tuple[int, int, int], ...] = ()
    self_checked: dict[str, int] = field(default_factory=dict)
    of_guests: dict[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, state: State) -> Doubts:
        """Return the doubts of a state. A commit that is being written counts."""
        work = list(state.unchecked.values())
        if state.phase is Phase.COMMITTING and state.settings.check_share:
            work += (Unchecked(state.step, state.devices_of(name)) for name in sorted(authors(state)))
        unchecked = {device: since for since, devices in sorted(work, reverse=True) for device in devices}
        disputed = state.disputed_digests.items()
        digests = tuple((state.step, digest, state.unproven.get(name, state.step)) for name, digest in disputed)
        return cls(unchecked, dict(state.disputes), digests, dict(state.self_checked), _of_guests(state))

    def continued(self, state: State) -> State:
        """Return the first state of a resume: `state`, which comes from the ledger, with these doubts."""
        state = state.copy()
        if state.settings.check_share:
            state.disputes = dict(self.disputes)
            state.self_checked = {device: since for device, since in self.self_checked.items() if since < state.step}
            for device, since in self.unchecked.items():
                if since < state.step:
                    state.unchecked[_EARLIER + device] = Unchecked(since, (device,))
        for number, (step, digest, since) in enumerate(self.digests):
            if step == state.step:  # the first new replica breaks the tie
                state.digests[f"{_EARLIER}{number}"] = digest
                state.unproven[f"{_EARLIER}{number}"] = since
                state.comparing = True
                state.comparing_all = True
        return state


def _of_guests(state: State) -> dict[str, int]:
    """Return each guest's first step that no digest has proven."""
    committing = dict.fromkeys(authors(state), state.step) if state.phase is Phase.COMMITTING else {}
    first = dict(work_to_inherit(state))
    for name, since in (committing | state.unproven).items():
        if guest := replica_guest(name):
            first[guest] = min(since, first.get(guest, since))
    return first
