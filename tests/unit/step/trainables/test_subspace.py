"""Subspace adapters: their bases, what they learn, and the LoRA adapter that they leave."""

from __future__ import annotations

import json
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from launch.inputs import paths_relative_to
from launch.results.export import export
from launch.results.verify import verify
from tests.support.architectures import MODELS, MORE_MODELS
from tests.support.run_builder import BuiltRun, build_run, write_config
from tests.support.tiny_models import make_model
from zoray.data.tasks.reward import Reward
from zoray.errors import ConfigError, DataError
from zoray.model.replica import Replica
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.schema.trainables import SubspaceConfig
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task
from zoray.step.trainables.subspace_bases import allocate_ranks, count_basis_examples, find_bases
from zoray.step.trainables.subspace_layers import add_subspaces, subspaces_of


def subspace_run(folder: Path, model: str = "llama", **settings: Any) -> BuiltRun:
    """A run with the default method."""
    keys = {"method": None, "learning_rate": None, "directions": 16, "directions_per_pass": 16, "max_steps": 4}
    return build_run(folder, model, trainable={"subspace": {"numbers": 14, **settings}}, **keys)


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(("model", "bases"), [("llama", "gradient"), ("gpt2", "weights"), ("opt", "inputs")])
def test_a_run_is_verified_and_exported(model: str, bases: str, tmp_path: Path) -> None:
    from peft import PeftModel

    run = subspace_run(tmp_path, model, bases=bases)
    assert 9 < run.replica.layout.numel <= 14 and run.replica.self_check.by_row
    verify("tiny", run.output_dir)
    with warnings.catch_warnings(action="error", category=FutureWarning):  # users would see them
        for name in ("adapter", "merged"):
            export("tiny", str(tmp_path / name), None, name == "adapter", run.output_dir)
    tokens, base = torch.arange(4, 12)[None], AutoModelForCausalLM.from_pretrained(run.config.model)
    expected = run.model(tokens).logits
    assert (base(tokens).logits - expected).abs().max() > 0.01
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    for exported in (PeftModel.from_pretrained(base, tmp_path / "adapter"), merged):
        torch.testing.assert_close(exported(tokens).logits, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.release
def test_bases_from_a_gradient_learn_most_and_others_never_run_backwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def gain(bases: str) -> float:
        before, after = subspace_run(tmp_path / bases, bases=bases).evaluations.values()
        return before.loss - after.loss

    most = gain("gradient")
    monkeypatch.delattr(torch.autograd, "backward")
    assert most > max(0.05, gain("weights"), gain("inputs"))


@pytest.mark.slow
def test_bases_from_the_weights_are_their_singular_vectors(tmp_path: Path) -> None:
    model = subspace_run(tmp_path, bases="weights").model
    assert {name.rpartition(".")[2] for name in subspaces_of(model)} == {"o_proj", "down_proj"}
    for name, adapter in subspaces_of(model).items():
        u, _, v = torch.linalg.svd(model.get_submodule(name).weight)
        for vector, exact in ((adapter.U[:, 0], u[:, 0]), (adapter.V[0], v[0])):
            assert torch.cosine_similarity(vector, exact, dim=0).abs() > 0.99


def test_ranks_go_where_the_gradient_is() -> None:
    worth = {"much": torch.tensor([9.0, 8, 7, 1]), "little": torch.tensor([1.0, 0.1]), "none": torch.zeros(2)}
    assert allocate_ranks(worth, 11) == {"much": 3, "little": 1}
    assert allocate_ranks(worth, 1000) == {"much": 4, "little": 2}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "prompt_words", "answer_words", "bases", "count"),
    [
        (600, 3, 1, "gradient", 256),  # an answer ends with one more token
        (600, 3, 3, "gradient", 128),
        (600, 3, 20, "gradient", 64),
        (600, 254, 1, "gradient", 128),  # long prompts would delay the start
        (201, 3, 1, "gradient", 168),  # 32 examples are left for the scale
        (5, 3, 1, "gradient", 64),
        (600, 3, 1, "inputs", 64),
    ],
)
def test_short_answers_give_the_gradient_more_examples(
    rows: int, prompt_words: int, answer_words: int, bases: Any, count: int, tmp_path: Path
) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text(
        (json.dumps({"start": "the " * prompt_words, "text": " ".join(["good"] * answer_words)}) + "\n") * rows
    )
    config = load(
        write_config(tmp_path, task={"prompt": "{start}", "train": str(data), "eval": None, "max_length": 256})
    )
    assert count_basis_examples(load_task(config, load_tokenizer(config)), SubspaceConfig(bases=bases)) == count


@pytest.mark.slow
def test_the_bases_come_from_the_tokens_that_predict_a_label(tmp_path: Path) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text((json.dumps({"start": "the film is", "text": "good"}) + "\n") * 8)
    base = str(make_model("llama", tmp_path, num_hidden_layers=4))
    task = {"prompt": "{start}", "train": str(data), "eval": None}
    config = load(write_config(tmp_path, base=base, task=task, trainable="subspace"))
    bases = find_bases(load_model(config), load_task(config, load_tokenizer(config)), SubspaceConfig(), 0)
    # Below the last block, the prompt's other tokens have gradients too, and would raise the rank.
    assert len(bases["model.layers.2.mlp.down_proj.V"]) == 2, "one for the answer, and one for its end"


@pytest.mark.slow
def test_the_gradient_keeps_the_activations_of_one_block_at_a_time(tmp_path: Path) -> None:
    config = load(
        write_config(tmp_path, base=str(make_model("llama", tmp_path, num_hidden_layers=4)), trainable="subspace")
    )
    model, kept = load_model(config), list[int]()
    for number, block in enumerate(model.model.layers):
        block.mlp.register_forward_hook(lambda *call, n=number: kept.append(n) if call[-1].requires_grad else None)
    find_bases(model, load_task(config, load_tokenizer(config)), SubspaceConfig(), 0)
    assert kept[:4] == [3, 2, 3, 2], "each block is recomputed just before its turn in the backward pass"
    assert not subspaces_of(model) and all(parameter.grad is None for parameter in model.parameters())


@pytest.mark.matrix
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("name", ["gpt2", "opt", "qwen3", "mixtral", "mamba", "gemma2", "bloom", "falcon", "gpt-oss"])
def test_slopes_have_the_same_size_in_any_model(name: str, dtype: torch.dtype, tmp_path: Path) -> None:
    config = load(write_config(tmp_path, trainable="subspace"))
    torch.manual_seed(0)
    task, model = load_task(config, load_tokenizer(config)), (MODELS | MORE_MODELS)[name][0]()
    model.resize_token_embeddings(task.largest_token + 1, mean_resizing=False)
    add_subspaces(model, find_bases(model.to(dtype).eval().requires_grad_(False), task, SubspaceConfig(), 0))
    probes = Replica(model).run_pass(0, range(16), [task.batch([row, row]) for row in range(16)], config.epsilon)
    of_a_token = torch.tensor([probe.slope for probe in probes]).square().mean().sqrt() * 7**0.5
    assert 30 < of_a_token < 300


@pytest.mark.slow
def test_bases_come_from_the_file_of_another_run(tmp_path: Path) -> None:
    first = subspace_run(tmp_path / "first", bases="inputs")
    file = str(first.folder.path / "core.safetensors")
    assert subspace_run(tmp_path / "second", file=file).digests == first.digests
    with pytest.raises(ConfigError, match=r"(?s)model\.layers\.1.*trainable\.subspace\.file"):
        subspace_run(tmp_path / "other", "gpt2", file=file)
    for name in ("missing", "config.yaml"):
        with pytest.raises(ConfigError, match=r"trainable\.subspace\.file"):
            subspace_run(tmp_path / name, file=str(first.folder.path / name))


def test_a_file_of_bases_is_found_beside_the_run_file_and_travels_with_it(tmp_path: Path) -> None:
    (tmp_path / "bases").touch()
    config = load(write_config(tmp_path, trainable="subspace"), ["trainable.subspace.file=bases"])
    assert (config.files[-1], paths_relative_to(tmp_path, config).files[-1]) == (str(tmp_path / "bases"), "bases")


@pytest.mark.slow
def test_more_completions_are_sampled_until_some_have_a_reward(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with_gradient = []  # the number of such completions in each round of sampling
    sample = Reward.gradient_batches

    def counted(*arguments: Any) -> Any:
        batches = sample(*arguments)
        with_gradient.append(sum(len(weights) for _, weights in batches if weights.any()))
        return batches

    monkeypatch.setattr(Reward, "gradient_batches", counted)
    task = {"prompt": "{text}", "reward": "tests.support.reward_functions:late", "max_new_tokens": 2, "max_length": 32}
    run = build_run(tmp_path, kind="reward", task=task, trainable="subspace", max_steps=1)
    # Sampling goes on after a first round without a gradient, and stops once a quarter of 64 completions have one.
    assert with_gradient[0] == 0 and sum(with_gradient[:-1]) < 16 <= sum(with_gradient)
    bases = load_file(run.folder.path / "core.safetensors")
    assert bases and all(0 < basis.norm() < torch.inf for basis in bases.values())


@pytest.mark.slow
def test_rewards_that_are_all_the_same_are_refused(tmp_path: Path) -> None:
    task = {"prompt": "{text}", "reward": "tests.support.reward_functions:same", "max_new_tokens": 2, "max_length": 32}
    with pytest.raises(DataError, match="same reward"):
        build_run(tmp_path, kind="reward", task=task, trainable="subspace")


@pytest.mark.parametrize(("task", "meaning"), [({"template": "sst2"}, "head"), ({"kind": "causal_lm"}, "subspace")])
def test_the_alias_core_is_a_linear_probe_only_in_a_classification(task: dict[str, str], meaning: str) -> None:
    config = RunConfig.model_validate({"model": "m", "trainable": "core", "task": {"train": "t", **task}})
    assert config.trainable_name == meaning
    assert RunConfig.model_validate(config.model_dump(mode="json")) == config


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["causal_lm", "multiple_choice"])
def test_subspace_adapters_learn_chats_and_choices(kind: str, tmp_path: Path) -> None:
    base, data = make_model("llama", tmp_path), tmp_path / "rows.jsonl"
    (base / "chat_template.jinja").write_text("{% for each in messages %}{{ each.content }} {% endfor %}")
    chat = [{"role": "user", "content": "the film is"}, {"role": "assistant", "content": "good"}]
    data.write_text((json.dumps({"text": chat, "start": "the film is", "a": "good", "b": "bad"}) + "\n") * 8)
    task = {} if kind == "causal_lm" else {"prompt": "{start}", "choices": ["a", "b"], "answer": "a"}
    task |= {"train": str(data), "eval": str(data), "score_trained_rows": True, "max_length": 16}
    run = build_run(
        tmp_path, kind=kind, base=str(base), task=task, trainable="subspace", method=None, learning_rate=None
    )
    before, after = run.evaluations.values()
    assert after.loss < before.loss - 0.05
