"""Runs without a model, whose ledgers grow and are compacted."""

from tests.support.configs import by_spsa
from zoray.ledger.commits import make_commit
from zoray.ledger.floor import Floor, first_kept
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig


def new_run(output_dir, **keys):
    keys = {"model": "m", "max_steps": 99, "task": {"kind": "causal_lm", "train": "t"}, **by_spsa(keys)}
    config = RunConfig.model_validate({**keys, "output_dir": output_dir, "run_name": "a"})
    return RunFolder.create(config, ""), config


def extend(ledger, count):
    for _ in range(count):
        ledger.append(make_commit(ledger.next_step, 0.5, 1.0, 1.0, (1, 2), ledger.head))


def floor_at(ledger, step):
    return Floor(step, ledger.hash_before(step), ledger.hash_before(first_kept(step)), {step: "0"})


def drop(ledger, step):
    ledger.drop(floor_at(ledger, step))
    ledger.sweep()
