"""The examples that the error about a pass names."""

import pytest

from actors.replica.actor import ReplicaActor
from tests.support.run_builder import write_config
from zoray.run_file.load import load

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("keys", [{}, {"optimizer": "adamw"}])
def test_a_replica_names_the_examples_that_a_pass_reads_unless_they_are_hidden(keys, tmp_path, monkeypatch):
    actor = ReplicaActor()
    config = load(write_config(tmp_path, **keys))
    actor.load("r0", config, str(tmp_path / "snapshots"))
    actor.join(actor.handshake(actor.make_trainable_file()).header, bytes(32), {})
    read = set()
    collate = actor.loaded.task.collate
    monkeypatch.setattr(
        actor.loaded.task, "collate", lambda rows, ids, **how: read.update(ids) or collate(rows, ids, **how)
    )
    actor.checked.worker.run_pass(0, 1)
    numbers = sorted(index + 1 for index in read)
    assert numbers and actor.examples_of(0, 1, None) == numbers
    monkeypatch.setattr(type(config), "hides_data", True)
    assert actor.examples_of(0, 1, None) == []
