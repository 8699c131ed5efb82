"""Below the floor a snapshot is the only copy: whatever happens to a run, each step that is kept exports.

The keeper, the commands, the stores and the snapshots are real. The test plays the coordinator's loop, and makes up the
commits and the eval losses. It has its own record of what was promised.
"""

import asyncio
import io
import math
import os
import re
import secrets
import shutil
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp
from types import SimpleNamespace

import pytest
from hypothesis import Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from actors.storage import keeper
from launch.results import stored
from launch.results.compact import compact
from launch.results.copy import copy
from launch.results.export import export
from launch.results.verify import verify
from launch.terminal.outcome import better_than_last
from launch.training.train import resume
from tests.support.run_builder import build_run
from zoray.errors import LedgerError, RunError, ZorayError
from zoray.ledger.commits import make_commit
from zoray.run import compaction, keeping, only_copy, retention, snapshot
from zoray.run.folder import RunFolder
from zoray.run.retention import MANIFEST, MOMENTS, Shelf, snapshot_names
from zoray.system import files
from zoray.system.file_clients import Client

pytestmark = pytest.mark.slow

WEIGHTS = "part-0-of-1.safetensors"
KEYS = st.fixed_dictionaries(
    {
        "compact": st.sampled_from([True, True, False]),
        "save_steps": st.sampled_from([None, 2, 3]),
        "save_total_limit": st.sampled_from([None, None, None, 1, 3]),
    }
)
STEPS = st.lists(
    st.tuples(st.sampled_from([3.0, None, 1.0, 2.0, 4.0]), st.sampled_from(["quick", "quick", "slow", "dead"])),
    min_size=2,
    max_size=5,
)
"""For each step its eval loss, if it has one, and the writer of its snapshot."""

NUMBERS = st.integers(0, 9999)


class Run(RuleBasedStateMachine):
    def __init__(self, world, place):
        super().__init__()
        self.world = world
        self.place = place
        self.replica = world.replica
        self.states = [world.start]
        self.slow_writes = []
        self.promised = set()
        self.losses = {}
        self.last_finite = 0
        self.rollbacks = 0

    @initialize(keys=KEYS, is_apart=st.booleans(), steps=STEPS)
    def begin(self, keys, is_apart=False, steps=()):
        places = {"output_dir": self.place, "snapshot_dir": f"{self.place}-apart" if is_apart else None}
        self.config = self.world.config.model_copy(update={**places, "run_name": f"r{secrets.token_hex(4)}"})
        self.folder = RunFolder.create(self.config, "")
        self.snapshots = self.folder.snapshots_of(self.config)
        self.folder.write_trainable_file(self.world.trainable_file)
        self.ledger = self.folder.store.create_ledger(self.world.header)
        self.kill_and_resume(keys, "a", [(None, "dead"), *steps])

    @rule(keys=KEYS, data=st.sampled_from("ba"), steps=STEPS)
    def kill_and_resume(self, keys, data, steps=()):
        """A floor that was prepared is forgotten. Slow writers outlive the coordinator."""
        self.ledger.close()
        self.data = data
        self.config = self.config.model_copy(update=keys)
        self.folder = RunFolder(self.folder.address)
        self.folder.write_config(self.config)
        self.ledger = self.folder.store.open_ledger(writable=True, quick=True)
        self.warnings = []
        self.keeper = keeper.Keeper(self.folder, self.config, lambda: None, self.warnings.append)
        self.train(steps)

    @rule(steps=STEPS, is_settled=st.booleans())
    def train(self, steps, is_settled=True):
        for loss, writer in steps:
            self.step(loss, writer, is_settled)

    @rule()
    def diverge(self):
        for _ in range(2):
            self.step(math.nan, "quick", is_settled=True)

    @rule(loss=st.sampled_from([5.0, 0.5]))
    def finish(self, loss):
        self.report(loss, "quick")
        asyncio.run(self.keeper.finish(self.ledger))

    @rule(back=st.integers(1, 4), steps=STEPS)
    def roll_back(self, back, steps):
        step = max(1, self.ledger.floor_step, self.ledger.next_step - back)
        self.ledger.cut(step)
        for table in ("evaluations", "digests"):
            self.folder.forget(table, step)
        self.keeper.rewind()
        self.rollbacks += 1
        del self.states[step + 1 :]
        self.promised = {other for other in self.promised if other <= step}
        self.losses = {key: loss for key, loss in self.losses.items() if key[1] <= step}
        self.train(steps)

    @rule()
    def slow_writers_finish(self):
        while self.slow_writes:
            self.write(self.slow_writes.pop())

    @rule()
    def compact(self, before=None, *overrides):
        self.folder.store.flush()
        with redirect_stdout(io.StringIO()) as said:
            compact(self.folder.address, before, True, "runs", overrides)
        for steps in re.findall(r"(?:with a snapshot:|compacted up to step) ((?:\d+, )*\d+)", said.getvalue()):
            self.promised.update(map(int, steps.split(",")))
        self.kill_and_resume({}, self.data)

    @rule(table=st.sampled_from(["digests", "evaluations"]))
    def lose_table(self, table):
        """What only the table knew is lost with it."""
        self.folder.forget(table, -1)
        if table == "digests":
            self.promised &= {step for step in self.recorded if self.ledger.floor.kept[step].is_promised}
        else:
            self.losses = {key: self.losses[key] for key in self.best().items() if key[1] < self.ledger.floor_step}

    @rule(number=NUMBERS, name=st.sampled_from([MOMENTS, WEIGHTS, MANIFEST]))
    def damage_snapshot(self, number, name):
        """Damage stays, unless the run could not go on with it, or it takes the last copy of some weights."""
        steps = sorted({*self.recorded, *self.promised}) or [0]
        step = steps[number % len(steps)]
        if step in self.recorded and (name == WEIGHTS or step == self.ledger.floor_step):
            with damaged(self.copies(step, name)):
                self.export_all(set(self.recorded) - {step if name == WEIGHTS else None})
                faults = only_copy.faults(self.ledger, Shelf(self.folder, self.config), [step])
                assert faults or name == MANIFEST
        elif self.keeper.ready is None:  # a prepared floor has read its snapshots already
            flip(self.copies(step, name))

    @rule(number=NUMBERS, offset=NUMBERS)
    def damage_commit(self, number, offset):
        ledger = self.ledger
        step = ledger.first_step + number % (ledger.next_step - ledger.first_step)
        offset %= len(ledger.records(step, step + 1))
        if self.folder.store.is_remote:
            path = ledger._slots.locate(ledger._slot(step))
        else:
            path = str(ledger.path)
            offset += ledger._span(step, step)[0]
        with damaged([path], offset):
            self.export_all({*self.recorded, ledger.next_step if step < ledger.floor_step else step})

    @invariant()
    def all_that_is_kept_exports(self):
        if self.config.save_total_limit:
            self.promised.clear()
        end = self.ledger.next_step
        steps = {*self.promised, *self.recorded, *self.best().values(), end}
        if self.last_finite + 1 != self.ledger.floor_step:  # no loss follows the floor of a run that has ended
            steps.add(self.last_finite)
        self.export_all({*steps, better_than_last(self.folder, end) or end})

    @property
    def recorded(self):
        """The steps that the floor has found whole."""
        floor = self.ledger.floor
        return [step for step in floor.digests if floor.weights(step)] if floor else []

    def best(self):
        """Return the best step by the held-out data."""
        return dict(sorted(self.losses, key=lambda key: (-self.losses[key], key)))

    def step(self, loss, writer, is_settled):
        step = self.ledger.next_step
        has_snapshot = step and self.report(loss, writer)
        if loss is math.nan:
            commit = make_commit(step, 0.0, 1.0, math.nan, (), self.ledger.head)
        else:
            rate = (1 + self.rollbacks) / 256
            commit = make_commit(step, rate, 1, 1, (), self.ledger.head, [step + 1], slopes=self.world.slopes)
            self.last_finite = step
        self.ledger.append(commit)
        load(self.replica, self.states[-1])
        self.replica.apply([commit])
        self.states.append(state_of(self.replica))
        if has_snapshot:
            self.keeper.note(SimpleNamespace(step=step, has_snapshot=True), self.ledger)
            self.keeper._thread.join()
        if is_settled and self.keeper.ready is not None:
            asyncio.run(self.keeper.drop(self.ledger))

    def report(self, loss, writer):
        """Evaluate and save the present weights, and return whether a snapshot was asked for."""
        state = self.states[-1]
        step = state.step
        is_saved = bool(self.config.save_steps) and step % self.config.save_steps == 0
        if loss is None and not is_saved:
            return False
        if loss is not None:
            loss = state.losses.setdefault(self.data, loss)
            row = {"step": step, "loss_sum": loss, "count": 1, "part_losses": [loss], "data": self.data}
            self.folder.append("evaluations", row)
            if math.isfinite(loss):
                self.losses[self.data, step] = loss
        head = self.folder.store.head_column(self.ledger, step)
        self.folder.append("digests", {"step": step, "digest": state.digest, "saved": is_saved, **head})
        if writer == "quick":
            self.write(state)
            self.promised |= {step} if is_saved else set()
        elif writer == "slow":
            self.slow_writes.append(state)
        return True

    def write(self, state):
        load(self.replica, state)
        snapshot.write(self.snapshots, self.replica)

    def copies(self, step, name=""):
        folders = (self.snapshots, self.ledger.floor_folder)
        steps = {f"{folder}/{one}": at for folder in folders for one, (at, _) in snapshot_names(folder).items()}
        return [f"{place}/{name}" for place in steps if steps[place] == step]

    def export_all(self, steps):
        """Bring a replica to each step, by the calls of `zoray export`."""
        self.folder.store.flush()
        folder, config, ledger = stored.open_run(self.folder.address, "runs", salvages=True)
        with ledger:
            for step in sorted(steps):
                load(self.replica, self.world.start)
                digest = stored.advance_weights(self.replica, folder, config, ledger, step)
                assert (digest, self.replica.memory.digest()) == (self.states[step].digest, self.states[step].alone)


def state_of(replica):
    return SimpleNamespace(
        step=replica.step,
        digest=f"{replica.digest():016x}",
        alone=replica.memory.digest(),
        weights={shard.spec.name: shard.values.clone() for shard in replica.shards()},
        moments={name: values.clone() for name, values in replica.moments.items()},
        losses={},
    )


def load(replica, state):
    replica.load(lambda spec, start, stop: state.weights[spec.name][start:stop], state.step, state.moments)


def flip(paths, offset=-2):
    """Flip a bit of each file in place, also if they are links to one."""
    contents = {}
    for path in paths:
        with files.open_file(path) as file:
            contents[path] = bytearray(file.read())
    for path, content in contents.items():
        content[offset] ^= 4
        client = files.connect(path)
        client.write(client.path, bytes(content))


@contextmanager
def damaged(paths, offset=-3):
    flip(paths, offset)
    yield
    flip(paths, offset)


@pytest.fixture(autouse=True)
def _without_waiting_for_the_disk(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    built = build_run(tmp_path_factory.mktemp("world"), optimizer="adamw", max_steps=1)
    with built.folder.store.open_ledger() as ledger:
        replica = stored.replica_without_base(built.folder, built.config, ledger)
        return SimpleNamespace(
            config=built.config,
            header=ledger.header,
            trainable_file=built.folder.read_trainable_file(ledger),
            slopes=next(ledger.commits()).slopes,
            replica=replica,
            start=state_of(replica),
        )


@pytest.fixture
def place(request, tmp_path):
    is_bucket = getattr(request, "param", "folder") == "bucket"
    return request.getfixturevalue("s3").uri("runs") if is_bucket else str(tmp_path / "runs")


def play(world, place, runs, events=12, batch=0):
    chosen = settings(
        max_examples=runs,
        stateful_step_count=events,
        phases=[Phase.generate],
        report_multiple_bugs=False,
        database=None,
    )
    run_state_machine_as_test(seed(runs + batch)(lambda: Run(world, place)), settings=chosen)


@pytest.mark.release
@pytest.mark.parametrize(
    ("place", "runs", "events"),
    [
        ("folder", 12, 12),
        pytest.param("bucket", 2, 12, marks=pytest.mark.release),
        # After each event all kept steps are downloaded, so the requests grow with the square of the events.
        pytest.param("bucket", 4, 4, marks=[pytest.mark.release, pytest.mark.timeout(900)]),
    ],
    indirect=["place"],
)
def test_whatever_happens_each_kept_step_exports_with_its_digest(world, place, runs, events):
    play(world, place, runs, events)


@pytest.mark.release
@pytest.mark.parametrize("place", ["folder"], indirect=True)
@pytest.mark.parametrize("batch", range(1, 6))
def test_so_it_does_in_many_more_histories(world, place, batch):
    play(world, place, 12, batch=batch)


BUGS = {
    "one series": (retention, "_series", lambda _: lambda *given: {"": retention.eval_losses(*given)}),
    "passes the best": (
        keeping,
        "_best_steps",
        lambda right: lambda stock, end: {at: best for at, best in right(stock, end).items() if at in stock.usable},
    ),
    "passes a divergence": (keeper, "highest_floor", lambda _: lambda ledger, stock, end: end),
    "forgets promises": (compaction, "Kept", lambda right: lambda *given: replace(right(*given), is_promised=False)),
    "needs moments": (stored, "load_weights", lambda _: lambda *_: False),
    "needs commits": (RunFolder, "salvaged_ledger", lambda _: lambda folder, *_: folder.open_ledger()),
}


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(world, place, monkeypatch, bug):
    module, name, spoil = BUGS[bug]
    monkeypatch.setattr(module, name, spoil(getattr(module, name)))
    with pytest.raises(ZorayError, match=r"out of reach|cannot be used|record"):
        for batch in range(3):  # each version of Hypothesis draws other histories, and a batch may lack a rare one
            play(world, place, 60, batch=batch)


@pytest.fixture
def run(world, place):
    """A finished run that is not compacted. It has snapshots of the steps 2 (the best), 4, 6 and 8."""
    run = Run(world, place)
    run.begin({"save_steps": 2}, steps=[(1.0 if step == 2 else None, "quick") for step in range(1, 8)])
    run.finish(5.0)
    run.folder.write_state({"state": "done", "step": 8, "text": ""})
    return run


def exported(run, tmp_path, step=8, adapter=True):
    """Return the digest that `zoray export` prints, and the weights that it writes."""
    to = mkdtemp(dir=tmp_path)
    with redirect_stdout(io.StringIO()) as said:
        export(run.folder.address, to, step, adapter, "runs")
    return re.findall(r"digest (\w{16})", said.getvalue()), next(Path(to).glob("*.safetensors")).read_bytes()


def test_intact_weights_export_and_all_other_commands_name_the_damage(run, tmp_path):
    whole = [exported(run, tmp_path, adapter=adapter) for adapter in (True, False)]
    with damaged([str(run.ledger.path)]):
        assert exported(run, tmp_path) == whole[0]
    run.compact()
    flip(run.copies(8, MOMENTS))
    address = run.folder.address
    copy(address, str(tmp_path / "copy"), "runs")
    for command in (run.compact, lambda: verify(address, "runs"), lambda: resume(address, ["max_steps=9"])):
        with pytest.raises(LedgerError, match="--step 8"):
            command()
    flip([str(run.ledger.path)])
    assert [exported(run, tmp_path, adapter=adapter) for adapter in (True, False)] == whole
    flip(run.copies(8, WEIGHTS))
    with pytest.raises(LedgerError, match="step 8"):
        exported(run, tmp_path)


def test_a_lost_folder_of_the_floor_is_restored_from_the_snapshots(run, tmp_path):
    run.compact()
    address = run.folder.address
    names = snapshot_names(run.ledger.floor_folder)
    shutil.rmtree(run.ledger.floor_folder)
    verify(address, "runs")
    copy(address, str(tmp_path / "copy"), "runs")
    run.compact()
    assert snapshot_names(run.ledger.floor_folder) == snapshot_names(str(tmp_path / "copy/ledger/floor")) == names


def test_a_damaged_snapshot_is_made_again_or_blocks_nothing_and_can_be_given_up(run):
    flip(run.copies(2, WEIGHTS))
    run.compact(4)
    run.export_all({2})
    flip(run.copies(2, WEIGHTS))
    run.compact(6)
    with pytest.raises(LedgerError, match="step 2"):
        verify(run.folder.address, "runs")
    for place in run.copies(2):
        shutil.rmtree(place)
    run.compact()
    verify(run.folder.address, "runs")
    assert run.recorded == [4, 6, 8]
    run.compact(None, "save_total_limit=2")
    assert run.recorded == [6, 8] and not run.copies(4)


def test_a_limit_frees_snapshots_below_a_floor_that_stays(run):
    run.compact()
    run.kill_and_resume({"save_total_limit": 1}, "a", [(None, "quick")] * 2)
    run.finish(5.0)
    assert [step for step in range(11) if run.copies(step)] == [2, 8, 10]


def test_no_command_compacts_past_a_divergence(run):
    run.diverge()
    with pytest.raises(RunError, match="finite"):
        run.compact(10)
    run.compact()
    assert run.ledger.floor_step == 7


def test_a_save_step_that_never_got_its_snapshot_is_named(run):
    run.kill_and_resume({"compact": True}, "a", [(None, "dead")] * 4)
    run.finish(5.0)
    assert run.ledger.floor_step == 12 and run.warnings[-1].endswith("10")


def test_a_floor_that_records_only_its_own_digest_keeps_all_snapshots_below_it(run):
    """Release 0.5.0 wrote such floors."""
    run.compact()
    shutil.rmtree(run.ledger.floor_folder)
    shutil.copytree(f"{run.snapshots}/step-8", f"{run.ledger.floor_folder}/step-8")
    run.ledger.drop(replace(run.ledger.floor, digests={8: run.states[8].digest}, kept={}))
    with damaged(run.copies(4, WEIGHTS)), pytest.raises(LedgerError, match="step 4"):
        verify(run.folder.address, "runs")
    run.kill_and_resume({"save_steps": None}, "b", [(3.0, "quick")] * 3)
    run.lose_table("digests")
    shutil.rmtree(run.snapshots)
    flip(run.copies(8, MOMENTS))
    run.export_all({2, 4, 6, 8})


def test_a_replaced_coordinator_does_not_overwrite_the_floor_of_its_successor(run, tmp_path):
    old = shutil.copytree(run.snapshots, tmp_path / "old")

    def freeze():
        run.roll_back(2, [(None, "quick")] * 2)
        run.compact()

    only_copy.secure(run.ledger.floor_folder, str(old), 8, run.states[8].digest, freeze)
    shutil.rmtree(run.snapshots)
    verify(run.folder.address, "runs")
    run.export_all({8})


@pytest.mark.parametrize("place", ["bucket"], indirect=True)
def test_a_bucket_copies_a_snapshot_itself_and_the_copy_is_read_once(run, monkeypatch):
    downloads = []
    download = Client.download
    monkeypatch.setattr(Client, "download", lambda *given: downloads.append(given) or download(*given))
    monkeypatch.delattr(Client, "upload")
    only_copy.secure(run.ledger.floor_folder, run.snapshots, 8, run.states[8].digest, lambda: None)
    assert len(downloads) == 1
