"""Which shard of a pipeline holds which blocks, and which runs cannot have one."""

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given, settings, strategies

from tests.support.configs import by_spsa
from tests.support.run_builder import write_config
from zoray.errors import ConfigError
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.shards.pipeline.cuts import plan_cuts
from zoray.step.loading.dry_run import dry_run

TEXTS = {"kind": "causal_lm", "train": "t"}
WORDS = {"kind": "classification", "train": "t", "prompt": "{text}", "label_words": {0: "a", 1: "b"}}


def config(shards, trainable, task=TEXTS):
    keys = {"model": "m", "max_steps": 1, "task": task, "trainable": trainable}
    return RunConfig.model_validate(by_spsa(keys) | {"memory": {"kind": "pipeline", "shards": shards}})


def test_the_shard_with_the_head_gets_fewer_blocks():
    assert Counter(plan_cuts(config(2, "lora"), [10] * 30, head=80).owners) == {1: 19, 0: 11}
    assert Counter(plan_cuts(config(2, "lora", WORDS), [10] * 30, head=80).owners) == {1: 15, 0: 15}
    assert Counter(plan_cuts(config(3, "lora"), [10] * 9, head=500).owners) == {2: 4, 1: 4, 0: 1}


def test_the_frozen_third_of_calibrated_is_divided_too():
    assert plan_cuts(config(2, "calibrated", WORDS), [10] * 9, head=10) == ((0, 1, 1, 1, 1, 1, 0, 0, 0), 3)


@pytest.mark.slow
@settings(derandomize=True, max_examples=40)
@given(
    strategies.lists(strategies.integers(1, 100), min_size=5, max_size=40),
    strategies.integers(0, 1000),
    strategies.integers(2, 5),
    strategies.sampled_from(["lora", "calibrated"]),
)
def test_every_shard_has_a_block_and_sends_only_to_its_neighbors(blocks, head, shards, trainable):
    owners, _ = plan_cuts(config(shards, trainable), blocks, head)
    assert len(owners) == len(blocks) and set(owners) == set(range(shards)) and owners[-1] == 0
    assert all(abs(lower - upper) <= 1 for lower, upper in pairwise(owners))


@pytest.mark.parametrize(
    "keys",
    [
        {"trainable": "full"},
        {"trainable": "bias_and_norm"},
        {"optimizer": "adamw", "privacy": {"epsilon": 3.0, "public_eval": True}},
        {"trainable": "lora", "memory": {"kind": "pipeline", "shards": 9}},
    ],
)
def test_a_refusal_advises_zero3_which_is_accepted(keys, tmp_path):
    file = write_config(tmp_path, **{"memory": {"kind": "pipeline", "shards": 2}} | keys)
    with pytest.raises(ConfigError) as refusal:
        dry_run(load(file))
    assert "zero3" in refusal.value.advice
    dry_run(load(file, ["memory.kind=zero3"]))
