"""Zoray distills on the tokens on which TRL does, and on average its gradient is that of TRL's loss."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from tests.oracle.models import ALL_FAMILIES, save_model
from tests.oracle.rollouts import FUNCTIONS, Case, Trl, Zoray
from tests.oracle.rows import message
from tests.oracle.samples import FIND, case_of, turn
from tests.oracle.stated_rollouts import verdicts
from tests.oracle.verdict import judge, require_mostly_equal

pytestmark = pytest.mark.slow

_WORDS = ("<pad>", "?", "</s>", *"abcde")

EPISODES = {"tools": (FIND,), "calls": ("find", "note"), "environment": f"{FUNCTIONS}:Notebook"}


def teacher_of(family, folder):
    return save_model(ALL_FAMILIES[family], folder / "teacher", seed=1, initializer_range=0.3)


@pytest.mark.parametrize(
    ("family", "keys"),
    [
        ("qwen3_5_think", {"source": "dataset"}),
        ("llama3_1", {"is_chat": False, "task": {"chat": False}}),
        ("qwen2_5", EPISODES | {"rows": 2}),
    ],
)
def test_prompts_and_masks(model_of, tmp_path, family, keys):
    case = case_of(model_of, family, rewards=(), weights=None, teacher=teacher_of(family, tmp_path), **keys)
    require_mostly_equal(verdicts(case, tmp_path), {"episode_limits"})


def _of_few_words(folder, seed):
    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(_WORDS)}, "?"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="</s>").save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=len(_WORDS), max_position_embeddings=4096, initializer_range=0.3, **sizes)
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def test_the_mean_over_sampled_tokens_is_the_sum_over_the_vocabulary(tmp_path):
    """Each token of the vocabulary is one completion, and is weighted by the chance that the student samples it."""
    model, teacher = (_of_few_words(tmp_path / str(seed), seed) for seed in (0, 1))
    scripts = [[[token]] for token in range(len(_WORDS))]
    given = {"rewards": (), "teacher": teacher, "max_new_tokens": 1, "keys": {"temperature": 0.7}}
    rows = [{"prompt": "a b c"}]
    ours = Zoray(Case(model, rows, scripts, **given), tmp_path)
    trl = Trl(Case(model, rows, scripts[:1], **given), tmp_path)
    trl.step()

    chances = torch.tensor([episode.logprobs[0] for episode in ours.episodes]).exp()
    divergence = -chances @ torch.tensor([episode.by_token[0] for episode in ours.episodes])
    torch.testing.assert_close(divergence, trl.trainer.compute_loss(trl.trainer.model, trl.batch), rtol=1e-4, atol=0)

    def by_chance(part):
        weights = len(scripts) * chances[part.rows.batch["input_ids"][:, -1:]]
        return part._replace(rows=part.rows._replace(by_token=part.rows.by_token * weights))

    torch.testing.assert_close(ours.gradient(by_chance), trl.gradient(), rtol=1e-3, atol=1e-5)
    judge(ours.config, None, None, restated=["sampled_distillation", "summed_tokens"])


def test_an_environments_reward_adds_to_the_teachers(model_of, tmp_path):
    family = ALL_FAMILIES["qwen2_5"]
    scripts = [[turn(family, calls=[("note", {"text": "a"})]), turn(family, "b")], [turn(family, "c")]]
    rows = [{"prompt": [message("user", "Go.")], "opening": None, "level": 1}]
    given = {"rewards": (), "teacher": teacher_of(family.name, tmp_path), "environment": EPISODES["environment"]}
    case = Case(model_of(family.name), rows, scripts, **given)
    ours = Zoray(case, tmp_path)
    trl = Trl(case, tmp_path)
    trl.step()
    assert not [name for name in trl.batch if "advantage" in name or "reward" in name]
    of_grpo = Trl(replace(case, teacher=None), tmp_path).step().advantages
    advantages = [episode.advantage for episode in ours.episodes]
    assert judge(ours.config, advantages, [0, 0], {"rewarded_distillation": lambda _: of_grpo}).differences
