"""Runs that compact as they go, or fill their disk, on a real Ray: they are joined and resumed with the same bits."""

import shutil
from contextlib import ExitStack
from dataclasses import replace

import pytest

from actors.coordinator.supervision import in_process
from launch.results.compact import compact
from launch.results.verify import verify
from launch.watching.log import log
from tests.support.full_disk import full
from tests.support.guests import guest, without_own_replica
from tests.support.ray_recipes import ADAMW, LONG
from tests.support.ray_runs import after, until
from zoray.run.folder import RunFolder
from zoray.run.retention import snapshot_steps
from zoray.system.deleting import Proof
from zoray.system.files import delete

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_it_is_joined_and_resumed_from_its_floor_alone(inputs, launch, pool, tmp_path, capsys):
    keys = {**ADAMW, "replicas": 1, "max_steps": 24, "batch_size": {0: 4, 3: 8, 6: 4}}
    whole = launch(inputs.config(**keys, eval_steps=5, save_steps=4, save_total_limit=3))
    saved = [row["step"] for row in whole.folder.rows("digests") if row.get("saved")]
    best = min(list(whole.folder.rows("evaluations"))[1:], key=lambda row: row["loss"])["step"]
    kept = snapshot_steps(str(whole.folder.snapshots))
    assert len(saved) == 6 and len(kept) == 3 and {best, *saved[-2:]} <= set(kept)

    config = inputs.config(**keys, save_steps=4, save_total_limit=1, compact=True, snapshot_dir=str(tmp_path))

    async def wait_for_the_round(coordinator):
        await until(lambda: not coordinator.training.parts.keeper._is_busy)

    def stop_once_compacted(coordinator, record):
        if coordinator.training.ledger.first_step:
            coordinator.stop()
        return wait_for_the_round(coordinator)

    first = launch(config, at=stop_once_compacted)
    assert first.finish.reason == "stopped"
    shutil.rmtree(first.folder.snapshots_of(config))
    floor = first.coordinator.training.ledger.floor_step
    with ExitStack() as guests:

        async def guest_comes(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "desk"))
            await without_own_replica(coordinator)

        ran = launch(config, first.folder, at=after({first.finish.step + 1: guest_comes}))
    assert ran.snapshots_loaded[:2] == [floor] * 2
    assert (ran.finish.digest, ran.coordinator.training.ledger.head) == (
        whole.finish.digest,
        whole.coordinator.training.ledger.head,
    )
    assert snapshot_steps(str(ran.folder.ledger / "floor")) == [ran.finish.step]
    assert len(ran.ledger) < len(whole.ledger) / 2
    verify(ran.folder.address, "runs")
    capsys.readouterr()
    for folder in (whole.folder, ran.folder):
        log(folder.address, True, None, None, "runs", schedule=True)
    schedule, again = capsys.readouterr().out.splitlines()
    assert schedule == again


@pytest.mark.release
def test_a_run_whose_disk_was_full_is_compacted_and_resumed(inputs, launch, undisturbed):
    def fill(coordinator):
        coordinator.training.ledger._files = replace(coordinator.training.ledger._files, write=full)

    config = inputs.config(replicas=1, save_steps=8, **LONG)
    first = launch(config, at=after({10: fill}))
    assert (first.finish.reason, first.finish.step) == ("storage", 10)
    compact(first.folder.address, None, True, "runs")
    ran = launch(config, first.folder)
    assert (ran.coordinator.training.ledger.floor_step, ran.snapshots_loaded) == (8, [8])
    assert (ran.finish, ran.coordinator.training.ledger.head) == (
        undisturbed.finish,
        undisturbed.coordinator.training.ledger.head,
    )


@pytest.mark.release
def test_it_is_compacted_and_resumed_in_a_bucket(inputs, pool, undisturbed, s3, monkeypatch):
    class Stopping(in_process.Coordinator):
        async def report(self, record):
            await super().report(record)
            await until(lambda: not self.training.parts.keeper._is_busy)
            if self.training.ledger.first_step and not self.state.started:
                self.stop()

    monkeypatch.setattr(in_process, "Coordinator", Stopping)
    keys = {"save_steps": 8, "save_total_limit": 1, "compact": True, "output_dir": s3.uri("runs"), "run_name": "a"}
    config = inputs.config(replicas=1, **LONG, **keys)
    folder = RunFolder.create(config, "")
    assert in_process.run_here(config, folder, pool).state == "stopped"
    delete(folder.snapshots_of(config), Proof(folder.snapshots_of(config)))
    assert in_process.run_here(config, folder, pool, resume=True).state == "done"
    with RunFolder(folder.address).store.open_ledger() as ledger:
        assert (ledger.floor_step, ledger.head) == (24, undisturbed.coordinator.training.ledger.head)
    assert len(s3.names("runs/a/ledger/slots")) <= 10
    assert snapshot_steps(ledger.floor_folder) == snapshot_steps(folder.snapshots_of(config)) == [24]
    verify(folder.address, "runs")
