"""`delay`: a pass runs at predicted weights, and gives the same message on a replica at any step that may run it."""

import copy
import logging
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from random import Random
from zlib import crc32

import pytest
import torch
from safetensors.torch import load_file

from actors.protocol.messages import Failed, Item
from actors.protocol.wire import decode_reply, encode_request
from actors.replica.actor import ReplicaActor
from launch.results import stored
from launch.results.export import export
from launch.results.verify import verify
from tests.support.adamw import Unrounded, UnroundedColumns, flat, local_run, trained
from tests.support.delay import BY_SPSA, check_passes_at_each_step, message
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.policy_gradient import start_with_episodes, start_with_rewards
from tests.support.preferences import configure_pairs
from tests.support.run_builder import build_run, write_config
from zoray.errors import ConfigError, LedgerError, NumericsError
from zoray.generation.completion import Completion
from zoray.model.replica import Replica
from zoray.run.identity import check_header, identify
from zoray.run.only_copy import stored_digests
from zoray.run.snapshot import load_newest, write
from zoray.run_file.load import load
from zoray.schema.fixed import changed, fixed_keys
from zoray.shards.optimizer_state import OptimizerState
from zoray.shards.streamed import Streamed
from zoray.step.codecs import slopes as slope_codec
from zoray.step.loading.dry_run import dry_run
from zoray.step.loading.load import load_model, make_replica
from zoray.step.loading.memory_plan import needs, snapshot_bytes
from zoray.step.optimizers import moments
from zoray.step.recipe import make_recipe
from zoray.step.records import NOT_FINITE, Kind, Step
from zoray.step.step import Worker

ADAMW = {"optimizer": "adamw", "learning_rate": 1e-2}
WORDS = {"prompt": "{text}", "label_words": {"bad": "dull", "good": "good"}}
SPSA = {"trainable": "lora", "learning_rate": 0.1}


def start(folder, kind="causal_lm", **keys):
    return LocalRun(load(write_config(folder, "llama", kind, **{"max_steps": 3, "delay": 1, **keys})))


@pytest.mark.slow
@pytest.mark.every(3)
@pytest.mark.parametrize(
    "keys",
    [
        ADAMW,
        SPSA | {"method": "fzoo", "delay": 2},
        *(
            pytest.param(keys, marks=pytest.mark.slow)
            for keys in [
                ADAMW | {"delay": 2, "dtype": "bfloat16", "weight_decay": 0.5},
                ADAMW | {"kind": "classification"},
                ADAMW | {"trainable_tokens": ["fox", "dog"]},
                {"trainable": {"subspace": {"numbers": 14, "bases": "weights"}}, "method": "evolution"},
                {"optimizer": "muon", "trainable": "lora", "learning_rate": None},
                SPSA | {"method": "curvature"},
                SPSA | {"method": "evolution", "dtype": "float16", "learning_rate": 1e-2},
            ]
        ),
    ],
    ids=str,
)
def test_a_pass_is_the_same_at_each_step_that_may_run_it(keys, tmp_path):
    check_passes_at_each_step(start(tmp_path, **keys))


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("loss", ["dpo", "reward", "teacher", "spsa", "episodes"])
def test_so_it_is_with_references_and_sampled_completions(loss, tmp_path):
    keys = {"delay": 1, "max_steps": 2}
    small = keys | {"batch_size": 2, "per_pass_batch_size": 2}
    runs = {
        "dpo": lambda: LocalRun(configure_pairs(tmp_path, optimizer="adamw", **keys)),
        "reward": partial(start_with_rewards, tmp_path, beta=0.1, **small),
        "teacher": partial(start_with_rewards, tmp_path, teacher=str(MODEL), **small),
        "spsa": partial(start_with_rewards, tmp_path, **BY_SPSA, **keys),
        "episodes": partial(start_with_episodes, tmp_path, {"samples": 2}, **small),
    }
    check_passes_at_each_step(runs[loss]())


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, BY_SPSA], ids=["policy gradient", "spsa"])
def test_vllm_samples_with_the_predicted_adapter(keys, tmp_path, monkeypatch):
    class Server:
        """Answers with tokens that depend on every bit of the adapter."""

        folder = tmp_path
        loaded = staticmethod(nullcontext)

        def completions(self, adapters, rows, *_, **options):
            hashes = [crc32((adapter / "adapter_model.safetensors").read_bytes()) for adapter in adapters]
            for row, (adapter, _, seed) in rows.items():
                text = "".join(Random(hashes[adapter] + seed).choices("abcdef", k=6))
                yield {row: Completion(text, list(text.encode()), [-5.0] * 6, True)}

    monkeypatch.setattr("zoray.step.engines.vllm_server.VllmServer", lambda *_: Server())
    check_passes_at_each_step(start_with_rewards(tmp_path, {"engine": "vllm"}, delay=1, max_steps=2, **keys))


@pytest.mark.slow
@pytest.mark.parametrize("delay", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_without_rounding_it_is_torchs_adamw_with_gradients_at_predicted_weights(delay, tmp_path, monkeypatch):
    monkeypatch.setattr(slope_codec, "Rounding", Unrounded)
    monkeypatch.setattr(slope_codec, "Columns", UnroundedColumns)
    monkeypatch.setattr(moments, "trial_digest", lambda *_: 0)  # its made-up slopes are rounded ones
    monkeypatch.setattr("zoray.ledger.commits.RoundedSlopes.check", lambda *_: None)
    keys = {"max_steps": 8, "batch_size": 2, "learning_rate": 3e-3, "adam_beta1": 0.8, "adam_epsilon": 1e-5}
    run = local_run(tmp_path, delay=delay, **keys)
    model = copy.deepcopy(run.model)
    weights = flat(model)
    optimizer = torch.optim.AdamW([weights], 3e-3, (0.8, 0.999), 1e-5, weight_decay=0)
    past = [weights.clone()] * (delay + 2)
    for commit in run.steps():
        known, before = past[-1 - delay], past[-2 - delay]
        torch.nn.utils.vector_to_parameters(known + {1: 1.44, 2: 1.952}[delay] * (known - before), trained(model))
        (batch,) = run.batches.of_pass(commit.step, 0)
        gradients = torch.autograd.grad(model(**batch).loss, trained(model))
        weights.grad = torch.cat([gradient.reshape(-1) for gradient in gradients])
        torch.nn.utils.clip_grad_norm_([weights], 1.0)
        optimizer.step()
        past.append(weights.clone())
    assert (flat(run.model) - weights).norm() < 1e-3 * (weights - past[0]).norm()


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("keys", [ADAMW, SPSA], ids=["adamw", "spsa"])
def test_all_ways_to_a_step_lead_to_the_same_passes_also_over_a_skipped_step(keys, tmp_path, monkeypatch):
    run = start(tmp_path, delay=2, **keys)
    commits = []
    for step in range(6):
        results = [run.worker.run_pass(step, part) for part in range(len(run.config.passes))]
        if step == 4:
            results = [replace(NOT_FINITE, slopes=(-128,) * len(result.slopes)) for result in results]
        state = commits[-1].method_state if commits else ()
        commits.append(run.committer.commit(Step(step, keys["learning_rate"], state=state), results).commit)
        run.replica.apply(commits[-1])
    assert [commit.applied for commit in commits].count(False) == 1
    write(str(tmp_path / "snapshots"), run.replica)
    digest = f"{run.replica.digest():016x}"
    assert stored_digests(str(tmp_path / "snapshots" / "step-6")).whole == digest

    def worker(**memory):
        replica = make_replica(run.config, load_model(run.config), b"", run.task.objective, **memory)
        made = Worker(make_recipe(run.config), replica, run.batches)
        made.follow(made.prepare())
        return made

    at_once, joiner, streamed = worker(), worker(), worker(memory=Streamed)
    monkeypatch.setattr(moments, "_CPU_CHUNK", 3 * 128)
    in_chunks = worker()
    at_once.replica.apply(commits)
    in_chunks.replica.apply(commits)
    assert load_newest(str(tmp_path / "snapshots"), joiner.replica, {6: (digest, bytes(32))})
    for commit in commits:
        early = message(streamed, commit.step + 2)
        streamed.replica.apply(commit)
        assert message(streamed, commit.step + 2) == early
    for other in (at_once, joiner, streamed, in_chunks):
        assert f"{other.replica.digest():016x}" == digest
        assert [message(other, step) for step in (6, 7, 8)] == [message(run.worker, step) for step in (6, 7, 8)]


@pytest.mark.slow
def test_the_digest_covers_what_is_kept_and_a_failed_pass_changes_nothing(tmp_path):
    run = start(tmp_path, max_steps=2, **ADAMW)
    replica = run.replica
    list(run.steps())
    digest = replica.digest()
    with pytest.raises(ZeroDivisionError), replica.predicted(3):
        assert replica.step == 3 and replica.digest() != digest
        raise ZeroDivisionError
    for step in (1, 4):
        with pytest.raises(NumericsError, match="at step 2"):
            run.worker.run_pass(step, 0)
    assert (replica.step, replica.digest()) == (2, digest)
    for kept in (replica.shards()[-1].values, replica.moments["usual size@-1"]):
        kept.neg_()
        assert replica.digest() != digest
        kept.neg_()


@pytest.mark.slow
def test_an_actor_runs_passes_early_and_all_else_at_its_step(tmp_path):
    run = start(tmp_path, threads_per_replica=torch.get_num_threads(), **ADAMW)
    records = [commit.encode() for commit in run.steps()]
    actor = ReplicaActor()

    def ask(kind, step, commits):
        item = Item(kind, step)
        return decode_reply("r0", item, actor.work(encode_request(item, b"".join(records[:commits]))))

    try:
        actor.load("r0", run.config, str(tmp_path))
        actor.join(actor.handshake(actor.make_trainable_file()).header, bytes(32), {})
        early = ask(Kind.PASS, 3, commits=2).payload
        for kind, step in ((Kind.PASS, 4), (Kind.PASS, 1), (Kind.DIGEST, 3), (Kind.EVAL, 3)):
            assert isinstance(ask(kind, step, commits=2), Failed)
        assert ask(Kind.PASS, 3, commits=3).payload.sketches == early.sketches
    finally:
        logging.getLogger("zoray").removeHandler(actor._warnings)


@pytest.mark.slow
def test_a_stored_run_verifies_and_exports_its_committed_weights(tmp_path, monkeypatch):
    built = build_run(tmp_path, "llama", delay=1, snapshots=(4,), **ADAMW)
    verify(built.name, built.output_dir)
    export(built.name, str(tmp_path / "adapter"), None, True, built.output_dir)
    exported = load_file(tmp_path / "adapter" / "adapter_model.safetensors")
    committed = {name.replace(".default", ""): values for name, values in built.replica.memory.parameters.items()}
    torch.testing.assert_close(exported, committed, rtol=0, atol=0)
    for has_gpu in (False, True):  # with one, the adapter is replayed alone, and then copied
        monkeypatch.setattr(stored, "_has_gpu", lambda: has_gpu)  # noqa: B023 (used at once)
        assert stored.restore(*stored.open_run(built.name, built.output_dir), 5).digest() == built.digests[5]


@pytest.mark.slow
@pytest.mark.parametrize(("begun", "edited"), [(0, 1), (1, 0)])
def test_a_run_keeps_the_delay_that_it_began_with(begun, edited, tmp_path):
    built = build_run(tmp_path, "llama", delay=begun, max_steps=1, **ADAMW)
    folder, config, ledger = stored.open_run(built.name, built.output_dir)
    other = folder.config([f"delay={edited}"])
    assert fixed_keys(config)["delay"] == begun
    assert [key for key, *_ in changed(config, other)] == ["delay"]
    with pytest.raises(LedgerError, match="delay"):
        check_header(ledger.header, identify(built.replica, "", other), other, "here")
    with pytest.raises(LedgerError, match="delay"):
        stored.restore(folder, other, ledger)


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"trainable": "full"}, "base weights"),
        ({"trainable": ".*norm.*", **ADAMW}, "base weights"),
        ({"privacy": {"epsilon": 8, "public_eval": True}, **ADAMW}, "noised"),
        ({"trainable": "head", "kind": "classification", "task": WORDS}, "linear probe"),
    ],
)
def test_what_cannot_have_a_delay_is_refused(keys, reason, tmp_path):
    with pytest.raises(ConfigError, match=reason) as refusal:
        load(write_config(tmp_path, "llama", delay=1, **keys))
    assert "`delay: 1`" in refusal.value.what


def test_so_are_moments_that_zoray_does_not_know():
    state = OptimizerState()
    state.moments["own"] = torch.zeros(1)
    with pytest.raises(ConfigError, match="moments"):
        Replica(torch.nn.Linear(2, 2), optimizer=lambda _: state, delay=1)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [ADAMW, SPSA], ids=["adamw", "spsa"])
def test_the_plan_counts_what_is_kept(keys, tmp_path):
    def sizes(delay):
        run = start(tmp_path, delay=delay, **keys)
        shapes = dry_run(run.config)
        held = [*(shard.values for shard in run.replica.shards()), *run.replica.moments.values()]
        planned = sum(needs(run.config, shapes).host.values())
        return torch.tensor([sum(values.nbytes for values in held), snapshot_bytes(run.config, shapes), planned])

    held, in_snapshot, planned = (sizes(2) - sizes(0)).tolist()
    assert 0.7 * held <= in_snapshot <= held < planned  # the blocks of a tiny adapter are not full
