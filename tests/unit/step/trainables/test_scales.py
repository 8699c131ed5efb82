"""`trainable: scales` computes the slopes of the dequantized model, and its export is the trained model in 4 bits."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from safetensors.torch import load_file

from launch.results.evaluate import evaluation
from launch.results.export import export
from launch.results.stored import open_run, restore
from launch.results.verify import verify
from launch.runtime.preflight import check_inputs
from launch.serving.in_program import export_to_load
from launch.serving.served import Served
from tests.support.configs import with_traits
from tests.support.delay import BY_SPSA, check_passes_at_each_step
from tests.support.four_bits import model_keys
from tests.support.local_run import LocalRun
from tests.support.policy_gradient import start_with_rewards
from tests.support.preferences import configure_pairs
from tests.support.quantized_stores import checked_and_trained
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import make_model
from zoray.errors import ModelError, NumericsError, RunError
from zoray.model.forward import scaled
from zoray.model.forward.scaled import CHANGE, scaled_forwards
from zoray.model.weights.bnb import quantized_layers
from zoray.model.weights.bnb_layers import count_weights
from zoray.model.weights.scale_formats import Bitsandbytes
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.traits import Trait
from zoray.step.loading.dry_run import dry_run
from zoray.step.loading.load import load_model
from zoray.step.loading.memory_plan import needs
from zoray.step.loading.shapes import small_shapes, trained_weights

ADAMW = {"optimizer": "adamw", "learning_rate": 5e-2}
SPSA = {"learning_rate": 10.0}
RUN = {"model": "m", "trainable": "scales", "max_steps": 1, "task": {"kind": "causal_lm", "train": "t"}}
TOKENS = torch.arange(4, 20).view(2, 8)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """The MLPs have several pieces, of which the last is smaller."""
    monkeypatch.setattr(scaled, "_CPU_PIECE", 1 << 13)


def configure(folder: Path, form: str, family: str = "llama", **keys: Any) -> RunConfig:
    return load(write_config(folder, trainable="scales", **model_keys(form, folder, family), **keys))


def moved_run(config: RunConfig) -> LocalRun:
    """Return a run whose scales are some ten percent from the base model's."""
    run = LocalRun(config)
    generator = torch.Generator().manual_seed(0)
    for change in run.replica.memory.parameters.values():
        change.data.normal_(std=0.1, generator=generator)
    return run


def dequantized(run: LocalRun, folder: Path) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return a plain model with the run's weights, and the weights of its quantized layers at the base scales."""
    plain = transformers.AutoModelForCausalLM.from_pretrained(folder / "plain", dtype=torch.float32)
    of_base = {}
    for name, forward in scaled_forwards(run.model).items():
        units = torch.eye(forward.shape[1])
        weight = plain.get_submodule(name).weight
        is_transposed = type(plain.get_submodule(name)).__name__ == "Conv1D"
        with torch.no_grad():
            columns = forward(units) - forward(0 * units)
            weight.copy_(columns if is_transposed else columns.t())
            with scaled.base_scales(run.model):
                of_base[name] = (forward(units) - forward(0 * units)).t()
    return plain, of_base


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "family"), [("at load", "gpt2"), ("double", "llama"), ("groups", "llama"), ("rows with zeros", "llama")]
)
def test_both_estimators_measure_the_gradient_of_the_dequantized_model(tmp_path: Path, form: str, family: str) -> None:
    run = moved_run(configure(tmp_path, form, family, **ADAMW))
    replica = run.replica
    plain, of_base = dequantized(run, tmp_path)
    plain(TOKENS, labels=TOKENS).loss.backward()
    expected = []
    for spec in replica.layout.specs:
        name = spec.name.removesuffix(f".{CHANGE}")
        gradient = plain.get_submodule(name).weight.grad
        by_weight = (gradient.t() if family == "gpt2" else gradient) * of_base[name]
        expected.append(by_weight.reshape(spec.numel, -1).sum(1))
    batch = {"input_ids": TOKENS, "attention_mask": torch.ones_like(TOKENS), "labels": TOKENS}
    ranks = [(spec.rows, spec.cols) for spec in replica.layout.specs]
    losses, taps = replica.backward_runner(batch).backward(0, batch, ranks)
    assert torch.allclose(taps.sketches / losses.counts.sum(), torch.cat(expected), rtol=1e-3, atol=1e-7)

    # The rounding of most formats is coarser than this epsilon.
    probes = replica.run_pass(0, [0, 1], [batch, batch], epsilon=2e-3)
    assert replica.self_check.by_row
    slots = replica.probers.checked.model.slots
    slots.write(slots.upload([((0, 0), 1), ((0, 1), 1)], 1.0, torch.device("cpu")), 2)
    factors = [slots.factors(spec) for spec in replica.layout.specs]
    directions = torch.cat([(a[:, :, None] * b[:, None]).flatten(1) for a, b in factors], 1)
    slopes = (directions @ torch.cat(expected)).tolist()
    assert [probe.slope for probe in probes] == pytest.approx(slopes, rel=0.02, abs=3e-4)


def test_a_backward_pass_keeps_no_dequantized_weight(tmp_path: Path) -> None:
    model = load_model(configure(tmp_path, "at load", **ADAMW))
    layer = model.model.layers[0].mlp.down_proj
    saved: list[torch.Tensor] = []
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: saved.append(tensor) or tensor, lambda tensor: tensor):
        layer(torch.ones(1, layer.in_features, requires_grad=True))
    assert 0 < sum(tensor.nbytes for tensor in saved) < layer.in_features * layer.out_features


READER = """
import json, sys, torch, transformers
losses = []
for folder in sys.argv[2:]:
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    assert model.dtype == torch.bfloat16 and model.is_quantized
    # The runs have computed in float32.
    for parameter in model.parameters():
        if parameter.is_floating_point():
            parameter.data = parameter.data.float()
    for layer in model.modules():
        layer.compute_dtype = torch.float32
        layer.support_avx512bf16_for_cpu = False  # that kernel of bitsandbytes computes in bfloat16
    rows = [torch.tensor([row]) for row in json.loads(sys.argv[1])]
    with torch.no_grad():
        losses.append(sum(float(model(row, labels=row).loss) for row in rows) / len(rows))
assert not any(name.startswith("zoray") for name in sys.modules)
print(json.dumps(losses))
"""


def tensor_forms(folder: Path) -> dict[str, tuple[torch.dtype, int]]:
    """The dtype and the size of each tensor, but for bitsandbytes' few bytes of JSON."""
    tensors = load_file(folder / "model.safetensors")
    return {name: (tensor.dtype, tensor.numel()) for name, tensor in tensors.items() if "quant_state" not in name}


@pytest.mark.release
def test_transformers_alone_reads_the_exports_with_the_loss_that_the_runs_reported(tmp_path: Path) -> None:
    runs = {}
    forms = {"at load": ADAMW, "nf4": SPSA, "double": ADAMW, "groups": SPSA, "rows with zeros": ADAMW}
    for form, keys in forms.items():
        folder = tmp_path / form
        run = runs[form] = build_run(folder, trainable="scales", max_steps=3, **model_keys(form, folder), **keys)
        export("tiny", str(folder / "out"), None, False, run.output_dir)
    for form in forms:
        like = tmp_path / form.replace("at load", "nf4") / "stored"
        assert tensor_forms(tmp_path / form / "out") == tensor_forms(like)
        settings = [json.loads((folder / "config.json").read_text()) for folder in (tmp_path / form / "out", like)]
        assert settings[0] == settings[1]

    local = LocalRun(run.config)
    batches = map(local.batches.of_evaluation, range(local.task.eval_batches))
    rows = [
        ids[mask > 0].tolist()
        for batch in batches
        for ids, mask in zip(batch["input_ids"], batch["attention_mask"], strict=True)
    ]
    command = [sys.executable, "-c", READER, json.dumps(rows), *(str(tmp_path / form / "out") for form in forms)]
    read = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
    assert read.returncode == 0, read.stderr
    for (form, run), loss in zip(runs.items(), json.loads(read.stdout), strict=True):
        before, after = (run.evaluations[step].loss for step in (0, 3))
        assert loss == pytest.approx(after, abs=5e-6) and abs(after - before) > 2e-4, form


@pytest.mark.parametrize("form", ["double", pytest.param("groups", marks=pytest.mark.slow)])
def test_rounding_keeps_the_base_scales_and_follows_large_changes(tmp_path: Path, form: str) -> None:
    for forward in scaled_forwards(load_model(configure(tmp_path, form))).values():
        base = forward.base(torch.device("cpu"))
        assert torch.allclose(forward.rounded(base), base, rtol=1e-6, atol=0)
        assert torch.allclose(forward.rounded(3 * base), 3 * base, rtol=0.03)


@pytest.mark.slow
def test_an_export_that_lost_its_scales_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = build_run(tmp_path, trainable="scales", max_steps=2, **model_keys("at load", tmp_path), **ADAMW)
    with pytest.raises(RunError, match="4 bits"):
        export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    monkeypatch.setattr(Bitsandbytes, "store", lambda *_: None)
    with pytest.raises(NumericsError, match="logits") as refusal:
        export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    assert "--adapter" not in refusal.value.advice


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "keys"),
    [("at load", {**ADAMW, "dtype": "bfloat16"}), pytest.param("groups", SPSA, marks=pytest.mark.release)],
)
def test_a_stored_run_is_verified_evaluated_served_and_loaded(tmp_path: Path, form: str, keys: dict[str, Any]) -> None:
    run = build_run(tmp_path, trainable="scales", max_steps=3, snapshots=(2,), **model_keys(form, tmp_path), **keys)
    assert len(set(run.digests.values())) == 4
    verify("tiny", run.output_dir)
    assert restore(*open_run("tiny", run.output_dir)).digest() == run.digests[3]
    assert evaluation("tiny", None, run.output_dir, ())[2].loss == pytest.approx(run.evaluations[3].loss, abs=1e-3)
    _, pieces = Served("tiny", run.output_dir).answer({"prompt": "the quick", "max_tokens": 3, "temperature": 0})
    assert json.loads(b"".join(pieces))["usage"]["completion_tokens"] > 0
    loaded = export_to_load(str(run.folder.path), str(tmp_path / "out"), None, ()).model()
    with torch.no_grad():
        assert torch.allclose(loaded(TOKENS).logits, run.model(TOKENS).logits, atol=2e-2 if "dtype" in keys else 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "on_disk", "keys"),
    [
        ("at load", True, ADAMW),
        pytest.param("double", False, SPSA, marks=pytest.mark.release),
        ("rows with zeros", True, {"estimator": "backprop"}),
    ],
)
def test_streamed_weights_give_the_ledger_of_resident_ones(
    tmp_path: Path, form: str, on_disk: bool, keys: dict[str, Any]
) -> None:
    memory = {"kind": "streamed"} | ({"nvme_path": str(tmp_path / "disk")} if on_disk else {})
    resident = checked_and_trained(configure(tmp_path, form, max_steps=2, **keys))
    assert checked_and_trained(configure(tmp_path, form, max_steps=2, memory=memory, **keys)) == resident


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "family"),
    [pytest.param("at load", "bert", marks=pytest.mark.release), ("double", "llama"), ("groups", "llama")],
)
def test_a_classifier_gets_a_head_that_is_not_quantized(tmp_path: Path, form: str, family: str) -> None:
    keys = model_keys(form, tmp_path) if family == "llama" else {"model": family, "quantization": {"bits": 4}}
    head = {"model": family, "kind": "classification"}
    run = build_run(tmp_path, trainable="scales", max_steps=2, **head | keys, **ADAMW)
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    loaded = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "out")
    assert loaded.is_quantized
    if family == "llama":
        assert "score.weight" in run.replica.memory.parameters
        assert torch.equal(loaded.score.weight, run.model.score.weight)


@pytest.mark.parametrize(("traits", "dtype"), [([Trait.STORED_FORMAT], torch.bfloat16), ([], torch.float32)])
def test_a_checkpoint_of_bitsandbytes_computes_in_the_runs_dtype(tmp_path: Path, traits: Any, dtype: Any) -> None:
    config = with_traits(load(write_config(tmp_path, trainable="lora", **model_keys("double", tmp_path))), *traits)
    assert {layer.compute_dtype for layer in quantized_layers(load_model(config)).values()} == {dtype}


@pytest.mark.slow
def test_the_reference_of_dpo_has_the_base_scales(tmp_path: Path) -> None:
    keys = {"optimizer": "adamw", "trainable": "scales", "quantization": {"bits": 4}, "backprop_blocks": 1}
    run = LocalRun(configure_pairs(tmp_path, **keys))
    first, *_ = run.steps()
    held_out = run.evaluate()
    assert first.loss == pytest.approx(math.log(2)) and held_out.loss < first.loss and held_out.accuracy == 1


@pytest.mark.release
@pytest.mark.parametrize(
    "keys",
    [pytest.param({"beta": 0.1, "batch_size": 2, "per_pass_batch_size": 2}, marks=pytest.mark.release), BY_SPSA],
    ids=str,
)
def test_rewards_train_them_also_with_a_delay(tmp_path: Path, keys: dict[str, Any]) -> None:
    keys = keys | {"trainable": "scales", "quantization": {"bits": 4}, "delay": 1, "max_steps": 2}
    check_passes_at_each_step(start_with_rewards(tmp_path, **keys))


@pytest.mark.slow
@pytest.mark.parametrize("form", ["at load", "double", "groups"])
def test_a_plan_counts_the_scales_and_packed_weights(tmp_path: Path, form: str) -> None:
    config = configure(tmp_path, form, **ADAMW)
    model = load_model(config)
    trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    shapes = dry_run(config)
    assert trained_weights(config, shapes) == trained_weights(config, small_shapes(config.model_keys)) == trained
    assert count_weights(model) == sum(map(math.prod, shapes.values()))
    host = needs(config, shapes).host
    assert host["weights"] < 2 * count_weights(model) and 4 * trained in host.values()


def compressed(group: dict[str, Any] | None = None, **weights: Any) -> dict[str, Any]:
    groups = {"group_0": {"weights": {"num_bits": 4, "strategy": "group", "group_size": 16} | weights, **(group or {})}}
    scheme = {"quant_method": "compressed-tensors", "quantization_status": "compressed", "format": "pack-quantized"}
    return scheme | {"config_groups": groups}


@pytest.mark.parametrize(
    ("scheme", "words"),
    [
        (None, "is not quantized"),
        ({"quant_method": "bitsandbytes", "load_in_8bit": True}, "8 bits"),
        ({"quant_method": "awq", "bits": 4}, "awq"),
        (compressed(num_bits=8), "8 bits"),
        (compressed(actorder="group"), "actorder"),
        (compressed(strategy="tensor"), "by tensor"),
        (compressed({"input_activations": {"num_bits": 8}}), "activations"),
        (compressed() | {"transform_config": {"config_groups": {}}}, "transforms"),
    ],
)
def test_other_formats_are_refused_before_any_weight_is_read(tmp_path: Path, scheme: Any, words: str) -> None:
    base = make_model("llama", tmp_path)
    settings = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps(settings | ({"quantization_config": scheme} if scheme else {})))
    with pytest.raises(ModelError, match=words):
        check_inputs(load(write_config(tmp_path, base=str(base), trainable="scales")))


@pytest.mark.parametrize(
    ("keys", "epsilon", "rate"), [({}, 1e-2, None), ({"dtype": "bfloat16", "method": "evolution"}, 3e-2, 6e-2)]
)
def test_spsa_has_relative_sizes(keys: dict[str, Any], epsilon: float, rate: float | None) -> None:
    config = RunConfig.model_validate(RUN | keys)
    assert (config.epsilon, config.learning_rate) == (epsilon, rate)


def test_experts_are_refused_before_any_weight_is_read(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="experts"):
        check_inputs(load(write_config(tmp_path, "mixtral", trainable="scales", quantization={"bits": 4})))


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"quantization": {"bits": 8}}, "8 bits"),
        ({"memory": {"kind": "zero3", "shards": 2}}, "zero3"),
        ({"trainable_tokens": ["the"]}, "rows"),
        ({"task": {"kind": "reward", "prompts": "p", "reward": "zoray.rewards:valid_json", "engine": "vllm"}}, "vLLM"),
    ],
)
def test_keys_that_do_not_fit(keys: dict[str, Any], words: str) -> None:
    with pytest.raises(ValueError, match=words):
        RunConfig.model_validate(RUN | keys)
