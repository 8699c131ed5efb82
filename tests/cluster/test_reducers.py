"""A sum that is split among the machines of a cluster gives the ledger of one replica, whatever dies."""

import pytest

from tests.cluster.faults import Fault, Runs
from tests.support.processes import ended
from tests.support.ray_nodes import until
from tests.support.tiny_models import make_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.release
def test_a_reducer_and_a_replica_with_a_pass_that_is_not_summed_yet_are_killed(cluster):
    runs = Runs(cluster, check_share=1.0)
    assert runs.disturbed(Fault("r0", 2, "reducer"), Fault("r1", 5, "replica")) == runs.alone()
    assert "reducer" in runs.log and len(runs.reducers) >= 2


@pytest.mark.release
def test_no_sum_waits_for_a_silent_machine_with_a_reducer_and_a_pass(cluster):
    cluster.env["RAY_health_check_failure_threshold"] = "10000"
    runs = Runs(cluster, replicas=3)
    alone = runs.alone()
    assert runs.disturbed(Fault("r0", 3, "machine", freezes=True)) == alone
    assert "is silent" in runs.log and "has not replied" not in runs.log


@pytest.mark.release
def test_with_a_delay_a_frozen_reducer_and_a_killed_coordinator_are_replaced_and_no_reducer_stays(cluster):
    runs = Runs(cluster, max_steps=10, delay=1)
    faults = [Fault("r0", 3, "reducer", freezes=True), Fault("r1", 6, "coordinator"), Fault("r0", 8, "replica")]
    ledger = runs.disturbed(*faults)
    assert "has not replied" in runs.log and cluster.state("disturbed")["epoch"] == 2
    until(lambda: ended(runs.reducers), "the end of the reducers")
    assert ledger == runs.alone()


@pytest.mark.release
def test_pipelines_leave_their_gradients_for_the_reducers_also_after_a_takeover(cluster):
    cluster.model = make_model("gpt2", cluster.folder, n_layer=2)
    runs = Runs(cluster, memory={"kind": "pipeline", "shards": 2})
    for _ in range(2):
        cluster.add()
    assert runs.disturbed(Fault("r1", 3, "coordinator")) == runs.alone()
    assert cluster.state("disturbed")["epoch"] == 2 and runs.reducers
