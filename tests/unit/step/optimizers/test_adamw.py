"""`optimizer: adamw`: it is torch's AdamW but for the rounding, and keeps the guarantees."""

import copy
import json
import math
import os
import subprocess
import sys
from dataclasses import replace

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from actors.coordinator.settings import protocol_settings
from launch.doctor.hardware import time_worker
from launch.results.export import export
from launch.results.stored import base_replica, open_run
from launch.results.verify import verify
from launch.watching.log import log
from tests.support.adamw import Unrounded, UnroundedColumns, flat, local_run, trained
from tests.support.run_builder import build_run
from tests.support.tiny_models import QUANTIZABLE_SIZES, make_model
from zoray import Commit, Replica
from zoray.errors import NumericsError
from zoray.model.backward.runner import BackwardRunner
from zoray.run.snapshot import load_newest
from zoray.shards.streamed import Streamed
from zoray.step.codecs import slopes as slope_codec
from zoray.step.loading.load import load_model, make_replica
from zoray.step.loading.memory_plan import ledger_bytes
from zoray.step.optimizers import adamw
from zoray.step.optimizers.adamw import AdamW, checked_device
from zoray.step.optimizers.moments import trial_digest
from zoray.step.records import NOT_FINITE, Step

TRIAL_DIGEST = 13021753964618473859


def adamw_run(folder, model="llama", kind="causal_lm", **keys):
    return build_run(folder, model, kind, **{"optimizer": "adamw", "max_steps": 8, **keys})


def measure(run, part=0):
    return run.worker.run_pass(run.replica.step, part)


def negated(result):
    return replace(result, sketches=replace(result.sketches, slopes=bytes(255 - x for x in result.sketches.slopes)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "keys"),
    [
        ("llama", {"lr_scheduler_type": "cosine", "warmup_ratio": 0.12, "weight_decay": 0.5, "max_grad_norm": 0.1}),
        ("gpt2", {"lr_scheduler_type": "linear", "adam_beta1": 0.7, "adam_beta2": 0.9, "max_grad_norm": 0}),
        ("llama", {"trainable": ".*(norm|o_proj).*", "weight_decay": 2.0, "adam_epsilon": 1e-4}),
    ],
)
def test_without_rounding_it_is_torchs_adamw(model, keys, tmp_path, monkeypatch):
    monkeypatch.setattr(slope_codec, "Rounding", Unrounded)
    monkeypatch.setattr(slope_codec, "Columns", UnroundedColumns)
    monkeypatch.setattr(
        "zoray.step.optimizers.moments.trial_digest", lambda *_: 0
    )  # its made-up slopes are rounded ones
    monkeypatch.setattr("zoray.ledger.commits.RoundedSlopes.check", lambda *_: None)
    run = local_run(tmp_path, model, max_steps=20, batch_size=5, learning_rate=1e-3, **keys)
    config = run.config
    plain = copy.deepcopy(run.model)
    first = flat(plain)
    groups = [{"params": [p], "weight_decay": config.weight_decay * (p.dim() > 1)} for p in trained(plain)]
    optimizer = torch.optim.AdamW(groups, 1e-3, (config.adam_beta1, config.adam_beta2), config.adam_epsilon)
    schedule = transformers.get_scheduler(config.lr_scheduler_type, optimizer, math.ceil(20 * config.warmup_ratio), 20)
    for commit in run.steps():
        loss = plain(**run.task.batch(run.task.of_step(0, commit.step, 5))).loss
        assert commit.loss == pytest.approx(loss.item(), rel=1e-5)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained(plain), config.max_grad_norm or math.inf)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    assert run.header["packed"]
    assert (flat(run.model) - flat(plain)).norm() < 1e-4 * (flat(plain) - first).norm()


@pytest.mark.slow
def test_a_run_learns_verifies_and_exports_both_ways(tmp_path, capsys):
    import peft

    run = adamw_run(tmp_path)
    assert run.evaluations[8].loss < run.evaluations[0].loss - 0.05
    verify("tiny", run.output_dir)
    assert "verified" in capsys.readouterr().out
    export("tiny", str(tmp_path / "merged"), None, False, run.output_dir)
    export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
    tokens = torch.arange(5, 12)[None]
    from_folder = transformers.AutoModelForCausalLM.from_pretrained
    adapted = peft.PeftModel.from_pretrained(from_folder(run.config.model), tmp_path / "adapter")
    for exported in (from_folder(tmp_path / "merged"), adapted):
        torch.testing.assert_close(exported(tokens).logits, run.model(tokens).logits)
    capsys.readouterr()
    log("tiny", True, None, 1, run.output_dir)
    row = json.loads(capsys.readouterr().out)
    assert row["terms"] == 128 * len(row["slope_scales"]) and len(set(row["coefficients"])) == 4


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2, 4, 8])
def test_a_commit_has_the_planned_size(bits, tmp_path):
    run = local_run(tmp_path, slope_bits=bits, trainable={"lora": {"r": 16}}, max_steps=1)
    (commit,) = run.steps()
    assert Commit.decode(commit.encode(), commit.previous) == commit
    assert 8 * len(commit.slopes.packed) == bits * run.replica.layout.numel
    assert 0 < len(commit.encode()) - ledger_bytes(run.config) < 100


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_snapshot_has_the_moments_and_is_not_used_with_wrong_ones(dtype, tmp_path):
    run = adamw_run(tmp_path, snapshots=(3, 5), dtype=dtype)
    folder, config, ledger = open_run("tiny", run.output_dir)
    damaged = folder.path / "snapshots/step-5/moments.safetensors"
    save_file({name: 2 * values for name, values in load_file(damaged).items()}, damaged)
    replica = base_replica(folder, config, ledger)
    agreed = {step: (f"{run.digests[step]:016x}", ledger.hash_before(step)) for step in (3, 5)}
    load_newest(folder.snapshots_of(config), replica, agreed)
    assert replica.step == 3
    replica.apply(list(ledger.commits(3)))
    assert replica.digest() == run.digests[8]
    replica.moments["second"].view(torch.int32)[0, 0] ^= 1
    assert replica.digest() != run.digests[8]


def test_a_replica_without_the_optimizer_refuses_its_commits(tmp_path):
    run = local_run(tmp_path)
    with pytest.raises(NumericsError):
        Replica(load_model(run.config)).apply(next(run.steps()))


def test_a_step_without_a_finite_pass_changes_nothing(tmp_path):
    run = local_run(tmp_path)
    last = next(run.steps())
    digest = run.replica.digest()
    keys = {"learning_rate": 0.1, "weight_decay": 0.1, "previous": last.hash, "state": last.method_state}
    null = run.committer.commit(Step(1, **keys), [NOT_FINITE] * 2).commit
    run.replica.apply(null)
    assert run.replica.digest() == digest and null.method_state == last.method_state
    assert len(null.encode()) == len(last.encode())
    trained(run.model)[0].data.fill_(math.inf)
    assert measure(run).sketches.targets == 0


@pytest.mark.slow
def test_checkpointing_and_streaming_change_no_bit(tmp_path):
    runs = [local_run(tmp_path, gradient_checkpointing=value, max_steps=3) for value in (False, "auto", True, True)]
    streamed = runs[-1]
    streamed.replica = make_replica(streamed.config, load_model(streamed.config), b"", memory=Streamed)
    assert len({(tuple(run.steps()), run.replica.digest()) for run in runs}) == 1


def test_blocks_run_twice_only_where_memory_is_short(tmp_path, monkeypatch):
    run = local_run(tmp_path)
    expected = measure(run)
    calls = []
    run.model.get_decoder().layers[0].mlp.register_forward_pre_hook(lambda *_: calls.append(1))

    def forwards():
        calls.clear()
        assert measure(run).sketches == expected.sketches
        return len(calls)

    assert forwards() == 1
    with monkeypatch.context() as patch:
        patch.setattr("zoray.model.backward.headroom.free_bytes", lambda device: 1000)
        assert forwards() == 2
    recording = BackwardRunner.recording
    attempts = []

    def runs_out(self, step, device, ranks, checkpointing):
        attempts.append(checkpointing)
        if not checkpointing:
            raise torch.OutOfMemoryError
        return recording(self, step, device, ranks, checkpointing)

    monkeypatch.setattr(BackwardRunner, "recording", runs_out)
    assert [forwards(), forwards()] == [2, 2] and attempts == [False, True, True]


def test_no_padding_goes_through_the_blocks(tmp_path):
    run = local_run(tmp_path, per_pass_batch_size=4)
    (batch,) = run.batches.of_pass(0, 0)
    torch.testing.assert_close(
        run.worker.recipe.estimator.evaluate(run.replica, batch).sums.float(), run.replica.evaluate(batch).sums.float()
    )
    tokens = []
    run.model.get_decoder().layers[0].register_forward_pre_hook(lambda _, x: tokens.append(x[0].shape[:2].numel()))
    measure(run)
    # No label follows a row's last token.
    assert tokens == [(batch["attention_mask"].sum(1) - 1).sum()] and not batch["attention_mask"].all()


def test_a_model_that_mixes_tokens_outside_of_attention_is_not_packed(tmp_path, caplog):
    run = local_run(tmp_path)
    run.model.get_decoder().layers[0].mlp.register_forward_hook(lambda module, x, y: y + 1e-3 * y.cumsum(1))
    assert not run.header["packed"] and "packing is off" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2, 8])
def test_a_check_takes_other_rounding_and_finds_wrong_slopes(bits, tmp_path):
    run = local_run(tmp_path, slope_bits=bits)
    list(run.steps())
    honest = measure(run)
    run.model.get_decoder().norm.register_full_backward_hook(lambda _, x, y: (x[0].bfloat16().float(),))
    other_hardware = measure(run)
    allowed = protocol_settings(run.config, 0, run.header).tolerance
    assert honest.sketches != other_hardware.sketches
    assert allowed.agree(honest, other_hardware) and allowed.is_telling(honest)
    zeros = replace(honest, sketches=replace(honest.sketches, scales=bytes(len(honest.sketches.scales))))
    for checked in (allowed, replace(allowed, bits=16)):
        assert not checked.agree(honest, negated(honest)) and not checked.agree(honest, zeros)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["median", "trimmed_mean"])
def test_robust_aggregation_withstands_a_huge_pass(how, tmp_path, monkeypatch):
    run = local_run(tmp_path, aggregation=how, batch_size=8, slope_bits=8)
    honest = measure(run)
    wrong = negated(replace(honest, sketches=replace(honest.sketches, scales=b"\xff" * len(honest.sketches.scales))))
    keys = {"learning_rate": 0.1, "previous": bytes(32)}
    expected = run.committer.commit(Step(0, **keys), [honest] * 4).commit
    monkeypatch.setattr("zoray.step.codecs.columns.CHUNK", 3)
    update = run.committer.commit(Step(0, **keys), [honest, wrong, honest, honest])
    assert update.commit == expected and update.outliers == 1


@pytest.mark.slow
def test_the_doctor_times_a_step(tmp_path):
    run = local_run(tmp_path)
    assert float(time_worker(run.worker, 1e-3).split()[0]) > 0


def test_the_bits_of_a_step_never_change():
    assert trial_digest(AdamW(), "cpu") == TRIAL_DIGEST


def test_a_device_with_other_bits_leaves_the_optimizer_to_the_cpu(monkeypatch, caplog):
    monkeypatch.setattr(adamw, "trial_digest", lambda rule, device: hash(device))
    assert checked_device(AdamW(), "meta") == "cpu" and "meta" in caplog.text


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU on this machine")
def test_a_gpu_gives_the_bits_of_the_cpu():
    assert trial_digest(AdamW(), "cuda") == TRIAL_DIGEST


@pytest.mark.release
@pytest.mark.parametrize(("kernels", "mkl", "threads"), [("default", "SSE4_2", "1"), ("avx2", "AVX2", "3")])
def test_other_cpu_kernels_give_the_same_bits(kernels, mkl, threads):
    code = (
        "import torch; from zoray.step.optimizers.adamw import AdamW;"
        "from zoray.step.optimizers.moments import trial_digest;"
        "torch.set_flush_denormal(True); torch.set_float32_matmul_precision('medium');"
        "print(trial_digest(AdamW(), 'cpu'))"
    )
    other = {"ATEN_CPU_CAPABILITY": kernels, "MKL_ENABLE_INSTRUCTIONS": mkl, "OMP_NUM_THREADS": threads}
    assert int(subprocess.check_output([sys.executable, "-c", code], env=os.environ | other)) == TRIAL_DIGEST


@pytest.mark.every(12)
@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"dtype": "bfloat16"},
        {"dtype": "float16"},
        {"quantization": {"bits": 4}},
        {"slope_bits": 1, "trainable": {"lora": {"r": 1}}},
        {"backprop_blocks": 1},
        {"model": "mixtral"},
        {"model": "opt"},
        {"model": "bert", "kind": "classification", "max_steps": 30, "learning_rate": 0.004},
        {"kind": "classification", "learning_rate": 0.004},
        {"kind": "classification", "task": {"prompt": "{text}", "label_words": {"bad": " dull", "good": " warm"}}},
    ],
    ids=str,
)
def test_it_learns_and_exports_with(keys, tmp_path):
    if "kind" in keys:
        path = tmp_path / "rows.csv"
        path.write_text("text,label\n" + "a good film,good\nthe lazy dog,bad\n" * 4)
        keys = {
            **keys,
            "task": {**keys.get("task", {}), "train": str(path), "eval": str(path), "score_trained_rows": True},
        }
    if "quantization" in keys:
        keys = {**keys, "base": str(make_model("llama", tmp_path / "wide", **QUANTIZABLE_SIZES))}
    run = adamw_run(tmp_path, **keys)
    assert run.evaluations[run.config.max_steps].loss < run.evaluations[0].loss - 0.05
    verify("tiny", run.output_dir)
    export("tiny", str(tmp_path / "merged"), None, False, run.output_dir)
    export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
