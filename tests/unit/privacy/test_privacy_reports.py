"""What a private run publishes suffices to compute its epsilon, and private held-out data are scored locally."""

import json
import warnings

import pytest

from actors.replica.redaction import redaction_for
from launch.policy import policy_of
from launch.preparing.plan import plan
from launch.results.evaluate import evaluate
from tests.support.local_run import LocalRun
from tests.support.private_runs import configure, notes, run_file, write_rows
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder
from zoray.run.identity import identify, ledger_header
from zoray.step.records import Step

pytestmark = pytest.mark.slow


def planned(path, capsys):
    plan(str(path), [], None, "64GiB", None, as_json=True)
    return json.loads(capsys.readouterr().out)["privacy"]


def train(config):
    """Leave the folder of a finished run, and return it with the epsilon that its last pass has reported."""
    run = LocalRun(config)
    folder = RunFolder.create(config, "run")
    facts = redaction_for(config).data_facts(run.task)
    prepared = run.header | facts.header
    header = ledger_header(config, identify(run.replica, facts.digest, config), run.task, b"", prepared)
    with folder.store.create_ledger(header) as ledger:
        state = ()
        for step in range(config.max_steps):
            result = run.worker.run_pass(step, 0)
            commit = run.committer.commit(
                Step(step, learning_rate=1e-3, previous=ledger.head, state=state), [result]
            ).commit
            ledger.append(commit)
            run.replica.apply(commit)
            state = commit.method_state
    return folder, result.epsilon


def epsilon_of(multiplier, rate, sums, count_deviation, delta):
    from opacus.accountants import PRVAccountant

    accountant = PRVAccountant()
    accountant.step(noise_multiplier=count_deviation, sample_rate=1)
    for _ in range(sums):
        accountant.step(noise_multiplier=multiplier, sample_rate=rate)
    with warnings.catch_warnings(action="ignore"):
        return accountant.get_epsilon(delta)


@pytest.mark.release
def test_the_plan_the_header_and_the_card_give_the_epsilon_and_eval_prints_private_scores(tmp_path, capsys):
    write_rows(tmp_path / "rows.jsonl", [{**row, "*id*": row["patient"]} for row in notes(range(300))])
    key = make_key(str(tmp_path / "key"))
    privacy = {"epsilon": 1, "unit": "*id*"}
    before = planned(run_file(tmp_path, privacy), capsys)
    assert [path.name for path in (tmp_path / "key").iterdir()] == ["key.json"]

    config = configure(tmp_path, privacy)
    folder, reported = train(config)
    with folder.store.open_ledger() as ledger:
        header = ledger.header
    record = header["privacy"]
    values = [record[name] for name in ("noise_multiplier", "sampling_rate", "sums", "count_deviation")]
    assert epsilon_of(*values, header["mathematics"]["privacy.delta"]) == reported == before["epsilon"]
    assert 0.97 < reported <= 1 and record["sampling_rate"] == min(1, 8 / record["count"])
    assert all(before[name] == value for name, value in record.items() if name != "key")

    policy_of(config).extend_model_card(folder, 4, tmp_path / "README.md")
    card = (tmp_path / "README.md").read_text("utf-8")
    multiplier, rate, sums, count, deviation = map(json.loads, card.splitlines()[-1].split("|")[2:-1])
    assert [multiplier, rate, sums, deviation] == values and count == record["count"] and r"\*id\*" in card

    stored = {path: path.read_bytes() for path in folder.path.rglob("*") if path.is_file()}
    held_out = write_rows(tmp_path / "held-out.jsonl", notes(range(300, 320)))
    evaluate(folder.address, None, True, "runs", [f"task.eval={held_out}", f"privacy.key={key}-gone"])
    assert json.loads(capsys.readouterr().out)["count"] == 20
    assert stored == {path: path.read_bytes() for path in folder.path.rglob("*") if path.is_file()}


def test_a_plan_needs_neither_the_key_nor_the_data(tmp_path, capsys):
    path = run_file(tmp_path, {"epsilon": 0.5})
    assert list(planned(path, capsys)) == ["notes"]
    write_rows(tmp_path / "rows.jsonl", notes(range(1000)))
    plan(str(path), [], None, "64GiB", None, as_json=False)
    printed = capsys.readouterr().out
    assert "4 sums with noise multiplier" in printed and "There is no key" in printed
