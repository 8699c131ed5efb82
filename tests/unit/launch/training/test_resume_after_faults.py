"""However a machine's fault ends a run, a resume on healthy machines gives the weights of an undisturbed run.

So does the run itself, if only one of its processes is faulty.
"""

import math
import shutil
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from unittest.mock import patch

import pytest

from actors.membership import rebalancing as membership
from actors.membership.roster import NodeView
from actors.protocol import checks, digests
from actors.replica.joined import JoinedReplica
from launch.results.verify import verify
from launch.training.train import resume, train
from tests.support.full_disk import full
from tests.support.paths import MODEL
from tests.support.private_runs import notes, run_file, write_rows
from tests.support.without_ray import without_ray
from zoray.errors import EngineEnded, LedgerError, NumericsError
from zoray.ledger.log import Ledger
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder
from zoray.run_file.yaml12 import dump_yaml
from zoray.step.gradients.curator import Curator
from zoray.step.records import NOT_FINITE, Kind

pytestmark = pytest.mark.slow
release = partial(pytest.param, marks=pytest.mark.release)

STEPS = 14
FAULTY_STEP = 7
SPSA = {"method": "mezo", "directions": 2, "directions_per_pass": 1, "per_direction_batch_size": 1}
ADAMW = {"optimizer": "adamw", "batch_size": 2, "per_pass_batch_size": 1}
REWARD = {"kind": "reward", "reward": "tests.support.reward_functions:variety", "prompt": "{text}", "max_new_tokens": 2}
RECIPES = {"spsa": SPSA, "adamw": ADAMW, "delay": ADAMW | {"delay": 2}, "reward": SPSA | {"task": REWARD}}


def start(place, recipe, *overrides):
    data = {
        "train": write_rows(place / "a.jsonl", notes(range(32))),
        "eval": write_rows(place / "b.jsonl", notes([40])),
    }
    keys = {
        "model": str(MODEL),
        "trainable": {"lora": {"r": 2}},
        "learning_rate": 1e-3,
        "max_steps": STEPS,
        "save_steps": 1,
        "eval_steps": FAULTY_STEP,
        "replicas": 1,
        "output_dir": str(place),
        "run_name": "run",
        **RECIPES[recipe],
    }
    keys["task"] = keys.get("task", {"kind": "causal_lm"}) | data
    (place / "run.yaml").write_text(dump_yaml(keys))
    with without_ray():
        train(str(place / "run.yaml"), list(overrides))
    return RunFolder(place / "run")


def resumed(place, repair=False):
    with without_ray():
        resume(str(place / "run"), ["replicas=1"], repair=repair)
    return RunFolder(place / "run")


def result_of(folder):
    losses = {table: [row["loss"] for row in folder.rows(table)] for table in ("steps", "evaluations")}
    return losses, {row["step"]: row["digest"] for row in folder.rows("digests")}[STEPS]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    return cache(lambda recipe: start(tmp_path_factory.mktemp(recipe), recipe))


def faulty(fault, step=FAULTY_STEP):
    """From a step on, let `fault(joined, item, compute)` stand in for the replicas' work."""
    run_item = JoinedReplica.run_item

    def run(joined, item, *arguments):
        compute = partial(run_item, joined, item, *arguments)
        return fault(joined, item, compute) if item.step >= step else compute()

    return patch.object(JoinedReplica, "run_item", run)


@contextmanager
def ends_with(text):
    with pytest.raises((NumericsError, AssertionError), match=text):  # of `without_ray`, with the run's last words
        yield


def frozen_nan(joined, item, compute):
    """It begins between two passes, also in a fresh process, so that step is committed without the second."""
    if item.kind is Kind.PASS and (item.step, item.part) > (FAULTY_STEP, 0):
        joined.replica.model.get_input_embeddings().weight.data.fill_(math.nan)
    return compute()


def trained_nan(joined, item, compute):
    """It gets into the snapshots, with a digest that fits."""
    joined.replica.shards()[0].values.data.fill_(math.nan)
    return compute()


def moment_nan(joined, item, compute):
    """It gets into the snapshot of a step whose loss is still finite."""
    for moment in joined.replica.moments.values():
        moment.fill_(math.nan)
    return compute()


def huge_slope(joined, item, compute):
    """It gets into a commit, which ruins the weights."""
    return replace(compute(), scale=2.0**100) if item == (Kind.PASS, FAULTY_STEP, 0) else compute()


def nan_result(joined, item, compute):
    is_hit = item.kind is Kind.PASS and (item.step, item.part) > (FAULTY_STEP, 0)
    return replace(compute(), loss=math.nan) if is_hit else compute()


def malformed(joined, item, compute):
    return replace(compute(), slopes=()) if item.kind is Kind.PASS else compute()


def raising(kind, error):
    def fail(joined, item, compute):
        if item.kind is kind:
            raise error
        return compute()

    return fail


@pytest.mark.release
@pytest.mark.parametrize(
    ("recipe", "fault", "ending", "overrides"),
    [
        ("spsa", frozen_nan, "no loss was finite", []),
        ("spsa", huge_slope, "no loss was finite", []),
        release("spsa", raising(Kind.PASS, MemoryError()), "every replica", []),
        ("spsa", raising(Kind.PASS, EngineEnded("the GPU is gone")), "die", []),
        release("spsa", trained_nan, "no loss was finite", []),
        release("spsa", trained_nan, "no loss was finite", ["compact=true"]),
        release("spsa", raising(Kind.EVAL, RuntimeError("ECC error")), "every replica", []),
        release("spsa", raising(Kind.DIGEST, RuntimeError("ECC error")), "every replica", []),
        release("spsa", malformed, "die", []),
        release("adamw", frozen_nan, "no loss was finite", ["compact=true"]),
        release("adamw", moment_nan, "no loss was finite", []),
        release("delay", frozen_nan, "no loss was finite", []),
        release("reward", nan_result, "no completion", []),
    ],
)
def test_the_only_machine_is_faulty(recipe, fault, ending, overrides, undisturbed, tmp_path):
    # The other endings come only after a fresh process has failed too, which this limit would prevent.
    limit = patch.multiple(membership, _MAX_FAILURES=1, _MAX_TRYING=0) if ending == "die" else nullcontext()
    with limit, faulty(fault), ends_with(ending):
        start(tmp_path, recipe, *overrides)
    assert result_of(resumed(tmp_path)) == result_of(undisturbed(recipe))
    verify(str(tmp_path / "run"), "runs")


@pytest.mark.release
def test_a_resume_on_the_faulty_machine_ends_at_the_same_step(undisturbed, tmp_path):
    for job in (partial(start, tmp_path, "spsa"), partial(resumed, tmp_path)):
        with faulty(trained_nan, step=0), ends_with("no loss was finite"):
            job()
        assert RunFolder(tmp_path / "run").read_state()["step"] == 5
    assert result_of(resumed(tmp_path)) == result_of(undisturbed("spsa"))


@pytest.mark.release
def test_a_run_that_has_reached_its_end_by_skipping_steps(undisturbed, tmp_path):
    with faulty(frozen_nan, step=STEPS - 2):
        assert start(tmp_path, "spsa").read_state()["state"] == "done"
    assert result_of(resumed(tmp_path)) == result_of(undisturbed("spsa"))


def test_two_replicas_disagree_on_the_weights(undisturbed, tmp_path):
    def drift(joined, item, compute):
        if item.kind is Kind.PASS:
            joined.replica.shards()[0].values.data.add_(1 + int(joined.name[1:]))
        return compute()

    with patch.object(digests, "_MAX_DISAGREEMENTS", 0), faulty(drift), ends_with("disagreed"):
        start(tmp_path, "spsa", "replicas=2", "check_share=0")
    assert result_of(resumed(tmp_path)) == result_of(undisturbed("spsa"))


@pytest.mark.release
def test_a_replica_sends_wrong_slopes(undisturbed, tmp_path):
    def miscompute(joined, item, compute):
        return replace(compute(), scale=64.0) if item.kind is Kind.PASS and joined.name == "r0" else compute()

    with (
        patch("tests.support.without_ray.NodeView", lambda node, _: NodeView(node, 3)),
        patch.object(checks, "_MAX_CONVICTIONS", 0),
        faulty(miscompute),
        ends_with("wrong slopes"),
    ):
        start(tmp_path, "spsa", "replicas=3", "check_share=1")
    assert result_of(resumed(tmp_path)) == result_of(undisturbed("spsa"))


@pytest.mark.release
def test_a_fresh_process_repeats_the_nan_of_the_only_replica(undisturbed, tmp_path):
    with faulty(lambda joined, item, compute: frozen_nan(joined, item, compute) if joined.name == "r0" else compute()):
        assert result_of(start(tmp_path, "spsa")) == result_of(undisturbed("spsa"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("recipe", "keys"),
    [
        ("spsa", ["dtype=bfloat16", "save_steps=99"]),
        release("spsa", ["trainable=full", "memory.kind=streamed", "save_steps=99"]),
        release("adamw", ["save_steps=99"]),
        release("adamw", ["save_steps=2", "memory.kind=streamed"]),
        release("delay", ["save_steps=99"]),
        release("delay", ["save_steps=2"]),
    ],
)
def test_an_error_of_two_percent_is_undone_and_the_other_replicas_keep_their_base_model(recipe, keys, tmp_path):
    def miscompute(joined, item, compute):
        result = compute()
        if item.kind is not Kind.PASS or joined.name != "r0":
            return result
        return replace(result, scale=1.02 * result.scale) if result.slopes else replace(result, loss=1.02 * result.loss)

    expected = result_of(start(tmp_path, recipe, *keys))
    shutil.rmtree(tmp_path / "run")
    with (
        patch("tests.support.without_ray.NodeView", lambda node, _: NodeView(node, 3)),
        patch.object(checks, "_is_due", lambda state: state.step in (4, STEPS - 1)),
        faulty(miscompute),
    ):
        folder = start(tmp_path, recipe, *keys, "replicas=3")
    assert result_of(folder) == expected and "computed again" in (folder.path / "log.txt").read_text()
    assert [row["replica"] for row in folder.scan("events") if row["event"] in ("lost", "left")] == ["r0"]


@pytest.mark.release
def test_the_disk_is_full_or_the_head_loses_power(undisturbed, tmp_path):
    append = Ledger.append
    at_power_loss = tmp_path / "copy"

    def fail(ledger, commit):
        if commit.step == STEPS - 2:
            shutil.copytree(tmp_path / "run", at_power_loss / "run", ignore=shutil.ignore_patterns(".*"))
            with (at_power_loss / ledger.path.relative_to(tmp_path)).open("ab") as file:
                file.write(commit.encode()[:-3])
            full()
        append(ledger, commit)

    with patch.object(Ledger, "append", fail), ends_with("space|full"):
        start(tmp_path, "spsa")
    for place in (tmp_path, at_power_loss):
        assert result_of(resumed(place)) == result_of(undisturbed("spsa"))


def test_the_disk_damages_a_commit(undisturbed, tmp_path):
    folder = RunFolder(shutil.copytree(undisturbed("spsa").path, tmp_path / "run"))
    with folder.store.open_ledger() as ledger:
        record = ledger.records(STEPS - 3, STEPS - 2)
    ledger.path.write_bytes(ledger.path.read_bytes().replace(record, record[:-1] + bytes([record[-1] ^ 1])))
    with pytest.raises(LedgerError, match="--repair"):
        verify(folder.address, "runs")
    assert result_of(resumed(tmp_path, repair=True)) == result_of(undisturbed("spsa"))


def start_private(place, *overrides):
    write_rows(place / "rows.jsonl", notes(range(120)))
    path = run_file(place, max_steps=8, batch_size=2, replicas=1, output_dir=str(place / "runs"), run_name="run")
    with without_ray():
        train(str(path), list(overrides))


def charges(place):
    return {path.name: path.read_bytes() for path in (place / "key").rglob("charges/*")}


@pytest.mark.release
def test_a_private_run_goes_on_after_skipped_steps_whose_budget_stays_spent(tmp_path):
    def lose(joined, item, compute):
        return replace(NOT_FINITE, epsilon=compute().epsilon) if item.kind is Kind.PASS else compute()

    make_key(str(tmp_path / "key"))
    with faulty(lose, step=1), ends_with("no loss was finite"):
        start_private(tmp_path)
    spent = charges(tmp_path)
    with resumed(tmp_path / "runs").store.open_ledger() as ledger:
        assert [commit.step for commit in ledger.commits() if commit.applied] == [0, 6, 7]
    assert (len(spent), len(charges(tmp_path))) == (6, 8)
    assert spent.items() < charges(tmp_path).items()


@pytest.mark.release
def test_a_key_stores_no_sum_that_a_fault_has_made_nan(tmp_path):
    noised_mean = Curator.noised_mean

    def spoil(curator, replica, *arguments):
        return noised_mean(curator, replica, *arguments) * (math.nan if replica.step else 1)

    make_key(str(tmp_path / "key"))
    unused_key = shutil.copytree(tmp_path / "key", tmp_path / "unused")
    start_private(tmp_path, "run_name=undisturbed")
    spent = charges(tmp_path)
    shutil.rmtree(tmp_path / "key")
    unused_key.rename(tmp_path / "key")
    with patch.object(Curator, "noised_mean", spoil), ends_with("not finite"):
        start_private(tmp_path)
    assert resumed(tmp_path / "runs").last("digests") == RunFolder(tmp_path / "runs/undisturbed").last("digests")
    assert charges(tmp_path) == spent
