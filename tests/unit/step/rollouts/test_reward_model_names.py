"""The last part of a reward model's path is never imported, whatever it looks like."""

import sys

from launch.joining.terms import Offer, accept
from tests.support.joining import stored
from zoray.data.unused import taken_by_code


def test_a_guest_imports_nothing_for_a_reward_model(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.chdir(tmp_path)
    run = stored(tmp_path, task={"kind": "reward", "train": "owner/data", "reward": "/models/runs.first.mark:x/"})
    (run.path / "mark.py").write_text("open('imported', 'w').close()\n")
    config = accept(run, Offer()).terms.config  # without trust
    taken_by_code(config.task)
    assert not (tmp_path / "imported").exists()
