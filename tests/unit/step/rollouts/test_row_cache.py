"""Sampling gives each row the probabilities that it has alone, and a token's work is in proportion to its rows."""

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from zoray.data.tasks.reward import prompt_tokens
from zoray.run_file.load import load
from zoray.shards.streamed import Streamed
from zoray.step.loading.load import load_model, make_replica
from zoray.step.recipe import make_recipe
from zoray.step.rollouts.groups import with_samples
from zoray.step.rollouts.row_cache import RowCache, follows_trees
from zoray.step.step import Worker

CPU = torch.device("cpu")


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
def test_rows_keep_their_own_tokens_while_others_end_and_the_cache_grows(run):
    rows = [[5, 6, 7], [5, 6], [5, 6, 7], [9, 8, 7, 6, 5], [5, 6], [5, 6, 7]]
    lengths = [3, 20, 3, 9, 18, 12]
    cache = RowCache(run.model, rows, 20, CPU)
    logits = cache.read_prompts()
    for position in range(20):
        alone = [run.model(torch.tensor([rows[row]])).logits[0, -1] for row in cache.rows]
        torch.testing.assert_close(logits, torch.stack(alone), atol=1e-5, rtol=1e-4)
        tokens = {row: 4 + (7 * row + position) % 20 for row in cache.rows if position < lengths[row]}
        rows = [[*ids, tokens[row]] if row in tokens else ids for row, ids in enumerate(rows)]
        logits = cache.read(tokens)
        assert sorted(cache.rows) == sorted(tokens) and len(logits) == len(tokens)


@pytest.mark.slow
@torch.no_grad()
def test_the_work_of_a_token_is_in_proportion_to_its_rows(run):
    def operations(prompts):
        cache = RowCache(run.model, [[4 + row // 4] * 6 for row in range(4 * prompts)], 8, CPU)
        cache.read_prompts()
        with FlopCounterMode(display=False) as counter:
            for _ in range(3):
                cache.read({row: 4 + row % 4 for row in cache.rows})
        return counter.get_total_flops()

    assert operations(8) == 8 * operations(1)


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
