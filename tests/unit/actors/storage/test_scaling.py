"""`scale(grow=...)` from the user's process to the coordinator's next step, and the replicas that noise asks for."""

import asyncio
import json
from dataclasses import asdict

import pytest

from actors.coordinator.coordinator import Coordinator
from actors.metrics.status import Progress, RunStatus
from actors.protocol import messages as m
from actors.storage.scaling import idle_warning, scaled
from launch.control import Run
from tests.support.coordinator_loop import start_with_one_replica
from zoray.errors import ConfigError
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.schema.plan import DirectionPlan

KEYS = {"model": "m", "task": {"kind": "causal_lm", "train": "t"}, "dtype": "float32", "replicas": 1, "max_steps": 600}
STEP = {"method": "curvature", "directions": 2, "directions_per_pass": 1, "per_direction_batch_size": 1}
PRIVATE = {"privacy": {"epsilon": 8.0}, "optimizer": "adamw", "batch_size": 4, **dict.fromkeys(STEP)}


@pytest.fixture
def make(tmp_path):
    def make(**keys):
        config = RunConfig.model_validate({**KEYS, **STEP, "output_dir": str(tmp_path), **keys})
        return RunFolder.create(config, "test")

    return make


def train(folder, at=lambda coordinator, step: None, embedded=False):
    """Run the coordinator's loop with one replica that replies at once. Return it, and the size of each step."""

    class Observed(Coordinator):
        async def report(self, record):
            await super().report(record)
            at(self, record.step)

    async def run(ledger):
        coordinator = Observed(folder.config(), str(folder.path), embedded=embedded)
        start_with_one_replica(coordinator, ledger)
        try:
            await coordinator.training._loop()
        finally:
            coordinator.lock.release()
            coordinator.journal.close()
        return coordinator

    with Ledger.create(folder.ledger, {}) as ledger:
        return asyncio.run(run(ledger)), [commit.pace.size if commit.pace else 2 for commit in ledger.commits()]


def test_scale_turns_growth_on_and_off_and_later_jobs_know(make):
    folder = make(max_steps=14, max_batch_size=64)
    seen = []

    def at(coordinator, step):
        if step < 4:
            coordinator.events.put_nowait(m.WorkersCounted({"": 4}))
            coordinator.scale(4, grow=[None, True, None, False][step])
            seen.append((coordinator.status().grow, scaled(folder, folder.config()).grow))

    _, sizes = train(folder, at)
    assert sizes == [2, 2, 2, 4, 4, *[2] * 8]  # the next step is open when one is reported
    assert seen == [(grow, grow) for grow in (None, "replicas", "replicas", None)]


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "most"), [({"max_steps": 600}, 8), ({"max_steps": 9000}, 16)])
def test_the_batch_grows_beyond_twice_the_first_once_the_noise_is_measured(make, monkeypatch, keys, most):
    def at(coordinator, step):
        coordinator.events.put_nowait(m.WorkersCounted({"": 16}) if step < 12 else m.StopRequested())

    monkeypatch.setattr(DirectionPlan, "measures_noise", True)
    _, sizes = train(make(grow="replicas", **keys), at)
    assert sizes[2] == 4 and sizes[-1] == max(sizes) == most


def test_a_run_that_cannot_grow_refuses_before_anything_changes(make):
    folder = make(**PRIVATE)
    coordinator = Coordinator(folder.config(), str(folder.path))
    for scale in (coordinator.scale, Run(str(folder.path)).scale):
        with pytest.raises(ConfigError, match="grow"):
            scale(4, grow=True)
    assert coordinator.fleet.members.target == 1 and coordinator.events.empty() and not list(folder.rows("scaling"))


def test_scale_asks_the_coordinator_to_grow(make, monkeypatch):
    run = Run(str(make().path))
    status = asdict(RunStatus("r", "running", 2, (), Progress(3, 9), {}))
    asked = []
    monkeypatch.setattr(run.folder.store, "ask", lambda request, _: asked.append(request) or json.dumps(status))
    run.scale(4, grow=True)
    assert asked.pop() == {"path": "/scale", "replicas": 4, "grow": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("embedded", "limit", "user", "target"),
    [(False, "", 0, 8), (False, "6", 0, 6), (False, "", 3, 3), (True, "", 0, 1)],
)
def test_noise_asks_for_replicas_unless_the_user_has_chosen_or_they_would_share_cpus(
    make, monkeypatch, embedded, limit, user, target
):
    def at(coordinator, step):
        if user and step == 12:
            assert coordinator.fleet.members.target == 4
            coordinator.scale(user)
        if step == 22:
            coordinator.events.put_nowait(m.StopRequested())

    monkeypatch.setenv("ZORAY_MAX_REPLICAS", limit)
    coordinator, sizes = train(make(grow="noise", max_steps=1000), at, embedded)
    assert sizes == [2] * 10 + [4] * 10 + [8] * 3
    assert coordinator.fleet.members.target == target


@pytest.mark.parametrize(
    ("keys", "busy", "remedy"),
    [
        ({}, 2, "--grow"),
        ({"directions": {0: 2, 5: 6}}, 6, "--grow"),
        ({"grow": "replicas", "max_batch_size": 12}, 12, "max_batch_size"),
        (PRIVATE, 1, "in a new run"),
    ],
)
def test_the_warning_of_idle_replicas_names_what_helps(keys, busy, remedy):
    config = RunConfig.model_validate({**KEYS, **STEP, **keys})
    assert idle_warning(config, busy, step=5) is None
    assert remedy in idle_warning(config, busy + 1, step=5)
