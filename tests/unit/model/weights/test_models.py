"""Loading models: the same bits everywhere, what is trained, and what is said about a model that cannot be used."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from torch import nn

from tests.support.configs import model_config
from zoray.data.load import check_tokens
from zoray.errors import ConfigError, ModelError, ZorayError
from zoray.model.replica import Replica
from zoray.model.weights.checkpoint import align, meta_model
from zoray.model.weights.checks import check_lengths, max_positions
from zoray.model.weights.source import load_tokenizer, needs_download
from zoray.schema import RunConfig
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task
from zoray.step.trainables.weights import select

LORA = {"lora": {"r": 2, "target_modules": "all-linear"}}


def refused(run: RunConfig, kind: type[ZorayError] = ModelError, **labels: Any) -> str:
    with pytest.raises(kind) as caught:
        load_model(run, **labels)
    return str(caught.value)


def trained(model: nn.Module) -> list[str]:
    return [name for name, parameter in model.named_parameters() if parameter.requires_grad]


def logits(model: nn.Module, length: int = 8) -> torch.Tensor:
    ids = torch.arange(2 * length).reshape(2, length) % 40 + 6
    with torch.no_grad():
        values: torch.Tensor = model(input_ids=ids, attention_mask=torch.ones_like(ids)).logits
    return values


# ---- what is loaded ----


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gpt2", "opt", "llama", "qwen3", "gemma", "mixtral"])
def test_a_causal_model_is_that_of_transformers(tmp_path: Path, tiny_model: Any, kind: str) -> None:
    folder = tiny_model(kind, tmp_path)
    model = load_model(model_config(folder))
    plain = transformers.AutoModelForCausalLM.from_pretrained(folder).eval()
    assert not model.training and trained(model) == [name for name, _ in model.named_parameters()]
    assert torch.allclose(logits(model), logits(plain), atol=1e-5)
    on_meta = {
        name: (parameter.shape, parameter.is_meta)
        for name, parameter in meta_model(model_config(folder)).named_parameters()
    }
    assert on_meta == {name: (parameter.shape, True) for name, parameter in plain.named_parameters()}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bert", "gpt2"])
@pytest.mark.parametrize("trainable", ["full", LORA], ids=["full", "lora"])
def test_a_new_head_follows_from_the_seed_alone(tmp_path: Path, tiny_model: Any, kind: str, trainable: Any) -> None:
    folder = tiny_model(kind, tmp_path)
    names = {0: "a", 1: "b", 2: "c"}
    models = []
    for seed in (5, 5, 6):
        torch.rand(100)
        before = torch.get_rng_state()
        run = model_config(folder, "classification", trainable=trainable, seed=seed)
        models.append(load_model(run, num_labels=3, id2label=names))
        assert torch.equal(torch.get_rng_state(), before)
    one, two, other = (model.state_dict() for model in models)
    assert all(torch.equal(one[name], two[name]) for name in one)
    drawn = [name for name in one if name.endswith(("classifier.weight", "score.weight", "lora_A.default.weight"))]
    assert drawn and not any(torch.equal(one[name], other[name]) for name in drawn)
    assert logits(models[0]).shape == (2, 3) and models[0].config.id2label == names


def test_aligning_copies_views_and_mapped_files_and_nothing_else(tmp_path):
    file = tmp_path / "weights"
    file.write_bytes(bytes(256))
    own = torch.randn(8, 8)
    mapped = torch.from_file(str(file), size=64)
    tensors = {"own": own, "tied": own, "flat": own.view(-1), "part": torch.randn(128)[:64], "mapped": mapped}
    model = torch.nn.ParameterDict(tensors.items())
    align(model)
    assert all(torch.equal(model[name], tensor) for name, tensor in tensors.items())
    assert [name for name, tensor in tensors.items() if model[name].data_ptr() == tensor.data_ptr()] == ["own", "tied"]


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("trainable", ["full", LORA], ids=["full", "lora"])
def test_weights_are_aligned_so_that_losses_have_the_same_bits(
    tmp_path: Path, tiny_model: Any, dtype: str, trainable: Any
) -> None:
    folder = tiny_model("gpt2", tmp_path)
    model = load_model(model_config(folder, dtype=dtype, trainable=trainable))
    tensors = [*model.parameters(), *model.buffers()]
    assert all(tensor.data_ptr() % 64 == 0 and tensor.is_contiguous() for tensor in tensors)
    assert len({tensor.untyped_storage().data_ptr() for tensor in tensors}) == len(tensors)
    assert {parameter.dtype for parameter in model.parameters()} == {getattr(torch, dtype)}
    assert model.get_output_embeddings().weight is model.get_input_embeddings().weight, "tied weights stay tied"  # type: ignore[operator]
    before = logits(model)
    (folder / "model.safetensors").write_bytes(b"\x41" * (folder / "model.safetensors").stat().st_size)
    assert torch.equal(logits(model), before), "no parameter is a view of the file"


# ---- what is trained ----


@pytest.mark.parametrize(
    ("trainable", "names"),
    [
        (r"ln_f\.bias$", ["transformer.ln_f.bias"]),
        ("lm_head", ["transformer.wte.weight"]),  # tied: found under both names
    ],
)
def test_a_pattern_is_searched_for_in_names(tmp_path: Path, tiny_model: Any, trainable: str, names: list[str]) -> None:
    assert trained(load_model(model_config(tiny_model("gpt2", tmp_path), trainable=trainable))) == names


@pytest.mark.parametrize("kind", ["gpt2", "opt", "llama", "qwen3", "gemma", "mixtral"])
def test_biases_and_norms_are_all_vectors_of_a_decoder(tmp_path: Path, tiny_model: Any, kind: str) -> None:
    model = load_model(model_config(tiny_model(kind, tmp_path), trainable="bias_and_norm"))
    assert trained(model) == [name for name, parameter in model.named_parameters() if parameter.dim() == 1]


def test_a_new_head_is_always_trained(tmp_path: Path, tiny_model: Any) -> None:
    folder = tiny_model("bert", tmp_path)
    for trainable in ("bias_and_norm", "query", LORA):
        names = trained(load_model(model_config(folder, "classification", trainable=trainable), num_labels=3))
        assert any("classifier" in name and name.endswith("weight") for name in names)
        # With LoRA, a layer below the probe stays as the probe saw it.
        assert any("pooler" in name and name.endswith("weight") for name in names) == (trainable != LORA)
        assert not any(name.endswith("intermediate.dense.weight") for name in names)


def test_adapters_change_nothing_at_first(tmp_path: Path, tiny_model: Any) -> None:
    folder = tiny_model("llama", tmp_path)
    model = load_model(model_config(folder, trainable=LORA))
    assert trained(model) and all(".lora_" in name for name in trained(model))
    assert torch.equal(logits(model), logits(load_model(model_config(folder))))


def test_nothing_to_train(tmp_path: Path, tiny_model: Any) -> None:
    folder = tiny_model("gpt2", tmp_path)
    message = refused(model_config(folder, trainable="encoder"), ConfigError)
    assert "'encoder'" in message and "transformer.wte.weight" in message
    message = refused(model_config(folder, trainable={"lora": {"target_modules": ["q_proj"]}}), ConfigError)
    assert "q_proj" in message and "c_attn" in message
    with pytest.raises(ConfigError, match=r"biases.*norms"):
        select(nn.Sequential(nn.Linear(2, 2, bias=False)), "bias_and_norm")


# ---- models that cannot be used ----


def test_places_without_a_model(tmp_path: Path, tiny_model: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    assert f"{tmp_path}/no" in refused(model_config(tmp_path / "no"))
    message = refused(model_config("no-such/model"))
    assert "no-such/model" in message and "Hugging Face hub" in message
    (tmp_path / "empty").mkdir()
    assert "config.json" in refused(model_config(tmp_path / "empty"))
    (tmp_path / "empty" / "adapter_config.json").touch()
    assert "merge_and_unload" in refused(model_config(tmp_path / "empty"))
    (tmp_path / "closed").mkdir()
    (tmp_path / "closed" / "config.json").write_text("{}")
    (tmp_path / "closed" / "model.safetensors").touch()
    # Root, as whom tests may run, can read a file of any mode.
    monkeypatch.setattr("os.access", lambda path, *_, **__: Path(path) != tmp_path / "closed" / "model.safetensors")
    assert "unreadable files: model.safetensors" in refused(model_config(tmp_path / "closed"))


def test_a_cached_hub_model_is_loaded_without_network(
    tmp_path: Path, tiny_model: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = tmp_path / "hub"
    commit = "0123abcd" * 5  # the hub's client knows a commit by its 40 digits
    shutil.copytree(tiny_model("gpt2", tmp_path), cache / "models--some--model" / "snapshots" / commit)
    (cache / "models--some--model" / "refs").mkdir()
    (cache / "models--some--model" / "refs" / "main").write_text(commit)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(cache))
    assert logits(load_model(model_config("some/model"))).shape == (2, 8, 128)
    assert needs_download(model_config("other/model"))
    assert not needs_download(model_config("some/model"))
    assert not needs_download(model_config("/no/such/model"))


def test_damaged_checkpoints(tmp_path: Path, tiny_model: Any) -> None:
    from safetensors.torch import load_file, save_file

    folder = tiny_model("llama", tmp_path)
    weights = load_file(folder / "model.safetensors")
    del weights["model.layers.0.mlp.down_proj.weight"]
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    for task in ("causal_lm", "classification"):
        assert "model.layers.0.mlp.down_proj.weight" in refused(model_config(folder, task), num_labels=2)
    (folder / "model.safetensors").write_bytes((folder / "model.safetensors").read_bytes()[:-10])
    assert "damaged" in refused(model_config(folder))
    code = {"AutoConfig": "m.C", "AutoModelForCausalLM": "m.M"}
    (folder / "config.json").write_text(json.dumps({"model_type": "xyz", "auto_map": code}))
    assert "trust_remote_code: true" in refused(model_config(folder))


def test_models_of_another_kind(tmp_path: Path, tiny_model: Any) -> None:
    assert "type vit" in refused(model_config(tiny_model("vit", tmp_path)))
    assert "bidirectional" in refused(model_config(tiny_model("bert", tmp_path)))
    with pytest.raises(ModelError, match=r"tokenizer.*vit"):
        load_tokenizer(model_config(tiny_model("vit", tmp_path)))


def test_loading_is_silent(tmp_path: Path, tiny_model: Any, capfd: pytest.CaptureFixture[str]) -> None:
    run = model_config(tiny_model("bert", tmp_path), "classification", trainable=LORA)
    capfd.readouterr()
    load_tokenizer(run)
    load_model(run, num_labels=3)
    assert capfd.readouterr() == ("", "")


# ---- whether model and data fit ----


@pytest.mark.parametrize(("kind", "task"), [("gpt2", "causal_lm"), ("opt", "causal_lm"), ("roberta", "classification")])
def test_the_limit_is_the_longest_sequence_that_runs(tmp_path: Path, tiny_model: Any, kind: str, task: str) -> None:
    run = model_config(tiny_model(kind, tmp_path), task, task={"max_length": 65})
    model = load_model(run, num_labels=2)
    assert max_positions(model) == 64 and len(logits(model, 64))
    with pytest.raises((IndexError, RuntimeError)):
        logits(model, 65)
    with pytest.raises(ConfigError, match=r"task\.max_length.*65.*64"):
        check_lengths(run, model)


def test_a_tokenizer_of_another_model(tmp_path: Path, tiny_model: Any) -> None:
    folder = tiny_model("gpt2", tmp_path, vocab_size=30)
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": "weights with wire the quick brown fox"}) + "\n")
    run = model_config(folder, task={"train": str(tmp_path / "a.jsonl"), "max_length": 4})
    task = load_task(run, load_tokenizer(run))
    with pytest.raises(ModelError, match="30 tokens"):
        check_tokens(task, load_model(run))
    check_tokens(task, load_model(model_config(tiny_model("llama", tmp_path))))


def test_a_padded_batch_of_a_decoder_classifies_as_its_rows_do(tmp_path: Path, tiny_model: Any) -> None:
    rows = [{"text": "the quick brown fox jumps", "label": 0}, {"text": "a film", "label": 1}]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = model_config(tiny_model("gpt2", tmp_path), "classification", task={"train": str(tmp_path / "a.jsonl")})
    tokenizer = load_tokenizer(run)
    model = load_model(run, num_labels=2)
    with torch.no_grad():
        together = model(**load_task(run, tokenizer).batch([0, 1])).logits
        alone = [model(input_ids=tokenizer(row["text"], return_tensors="pt")["input_ids"]).logits for row in rows]
    assert torch.allclose(together, torch.cat(alone), atol=1e-6)


def test_a_decoder_classifies_alike_in_passes_of_any_width(tmp_path: Path, tiny_model: Any) -> None:
    """It reads the last token that is not padding, and padding need not be 0."""
    rows = [{"text": "the quick brown fox jumps", "label": 0}, {"text": "a film", "label": 1}]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    tokenizer = load_tokenizer(model_config(tiny_model("t5", tmp_path)))
    run = model_config(tiny_model("gpt2", tmp_path), "classification", task={"train": str(tmp_path / "a.jsonl")})
    tokenizer.save_pretrained(run.model)
    task, model = load_task(run, tokenizer), load_model(run, num_labels=2)
    assert model.config.pad_token_id == tokenizer.pad_token_id != 0
    replica, batches = Replica(model, objective=task.objective), [task.batch([0]), task.batch([1])]
    together = replica.run_pass(0, [0, 1], batches, 1e-2)
    for direction, batch in enumerate(batches):
        alone = replica.probe(0, direction, batch, 1e-2)
        assert alone.loss == pytest.approx(together[direction].loss, abs=1e-6)
