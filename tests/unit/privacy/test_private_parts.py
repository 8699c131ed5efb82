"""Replicas share a private step: one sample, one noise and one charge, whatever runs twice or dies in between."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

from actors.coordinator.settings import protocol_settings
from actors.protocol.messages import AppendCommit, Assign, Item, ReplicaLost, ReplicaReady, Reply
from actors.protocol.opening import initial_state
from actors.protocol.state_machine import transition
from actors.protocol.wire import encode_reply
from actors.replica.redaction import redaction_for
from tests.support.local_run import LocalRun
from tests.support.private_runs import configure, notes, run_file, write_rows
from zoray.config import load
from zoray.errors import ConfigError
from zoray.privacy.key import make_key
from zoray.run_file.load import dump
from zoray.schema.fixed import as_settled, changed
from zoray.step.gradients.curator import dealt
from zoray.step.records import Kind, PassResult

SPSA = {"optimizer": None, "method": "mezo", "batch_size": None, "learning_rate": 0.01, "per_direction_batch_size": 8}
DONE = PassResult((), 0.0, 0.0)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder with rows and a key. The noise is a usual one: searching for it takes seconds."""
    monkeypatch.setattr("zoray.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))
    monkeypatch.setattr("zoray.privacy.budget.spent", lambda terms, sums: terms.epsilon * sums / terms.steps)
    key = make_key(str(tmp_path / "key"))
    (tmp_path / "key/key.json").write_text(json.dumps({"key": "07" * 32, "address": key}))
    write_rows(tmp_path / "rows.jsonl", notes(range(90)))
    return tmp_path


def shared(folder):
    return LocalRun(configure(folder, {"parts": 3}))


def files(folder, name):
    return sorted(path.name for path in (folder / "key").glob(f"**/{name}/*"))


def forget_sums(folder):
    for path in list((folder / "key").glob("**/sums")):
        shutil.rmtree(path)


def two_sites(folder):
    north = write_rows(folder / "north.jsonl", notes(range(60)))
    return {"north": {"train": north}, "south": {"train": write_rows(folder / "south.jsonl", notes(range(60, 150)))}}


@pytest.mark.every(6)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lora", "probe", "spsa", "unit", "sites"])
def test_parts_give_the_commits_of_one_pass_for_one_charge(kind, folder):
    keys = SPSA if kind == "spsa" else {"per_pass_batch_size": 1, "trainable": "head" if kind == "probe" else "lora"}
    keys = keys | {"max_steps": 2} | ({"sites": two_sites(folder)} if kind == "sites" else {})
    unit = {"unit": "patient"} if kind == "unit" else {}
    whole = list(LocalRun(configure(folder, unit, **keys)).steps())
    forget_sums(folder)
    assert list(LocalRun(configure(folder, unit | {"parts": 3}, **keys)).steps()) == whole
    assert len(files(folder, "charges")) == (4 if kind == "sites" else 2)
    assert files(folder, "sums.done") and not files(folder, "sums.parts")


@pytest.mark.release
def test_a_part_tells_nothing_and_nothing_is_computed_twice(folder, monkeypatch):
    one, other = shared(folder).worker, shared(folder).worker
    for worker, part in ((one, 0), (other, 1), (other, 2)):
        assert encode_reply(Reply("r0", Item(Kind.PASS, 0), worker.run_pass(0, part))) == encode_reply(
            Reply("r0", Item(Kind.PASS, 0), DONE)
        )
    assert len(files(folder, "sums.parts")) == 3 and not files(folder, "sums")
    monkeypatch.delattr("zoray.step.gradients.curator.clipped_sum")
    one.run_pass(0, 1)
    result = one.run_pass(0, 3)
    other.run_pass(0, 0)
    assert other.run_pass(0, 3).sketches == result.sketches
    assert len(files(folder, "charges")) == len(files(folder, "sums")) == 1 and not files(folder, "sums.parts")


@pytest.mark.release
def test_parts_that_are_lost_or_of_other_weights_are_computed_again_and_leave_nothing(folder):
    right = shared(folder).worker
    expected = [right.run_pass(0, part) for part in range(4)][-1]
    forget_sums(folder)
    wrong = shared(folder).worker
    next(iter(wrong.replica.memory.shards())).values[0] += 1e-3
    right.run_pass(0, 0)
    (cut,) = (folder / "key/sums.parts").iterdir()
    cut.write_bytes(cut.read_bytes()[:-8])
    (folder / "key/sums.parts/.new-of-a-killed-writer").write_bytes(b"raw")
    wrong.run_pass(0, 1)
    right.run_pass(0, 2)
    assert right.run_pass(0, 3).sketches == expected.sketches
    assert not files(folder, "sums.parts")


@pytest.mark.release
def test_a_straggler_and_a_stop_leave_no_part(folder, monkeypatch):
    slow, fast = shared(folder), shared(folder)
    vectors = slow.worker.recipe.estimator.vectors
    commits = []

    def overtaken(*arguments):
        commits.append(next(fast.steps()))
        return vectors(*arguments)

    monkeypatch.setattr(slow.worker.recipe.estimator, "vectors", overtaken)
    slow.worker.run_pass(0, 0)
    assert commits and not files(folder, "sums.parts")
    fast.worker.run_pass(1, 0)
    assert files(folder, "sums.parts")
    redaction_for(fast.config).clean_up()
    assert not files(folder, "sums.parts")


@pytest.mark.slow
def test_replicas_with_a_copy_of_the_key_each_are_refused(folder):
    one, other = shared(folder).worker, shared(folder).worker
    one.run_pass(0, 0)
    shutil.copytree(folder / "key", folder / "copy")
    other.run_pass(0, 1)
    shutil.rmtree(folder / "key")
    (folder / "copy").rename(folder / "key")
    one.run_pass(0, 2)
    with pytest.raises(ConfigError, match="do not see one folder") as caught:
        one.run_pass(0, 3)
    assert caught.value.is_free_of_data and not files(folder, "sums")


def test_parts_have_every_member_once_and_hide_a_long_row():
    lengths = [256, *np.random.default_rng(0).integers(8, 17, 200).tolist()]
    hands = dealt(lengths, 4)
    assert sorted(place for hand in hands for place in hand) == list(range(201))
    assert np.ptp([sum(lengths[place] for place in hand) for hand in hands]) <= 8
    assert dealt([], 2) == [[], []]


@pytest.mark.parametrize(
    ("privacy", "keys", "parts"),
    [
        ({}, {"batch_size": None}, 8),
        ({}, {"batch_size": 100}, 1),
        ({}, {"batch_size": 100_000}, 16),
        ({}, {"batch_size": {0: 512, 2: 1024}}, 4),
        ({}, SPSA | {"per_direction_batch_size": None}, 8),
        ({"pass_seconds": 30}, {"batch_size": None}, 1),
        ({"parts": 5}, {}, 5),
    ],
)
def test_the_number_of_parts_follows_from_public_keys(privacy, keys, parts, folder):
    config = configure(folder, privacy, **keys)
    assert config.privacy.parts == sum(map(bool, config.passes)) == parts
    assert configure(folder, privacy, replicas=7, **keys).privacy == config.privacy


def test_a_stored_run_keeps_its_parts(folder):
    new = load(run_file(folder, batch_size=1024))
    (folder / "config.yaml").write_text(dump(new))
    assert load(folder / "config.yaml", stored=True) == new
    old = configure(folder, {"parts": 1}, batch_size=1024)
    assert len(old.passes) == 1
    assert not changed(old, as_settled(old, new))
    assert changed(old, as_settled(old, configure(folder, {"parts": 2}, batch_size=1024)))


class Coordinator:
    """The state machine of a run with two parts at each of two sites, whose passes are 0 to 2 and 3 to 5."""

    def __init__(self, folder):
        config = configure(folder, {"parts": 2}, sites=two_sites(folder), **SPSA)
        header = {"sites": {site: {"rows": 100} for site in config.sites}}
        self.state = initial_state(protocol_settings(config, 0, header), 0, bytes(32))

    def on(self, event):
        """Return the passes that are assigned after an event, by replica."""
        self.state, self.actions = transition(self.state, event, 0.0)
        assigned = (action for action in self.actions if isinstance(action, Assign))
        return {action.replica: [item.part for item in action.items] for action in assigned}

    def joins(self, name, width=1):
        return self.on(ReplicaReady(name, 0, width=width, proven=True))

    def replies(self, name, part, result=DONE):
        return self.on(Reply(name, Item(Kind.PASS, 0, part), result))


def test_a_joining_pass_waits_for_the_parts_of_its_own_site(folder):
    run = Coordinator(folder)
    assert run.joins("r0@north", width=2) == {"r0@north": [0]}
    assert run.joins("r1@north") == {"r1@north": [1]}
    assert run.joins("r2@south") == {"r2@south": [3]}
    assert run.replies("r0@north", 0) == {}
    assert run.on(ReplicaLost("r1@north", "killed")) == {"r0@north": [1]}
    assert run.replies("r0@north", 1) == {"r0@north": [2]}
    noised = PassResult((1, 2, 3, 4), 0.5, 0.0, epsilon=1.0)
    run.replies("r0@north", 2, noised)
    assert run.replies("r2@south", 3) == {"r2@south": [4]}
    assert run.replies("r2@south", 4) == {"r2@south": [5]}
    run.replies("r2@south", 5, noised)
    assert any(isinstance(action, AppendCommit) for action in run.actions)


def test_only_a_joining_pass_may_have_a_result(folder):
    committer = Coordinator(folder).state.settings.committer
    noised = PassResult((1, 2, 3, 4), 0.5, 0.0, epsilon=1.0)
    assert [bool(committer.defect(part, noised)) for part in range(6)] == [True, True, False] * 2
    assert [bool(committer.defect(part, DONE)) for part in range(6)] == [False, False, True] * 2
