"""Between two steps, a commit is written before any replica hears of it, and a report after."""

import pytest

from tests.support.coordinator_loop import train
from zoray.step.step import Committer


@pytest.mark.parametrize("adds_early", [False, True])
def test_the_next_request_goes_after_the_commit_and_before_the_report(adds_early, tmp_path, monkeypatch):
    monkeypatch.setattr(Committer, "adds_early", adds_early)  # as with AdamW, a step then begins with a computation
    requests = []

    def note_requests(coordinator):
        assign = coordinator.training._dispatch.assign

        def noted(replica, items, *rest):
            requests.append((items[0].step, coordinator.training.ledger.next_step, coordinator.journal.progress.step))
            assign(replica, items, *rest)

        coordinator.training._dispatch.assign = noted

    finish, rows = train(tmp_path, note_requests)
    assert finish.reason == "done" and rows == list(range(finish.step))
    assert all(step == written for step, written, _ in requests)
    first_of_step = {step: reported for step, _, reported in reversed(requests) if step}
    assert first_of_step and all(reported == step - 1 for step, reported in first_of_step.items())
