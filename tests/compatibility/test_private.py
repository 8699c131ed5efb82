"""The budget of a stored private run is neither paid twice nor forgotten. Each of these runs has spent all of it."""

import pytest

from launch.training.train import resume
from tests.compatibility.stored import KEYS
from tests.support.without_ray import without_ray
from zoray.errors import ZorayError
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder

pytestmark = pytest.mark.slow


def go_on(run, *overrides):
    with without_ray():
        resume(str(run), list(overrides))


def lose_last_commit(run):
    """Cut the ledger as a crash would, and return what it was."""
    ledger = run / "ledger" / "commits.bin"
    whole = ledger.read_bytes()
    ledger.write_bytes(whole[:-100])
    for name in ("state.json", "metrics/digests.jsonl"):
        (run / name).unlink()
    return whole


def payments(key):
    return {path: path.read_bytes() for folder in ("charges", "sums") for path in (key / folder).iterdir()}


@pytest.mark.parametrize("name", KEYS)
def test_a_lost_commit_gets_the_sum_that_the_key_has_paid_for(runs, name):
    folder = RunFolder(runs / name)
    paid = payments(runs / KEYS[name])
    for _ in range(2):
        whole = lose_last_commit(folder.path)
        go_on(folder.path)
        assert (folder.ledger / "commits.bin").read_bytes() == whole
        assert payments(runs / KEYS[name]) == paid
        folder.write_config(folder.config())  # in today's format, as the command does


@pytest.mark.every(2)
@pytest.mark.parametrize("name", KEYS)
def test_the_spent_budget_pays_for_no_other_sum(runs, name):
    run = runs / name
    key = runs / KEYS[name]
    with pytest.raises(ZorayError, match=r"max_steps|pays for"):
        go_on(run, "max_steps=4")
    (key / "charges" / "2").write_text("0" * 64)  # as if it had paid for a sum of other weights
    paid = payments(key)
    lose_last_commit(run)
    with pytest.raises(AssertionError, match="budget is spent"):
        go_on(run)
    with RunFolder(run).open_ledger() as ledger:
        assert ledger.next_step == 2
    assert payments(key) == paid


def test_the_first_resume_refuses_another_key_and_edited_rows(runs, tmp_path):
    run = runs / "v9-private"
    whole = lose_last_commit(run)
    with pytest.raises(ZorayError, match="not the key"):
        go_on(run, f"privacy.key={make_key(str(tmp_path / 'new'))}")
    rows = runs / "data" / "labels.jsonl"
    original = rows.read_text()
    rows.write_text(original.replace("list", "tuple", 1))
    with pytest.raises(ZorayError, match="other"):
        go_on(run)
    rows.write_text(original)
    go_on(run)
    assert (run / "ledger" / "commits.bin").read_bytes() == whole
    assert "checksum" not in (run / "log.txt").read_text()
