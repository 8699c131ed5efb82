"""A stored run's traits reach its model card, its scores and its ledger. Those of loading are beside their subjects."""

import pytest
from tokenizers.processors import TemplateProcessing
from transformers import AutoTokenizer

from launch.results.verify import verify
from tests.support.chats import PLAIN, user
from tests.support.configs import inheriting, task_config
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.prompts import opened
from tests.support.reward_tasks import TASK, rewards_of
from tests.support.run_builder import build_run
from zoray.run.usage.code import code_of
from zoray.schema.traits import Trait
from zoray.step.pacing.pace import Pacing

BOS = "<|endoftext|>"
COMPLETIONS = {"kind": "causal_lm", "prompt": "{prompt}", "text_column": "completion"}
PAIRS = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}


@pytest.fixture(scope="module")
def tokenizer():
    """One that adds BOS, and has a chat template."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL, bos_token=BOS, chat_template=PLAIN)
    special = [(BOS, tokenizer.bos_token_id)]
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single=f"{BOS} $A", special_tokens=special)
    return tokenizer


def card_tokens(tokenizer, task, row, *traits):
    """Return what the code of a run's model card makes of a row."""
    config = task_config({"train": "t", **task}, **inheriting(*traits))
    header = {"labels": {"id2label": None, "num_labels": 2}}
    return code_of(config, tokenizer, header).encoder(tokenizer)(row)


def test_the_card_repeats_bos_only_for_such_a_run(tokenizer):
    new, stored = (
        card_tokens(tokenizer, COMPLETIONS, {"prompt": f"{BOS}a"}, *traits) for traits in ([], [Trait.DOUBLE_BOS])
    )
    assert stored == [tokenizer.bos_token_id, *new]


def test_the_card_frames_a_framed_text_only_for_such_a_run(tokenizer):
    task = {"kind": "classification", "labels": ["a", "b"]}
    new, stored = (
        card_tokens(tokenizer, task, {"text": f"{BOS}a"}, *traits) for traits in ([], [Trait.REPEATED_FRAMES])
    )
    assert stored["input_ids"] == [tokenizer.bos_token_id, *new["input_ids"]]


@pytest.mark.parametrize(
    ("trait", "chosen", "text"), [(Trait.REPEATED_PROMPT, "Q:b", "Q:Q:b"), (Trait.SPACED_ANSWERS, "b", "Q: b")]
)
def test_the_card_joins_a_choice_to_its_prompt_as_the_run_did(tokenizer, trait, chosen, text):
    def joined(*traits):
        row = {"prompt": "Q:", "chosen": chosen, "rejected": chosen.replace("b", "c")}
        (before, answer), _ = card_tokens(tokenizer, PAIRS, row, *traits)
        return tokenizer.decode(before + answer, skip_special_tokens=True)

    assert (joined(), joined(trait)) == ("Q:b", text)


def test_the_card_takes_chats_if_the_ledger_cannot_tell_that_there_were_none(tokenizer):
    row = {"prompt": [user("Day?")]}
    assert "[user]" in tokenizer.decode(card_tokens(tokenizer, COMPLETIONS, row, Trait.UNRECORDED_CHATS))
    assert "[user]" not in tokenizer.decode(card_tokens(tokenizer, COMPLETIONS, row))


@pytest.mark.slow
@pytest.mark.parametrize(("traits", "reward"), [([], 0.5), ([Trait.SPACED_WORDS], 0)])
def test_a_built_in_reward_splits_words_as_the_run_did(tmp_path, traits, reward):
    rows = [{"prompt": "a", "answer": "北京"}]
    _, task = opened(tmp_path, rows, TASK | {"reward": "zoray.rewards:overlap"}, **inheriting(*traits))
    assert rewards_of(task, ["南京"], task.batch([0]), 1) == [reward]


@pytest.mark.slow
@pytest.mark.parametrize("by_index", [False, True])
def test_the_base_model_has_the_runs_kind_of_digest(tmp_path, by_index):
    run = build_run(tmp_path, trainable="lora", max_steps=1, traits=(Trait.DIGEST_BY_INDEX,) * by_index)
    first = LocalRun(run.config).replica
    with run.folder.store.open_ledger(repair=False) as ledger:
        recorded = int(ledger.header["identity"]["base"], 16)
    assert recorded == first.base_digest(by_index) != first.base_digest(not by_index)
    verify(run.name, run.output_dir)


def test_more_directions_count_in_full_only_in_such_a_run():
    def progress(*traits):
        keys = {"method": "curvature", "directions": {0: 2, 1: 4}, "directions_per_pass": 2, "max_steps": 9}
        pacing = Pacing.of(task_config({"train": "t", **COMPLETIONS}, **keys, **inheriting(*traits)))
        return pacing.stride(1, None).end(1 / (1 + pacing.assumed_noise_scale / 2), 2).progress

    assert 2.9 < progress() < progress(Trait.LINEAR_PROGRESS) == 3
