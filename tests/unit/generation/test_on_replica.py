"""Sampling gives each row the probabilities that it has alone, in any kind of memory."""

from functools import partial

import pytest
import torch

from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from zoray.data.tasks.reward import prompt_tokens
from zoray.generation.generator import Generator
from zoray.generation.self_check import follows_trees
from zoray.generation.turns import Context
from zoray.run_file.load import load
from zoray.shards.streamed import Streamed
from zoray.step.loading.load import load_model, make_replica
from zoray.step.recipe import make_recipe
from zoray.step.rollouts.groups import with_samples
from zoray.step.step import Worker


def trained(folder, model="llama", **keys):
    task = {"reward": "tests.support.reward_functions:variety", "prompt": "{text[:12]}", "chat": False}
    task |= {"max_new_tokens": 24, "max_length": 32}
    keys = {"optimizer": "adamw", "learning_rate": 0.01, "batch_size": 1, **keys}
    run = LocalRun(load(write_config(folder, model, kind="reward", task=task, **keys)))
    next(run.steps())
    assert run.header["packed"]
    return run


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("cache"))


@pytest.mark.slow
@torch.no_grad()
@pytest.mark.parametrize("has_lanes", [False, True])
def test_each_token_of_several_turns_is_read_once_and_has_its_own_probability(run, has_lanes):
    generator = Generator(run.task.generator.tokenizer, 0, 5, [])
    batch = {"prompt_ids": torch.arange(5, 21).view(4, 4), "prompt_mask": torch.ones(4, 4)}
    rows = {0: [5, 6, 7, 8, 9], 1: [9, 8], 2: [5, 6, 7, 8, 9], 3: [5, 6, 4]}
    way = partial(generator.on_model, run.model) if has_lanes else partial(generator.on_replica, run.replica)
    ended = []
    read = []
    embeddings = run.model.get_input_embeddings()
    with way(batch, 1.0, 32) as turns, embeddings.register_forward_pre_hook(lambda _, x: read.append(x[0].shape)):
        for turn in range(3):
            read.clear()
            for some in turns({row: Context(ids, 10 * turn + row) for row, ids in rows.items()}):
                ended += [(rows[row], completion) for row, completion in some.items()]
                rows |= {row: rows[row] + completion.tokens + [7] * row for row, completion in some.items()}
            # The longest reply and the token before it; or all replies, or the prompts without their shared prefixes.
            assert read[0] == ((4, [5, 4, 3][turn]) if has_lanes else (1, [9, 10, 6][turn]))
            rows.pop(3 if turn == 1 else None, None)
    for prompt, completion in ended:
        logits = run.model(torch.tensor([prompt + completion.tokens])).logits[0, len(prompt) - 1 : -1]
        plain = logits.log_softmax(1)[range(len(logits)), completion.tokens]
        assert completion.logprobs == pytest.approx(plain.tolist(), abs=1e-4)


@pytest.mark.slow
@torch.no_grad()
def test_a_self_check_that_fails_says_so(run, caplog):
    batch = {"input_ids": torch.arange(5, 13)[None]}
    assert follows_trees(run.model, batch) and not caplog.messages
    with run.model.get_decoder().layers[0].mlp.register_forward_hook(lambda module, x, y: y.cumsum(1)):
        assert not follows_trees(run.model, batch)
    (warning,) = caplog.messages
    assert "LlamaForCausalLM" in warning and "packing" in warning


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(("model", "dtype"), [("llama", "float32"), ("gpt2", "float32"), ("llama", "bfloat16")])
def test_adapters_are_merged_only_where_no_probability_changes(tmp_path, model, dtype):
    run = trained(tmp_path, model, dtype=dtype)
    digest = run.replica.base_digest()
    rows = with_samples(run.task.batch([0, 1]), 4, 0, 0)
    merged = []
    head = run.model.get_output_embeddings()
    with head.register_forward_pre_hook(lambda *_: merged.append(torch.is_inference_mode_enabled())):
        completions = run.task.objective.player.with_replica(run.replica, rows, 1.0)
    assert any(merged) == (dtype == "float32") and run.replica.base_digest() == digest
    for prompt, completion in zip(prompt_tokens(rows), completions, strict=True):
        logits = run.model(torch.tensor([prompt + completion.tokens])).logits[0, len(prompt) - 1 : -1]
        plain = logits.float().log_softmax(1)[range(len(logits)), completion.tokens]
        assert completion.logprobs == pytest.approx(plain.tolist(), abs=1e-4 if dtype == "float32" else 0.05)


@pytest.mark.slow
def test_streamed_weights_give_the_same_samples_bit_for_bit(run):
    config = run.config
    model = load_model(config)
    streamed = make_replica(config, model, run.trainable_file, run.task.objective, Streamed)
    Worker(make_recipe(config), streamed, run.batches).prepare()
    trained_weights = run.replica.memory.parameters
    streamed.memory.load(lambda spec, start, stop: trained_weights[spec.name].detach().flatten()[start:stop])
    rows = with_samples(run.task.batch([0]), 4, 0, 0)
    expected = run.task.objective.player.with_replica(run.replica, rows, 1.0)
    assert max(len(completion.tokens) for completion in expected) > 8
    assert run.task.objective.player.with_replica(streamed, rows, 1.0) == expected
