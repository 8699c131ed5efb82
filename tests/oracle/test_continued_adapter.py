"""With a continued adapter, the reference is TRL's: the model with that adapter as it was."""

import math
from unittest.mock import patch

import pytest
import torch

from tests.oracle.rollouts import FUNCTIONS, Case, Trl, Zoray
from tests.support.adapters import save_adapter, with_adapter
from tests.support.local_run import LocalRun
from tests.support.preferences import configure_pairs, rows_in
from tests.support.prompts import TOKENIZER

pytestmark = pytest.mark.slow


def test_the_dpo_loss_of_each_step(tmp_path):
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    base = TOKENIZER.name_or_path
    adapter = save_adapter(base, tmp_path / "sft")
    run = LocalRun(configure_pairs(tmp_path, model=adapter, optimizer="adamw", beta=0.3))
    trainer = DPOTrainer(
        with_adapter(base, adapter, is_trainable=True, dtype="float32"),
        args=DPOConfig(str(tmp_path), beta=0.3, use_cpu=True, bf16=False, report_to="none"),
        train_dataset=Dataset.from_list(rows_in("texts")),
        processing_class=run.task.tokenizer,
    )
    batch = trainer.data_collator(list(trainer.train_dataset))
    for commit in run.steps():
        assert commit.loss == pytest.approx(trainer.compute_loss(trainer.model, batch).item(), abs=1e-4)
        trainer.model.load_state_dict(run.model.state_dict(), strict=False)
    assert commit.loss < math.log(2) - 0.05


def test_the_reference_of_the_kl_term(model_of, tmp_path):
    base = model_of("qwen2_5")
    adapter = save_adapter(base, tmp_path / "sft")
    given = (base, [{"prompt": [{"role": "user", "content": "Name a fruit."}]}], [["a<|im_end|>"], ["b c d<|im_end|>"]])
    rewards = (f"{FUNCTIONS}:length",)
    (part,) = Zoray(Case(*given, rewards=rewards, keys={"beta": 0.1, "model": adapter}), tmp_path).parts
    with patch("tests.oracle.rollouts.AutoModelForCausalLM") as auto:
        auto.from_pretrained.return_value = with_adapter(base, adapter, is_trainable=True)
        theirs = Trl(Case(*given, rewards=rewards, keys={"beta": 0.1}), tmp_path)
    theirs.step()
    expected = theirs.batch["ref_per_token_logps"][theirs.batch["completion_mask"].bool()]
    ours = -part.rows.reference[part.rows.batch["labels"] >= 0]
    torch.testing.assert_close(ours.sort().values, expected.sort().values, atol=1e-4, rtol=0, check_dtype=False)
