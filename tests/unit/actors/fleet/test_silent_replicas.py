"""What a run reports of a replica on a silent machine."""

import pytest

from actors.membership.roster import Membership, Placement, ReplicaPhase
from actors.metrics.describe import describe
from actors.metrics.exporter import Exporter
from actors.metrics.status import Progress
from actors.protocol.messages import Assign, MachinesSilent, ReplicaReady
from tests.support.protocol import Run, of

MEMBERS = Membership(
    target=2,
    replicas={
        "r0": Placement("w0", ReplicaPhase.ACTIVE, 0.0, 0.0),
        "r1": Placement("w1", ReplicaPhase.ACTIVE, 0.0, 0.0, is_reachable=False),
    },
)


@pytest.fixture
def state():
    """A run that has made three steps since the machine of `r1` went silent."""
    run = Run(max_steps=9)
    for name, place in MEMBERS.replicas.items():
        run.feed(ReplicaReady(name, 0, nodes=place.nodes, proven=True))
    run.feed(MachinesSilent({"w1": 0.0}))
    todo = [assign for assign in of(Assign, run.log) if assign.replica == "r0"]
    while run.state.step < 3:
        todo += run.answer(todo.pop(0))
    return run.state


def test_the_status_has_its_step_and_its_lag(state):
    _, silent = describe("a", None, MEMBERS, state, {}, Progress(3, 9), 0.0).replicas
    assert (silent.state, silent.is_silent, silent.step, silent.lag) == ("active", True, 0, 3)


def test_the_metrics_have_its_lag_and_its_memory(state):
    exporter = Exporter("a", "tiny", 9)
    exporter.memory("r1", {"resident": 100})
    exporter.update(MEMBERS, state)
    labels = {"run": "a", "replica": "r1"}
    assert exporter.registry.get_sample_value("zoray_replica_lag_steps", labels) == 3
    assert exporter.registry.get_sample_value("zoray_replica_memory_bytes", {**labels, "kind": "resident"}) == 100
