"""A run that compacts as it goes, on a real Ray: a guest joins it, and it resumes, with the same bits."""

import shutil
from contextlib import ExitStack

import pytest

from launch._internal.results.verify import verify
from launch._internal.watching.log import log
from tests.integration.conftest import after, until
from tests.integration.test_adamw import KEYS
from tests.integration.test_guests import guest, without_own_replica
from zoray._core.run.retention import snapshot_steps

pytestmark = pytest.mark.slow


def test_it_is_joined_and_resumed_from_its_floor_alone(inputs, launch, pool, tmp_path, capsys):
    keys = {**KEYS, "replicas": 1, "max_steps": 24, "batch_size": {0: 4, 3: 8, 6: 4}}
    whole = launch(inputs.config(**keys, eval_steps=5, save_steps=4, save_total_limit=3))
    saved = [row["step"] for row in whole.folder.rows("digests") if row.get("saved")]
    best = min(list(whole.folder.rows("evaluations"))[1:], key=lambda row: row["loss"])["step"]
    kept = snapshot_steps(str(whole.folder.snapshots))
    assert len(saved) == 6 and len(kept) == 3 and {best, *saved[-2:]} <= set(kept)

    config = inputs.config(**keys, save_steps=4, save_total_limit=1, compact=True, snapshot_dir=str(tmp_path))

    async def wait_for_the_round(coordinator):
        await until(lambda: not coordinator._keeper._is_busy)

    def stop_once_compacted(coordinator, record):
        if coordinator.ledger.first_step:
            coordinator.stop()
        return wait_for_the_round(coordinator)

    first = launch(config, at=stop_once_compacted)
    assert first.finish.reason == "stopped"
    shutil.rmtree(first.folder.snapshots_of(config))
    floor = first.coordinator.ledger.floor_step
    with ExitStack() as guests:

        async def guest_comes(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "desk"))
            await without_own_replica(coordinator)

        ran = launch(config, first.folder, at=after({first.finish.step + 1: guest_comes}))
    assert ran.snapshots_loaded[:2] == [floor] * 2
    assert (ran.finish.digest, ran.coordinator.ledger.head) == (whole.finish.digest, whole.coordinator.ledger.head)
    assert snapshot_steps(str(ran.folder.ledger / "floor")) == [ran.finish.step]
    assert len(ran.ledger) < len(whole.ledger) / 2
    verify(ran.folder.address, "runs")
    capsys.readouterr()
    for folder in (whole.folder, ran.folder):
        log(folder.address, True, None, None, "runs", schedule=True)
    schedule, again = capsys.readouterr().out.splitlines()
    assert schedule == again
