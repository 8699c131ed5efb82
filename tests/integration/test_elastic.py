"""Replicas join, leave, die and go wrong during a run on a real Ray: its ledger is that of an undisturbed run.

Only this file has tests on Ray that are not marked `slow`, so that `make test` starts one Ray.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from typing import Any

import pytest
import ray

import actors.cluster.ray_transport
import actors.fleet.handshake
from actors.cluster.machines import find_machines
from actors.cluster.pool import ReplicaPool
from actors.cluster.processes import ReplicaProcesses
from actors.coordinator.coordinator import Coordinator
from actors.membership import rebalancing as membership
from actors.membership.roster import NodeView
from actors.transport.link import Stage
from benchmarks.support.liar import negate_slopes
from tests.support.ray_recipes import LONG
from tests.support.ray_runs import Inputs, Launch, Ran, after, assert_same_result, flip, kill, until, until_active
from zoray.errors import ConfigError, DataError, RunError
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.step.records import Kind


def test_replicas_join_and_leave(undisturbed: Ran, inputs: Inputs, launch: Launch) -> None:
    async def grow(coordinator: Any) -> None:
        coordinator.scale(3)
        await until_active(coordinator, 3)

    async def shrink(coordinator: Any) -> None:
        coordinator.scale(1)

    ran = launch(inputs.config(replicas=1, save_steps=5, **LONG), at=after({8: grow, 16: shrink}))
    assert_same_result(ran, undisturbed)
    counts = [row["replicas"] for row in ran.folder.rows("steps")]
    assert (counts[0], max(counts), counts[-1]) == (1, 3, 1)
    assert ran.snapshots_loaded == [5, 5]
    assert ran.coordinator.state.counters.lost == 0


@pytest.mark.slow
def test_killed_replicas_are_replaced(undisturbed: Ran, inputs: Inputs, launch: Launch) -> None:
    """kill -9 of one of two, then of all: the run waits for a new one and loses nothing."""

    def kill_all(coordinator: Any) -> None:
        for name in list(coordinator.state.members):
            kill(coordinator, name)

    ran = launch(inputs.config(replicas=2, **LONG), at=after({5: lambda run: kill(run, "r0"), 16: kill_all}))
    assert_same_result(ran, undisturbed)
    assert ran.coordinator.state.counters.lost >= 2


@pytest.fixture(scope="module")
def whole(inputs: Inputs, launch: Launch) -> Ran:
    return launch(inputs.config(replicas=1))


@pytest.mark.slow
@pytest.mark.every(2)
@pytest.mark.parametrize("step", [3, *(pytest.param(step, marks=pytest.mark.slow) for step in (1, 5))])
def test_a_run_that_is_stopped_and_resumed_ends_in_the_same_ledger(
    step: int, whole: Ran, inputs: Inputs, launch: Launch
) -> None:
    first = launch(inputs.config(replicas=2, save_steps=2), at=after({step: lambda run: run.stop()}))
    assert (first.finish.reason, first.finish.step) == ("stopped", step)
    assert whole.ledger.startswith(first.ledger)
    again = launch(inputs.config(replicas=1), first.folder)
    assert (again.ledger, again.finish) == (whole.ledger, whole.finish)
    # One replica may reach the next snapshot while the other still writes the first.
    saved = [at for at in range(2, step, 2) if not first.logged(f"snapshot of step {at} is left out")]
    assert again.snapshots_loaded[-1:] == saved[-1:]


@pytest.mark.slow
def test_examples_of_a_killed_replica_are_read_by_another(inputs: Inputs, launch: Launch) -> None:
    """With `trainable: core`, a pass goes to the replica that has read its examples, while that one lives."""
    task = {"kind": "classification", "prompt": "{text}", "label_words": {"0": "bad", "1": "good"}}
    data = {key: inputs.base["task"][key] for key in ("train", "eval", "score_trained_rows", "max_length")}
    keys = {"task": {**data, **task}, "trainable": "core", "directions": 16, "directions_per_pass": 4, "max_steps": 12}
    keys["method"] = None
    alone = launch(inputs.config(replicas=1, **keys))
    readers = list[set[str]]()

    def note(coordinator: Any) -> None:
        readers.append({name for (kind, _), name in coordinator.state.readers.items() if kind is Kind.PASS})

    async def wait_and_kill(coordinator: Any) -> None:
        await until_active(coordinator, 2)
        note(coordinator)
        kill(coordinator, min(readers[0]))

    ran = launch(inputs.config(replicas=2, **keys), at=after({4: wait_and_kill, 11: note}))
    assert_same_result(ran, alone)
    assert min(readers[0]) not in readers[1] and readers[1]


@pytest.mark.every(2, start=1)
@pytest.mark.slow
@pytest.mark.parametrize("replicas", [2, 3])
def test_a_flipped_bit_is_found_and_its_steps_are_computed_again(
    replicas: int, undisturbed: Ran, inputs: Inputs, launch: Launch
) -> None:
    """With three replicas, two know who is wrong. With two nobody does, and both are replaced."""

    async def disturb(coordinator: Any) -> None:
        assert coordinator.state.members["r1"].proven
        (actor,) = coordinator.fleet.links["r1"].actors
        await actor.__ray_call__.remote(flip)

    async def wait(coordinator: Any) -> None:
        await until_active(coordinator, replicas)

    config = inputs.config(replicas=replicas, check_share=0, **LONG)  # a check of slopes may find it sooner
    ran = launch(config, at=after({2: wait, 12: disturb}))
    assert_same_result(ran, undisturbed)
    counters = ran.coordinator.state.counters
    assert counters.diverged == (1 if replicas > 2 else 2) and counters.rewinds == 1
    assert [row["step"] for row in ran.folder.rows("steps")] == list(range(24))


@pytest.mark.release
@pytest.mark.parametrize("estimator", ["spsa", "backprop"])
def test_wrong_slopes_are_found_and_their_steps_are_computed_again(estimator, inputs, launch):
    keys = {**LONG, "check_share": 0.2, "directions": 8}
    if estimator == "backprop":
        keys |= {"optimizer": "muon", "method": None, "directions": None, "per_direction_batch_size": None}

    async def disturb(coordinator):
        await until_active(coordinator, 3)
        (actor,) = coordinator.fleet.links["r1"].actors
        await actor.__ray_call__.remote(negate_slopes)

    alone = launch(inputs.config(replicas=1, **keys))
    ran = launch(inputs.config(replicas=3, **keys), at=after({4: disturb}))
    assert_same_result(ran, alone)
    counters = ran.coordinator.state.counters
    assert (counters.wrong_slopes, counters.diverged, counters.undecided) == (1, 0, 0)
    assert "r1" not in ran.coordinator.state.members and ran.logged("r1", "pass", "differs")


@pytest.mark.release
@pytest.mark.parametrize("stops", [False, True])
def test_the_steps_of_two_replicas_that_disagree_are_computed_again(stops, undisturbed, inputs, launch):
    async def disturb(coordinator):
        await until_active(coordinator, 2)
        (actor,) = coordinator.fleet.links["r1"].actors
        await actor.__ray_call__.remote(negate_slopes)

    stop = {16: lambda run: run.stop()} if stops else {}
    ran = launch(inputs.config(replicas=2, check_share=1e-6, **LONG), at=after({12: disturb, **stop}))
    assert ran.coordinator.state.counters.undecided == 1 and ran.logged("r0", "r1", "disagree")
    if stops:
        assert ran.finish.reason == "stopped" and undisturbed.ledger.startswith(ran.ledger)
        ran = launch(inputs.config(replicas=1, check_share=1e-6, **LONG), ran.folder)
    assert_same_result(ran, undisturbed)


@pytest.mark.slow
def test_a_replica_with_other_code_is_refused_and_the_run_goes_on(
    undisturbed: Ran, inputs: Inputs, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_newcomer = actors.fleet.handshake.check_newcomer

    def other_code(identity: Any, config: Any, who: str) -> None:
        check_newcomer(replace(identity, code="x") if who == "replica r1" else identity, config, who)

    monkeypatch.setattr(actors.fleet.handshake, "check_newcomer", other_code)

    async def grow(coordinator: Any) -> None:
        coordinator.scale(2)
        await until_active(coordinator, 2)

    ran = launch(inputs.config(replicas=1, **LONG), at=after({5: grow}))
    assert_same_result(ran, undisturbed)
    (warning,) = [text for text in ran.coordinator.progress().warnings if "r1" in text]
    assert "code" in warning


@pytest.mark.release
def test_a_replica_that_hangs_while_it_joins_is_replaced(
    undisturbed: Ran, inputs: Inputs, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    reach = ReplicaProcesses.reach

    async def hang(self: Any, stage: Stage, call: Any, **keys: Any) -> Any:
        if stage is Stage.LOADING:
            call.close()
            monkeypatch.setattr("actors.fleet.stalls._LIMIT", 3.0)
            call = asyncio.Event().wait()
        return await reach(self, stage, call, **keys)

    async def grow(coordinator: Any) -> None:
        monkeypatch.setattr(ReplicaProcesses, "reach", hang)
        coordinator.scale(2)
        await until(lambda: any("r1 cannot join" in text for text in coordinator.progress().warnings))
        monkeypatch.undo()
        await until_active(coordinator, 2)

    ran = launch(inputs.config(replicas=1, **LONG), at=after({5: grow}))
    assert_same_result(ran, undisturbed)
    assert ran.logged("r1", "stuck", Stage.LOADING.value)


@pytest.mark.release
def test_a_machine_that_other_work_takes_first_is_not_waited_for(
    local_ray: None, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    others = []
    take = ReplicaPool.take

    def too_late(self, *arguments):
        if not others:
            others.append(ray.remote(Other).options(num_cpus=4).remote())
            ray.get(others[0].__ray_ready__.remote())
        return take(self, *arguments)

    monkeypatch.setattr(ReplicaPool, "take", too_late)
    config = inputs.config(replicas=1, threads_per_replica=4)

    async def follow() -> None:
        with ReplicaPool(keep=False) as pool:
            coordinator = Coordinator(config, str(RunFolder.create(config, "test").path), pool=pool)
            preparing = asyncio.create_task(coordinator.prepare())
            await until(lambda: others and "r0" not in coordinator.fleet.links)
            ray.kill(others[0])
            await preparing
            assert (await coordinator.run()).reason == "done"

    asyncio.run(follow())


class Other:
    """An actor of another program."""


@pytest.mark.release
def test_a_machine_that_is_bad_at_the_start_does_not_end_the_run(
    undisturbed: Ran, inputs: Inputs, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may lack a file. If a second machine does too, the run is wrong."""
    (node,) = find_machines({})
    take = ReplicaPool.take
    load = ReplicaProcesses.load
    views = (NodeView("a", 1), NodeView("b", 1))
    bad = {"a"}

    async def load_unless_bad(self: Any, *arguments: Any) -> None:
        if self.nodes[0] in bad:
            raise DataError(f"there is no train.jsonl on {self.nodes[0]}")
        await load(self, *arguments)

    monkeypatch.setattr(actors.cluster.ray_transport, "find_machines", lambda needs: views)
    monkeypatch.setattr(ReplicaPool, "take", lambda self, _, *others: take(self, node.node, *others))
    monkeypatch.setattr(ReplicaProcesses, "load", load_unless_bad)
    ran = launch(inputs.config(replicas=1, **LONG))
    assert_same_result(ran, undisturbed)
    assert ran.logged("r0", "there is no train.jsonl on a")
    bad.add("b")
    with pytest.raises(DataError, match=r"there is no train\.jsonl"):
        launch(inputs.config(replicas=1, **LONG))


@pytest.mark.every(2, start=1)
@pytest.mark.slow
@pytest.mark.parametrize("with_machine", [False, True])
def test_replicas_that_die_at_their_first_work_end_the_run(
    with_machine: bool, inputs: Inputs, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A container that is killed for memory looks like a machine that dies."""
    monkeypatch.setattr(membership, "_MAX_FAILURES", 2)
    monkeypatch.setattr(membership, "_MAX_TRYING", 0.0)
    work = ReplicaProcesses.work

    async def killed(self: Any, name: str, requests: Any) -> Any:
        if with_machine:
            raise ray.exceptions.RayActorError(error_msg="The actor died because its node has died.")
        self.actors[0].__ray_call__.remote(lambda replica: os._exit(1))
        return await work(self, name, requests)

    monkeypatch.setattr(ReplicaProcesses, "work", killed)
    ran = launch(inputs.config(replicas=1, **LONG))
    assert ran.finish.reason == "failed" and ran.finish.step == 0
    assert "memory" in ran.finish.advice


@pytest.mark.slow
def test_a_second_coordinator_is_refused(inputs: Inputs, launch: Launch) -> None:
    async def second(coordinator: Any) -> None:
        with pytest.raises(RunError, match="pid"):
            await Coordinator(coordinator.config, str(coordinator.folder.path)).prepare(resume=True)

    ran = launch(inputs.config(replicas=1), at=after({3: second}))
    assert ran.finish.reason == "done"
    ran.folder.store.lock().acquire().release()


@pytest.mark.slow
def test_a_coordinator_whose_run_was_taken_over_stops_writing(inputs: Inputs, launch: Launch) -> None:
    def take(coordinator: Any) -> None:
        coordinator.lock.path.write_text("{}")

    ran = launch(inputs.config(replicas=1, max_steps=10000), at=after({3: take}))
    assert ran.finish.reason == "storage" and "coordinator" in ran.finish.text
    assert ran.folder.read_state()["state"] == "running"
    with Ledger.open(ran.folder.ledger) as ledger:
        assert ledger.next_step == 3


@pytest.mark.slow
def test_a_full_disk_ends_the_run_and_loses_nothing(undisturbed: Ran, inputs: Inputs, launch: Launch) -> None:
    def fill(coordinator: Any) -> None:
        def full(fd: int, data: bytes, offset: int) -> int:
            raise OSError(28, "No space left on device")

        coordinator.training.ledger._files = replace(coordinator.training.ledger._files, write=full)

    ran = launch(inputs.config(replicas=2, **LONG), at=after({7: fill}))
    assert ran.finish.reason == "storage" and "No space left" in str(ran.finish.text)
    with Ledger.open(ran.folder.ledger) as ledger:
        assert ledger.next_step == 7
    assert_same_result(launch(inputs.config(replicas=1, **LONG), ran.folder), undisturbed)


@pytest.mark.slow
def test_status_of_a_run_in_progress(inputs: Inputs, launch: Launch) -> None:
    seen: list[Any] = []

    async def look(coordinator: Any) -> None:
        await until_active(coordinator, 2)
        seen.append(coordinator.status())
        with pytest.raises(ConfigError):
            coordinator.scale(0)

    ran = launch(inputs.config(replicas=2), at=after({4: look}))
    (status,) = seen
    assert (status.run, status.state, status.target) == (ran.folder.name, "running", 2)
    assert status.progress.step == 4 and {replica.state for replica in status.replicas} == {"active"}
    assert all(replica.pids and replica.host for replica in status.replicas)
