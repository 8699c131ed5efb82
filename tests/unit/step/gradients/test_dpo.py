"""DPO gives TRL's loss and gradient, in each of TRL's forms of data."""

import copy
import math

import pytest

from tests.support.local_run import LocalRun
from tests.support.policy_gradient import distance, gradient, plain_gradient, samples_of
from tests.support.preferences import configure_pairs, rows_in
from tests.support.prompts import TOKENIZER
from zoray.errors import ConfigError
from zoray.run_file.load import dump, load
from zoray.step.loading.task import load_task

TEMPLATE = (
    "{% for m in messages %}{{ m.role + ':\n' + m.content + eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant:\n' }}{% endif %}"
)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["texts", "implicit texts", "chat", "implicit chat"])
def test_loss_and_gradient_are_trls(form, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    tokenizer = copy.deepcopy(TOKENIZER)
    tokenizer.chat_template = TEMPLATE if "chat" in form else None
    config = configure_pairs(tmp_path, form, optimizer="adamw", beta=0.3)
    run = LocalRun(config, load_task(config, tokenizer))
    settings = DPOConfig(
        str(tmp_path), beta=0.3, use_cpu=True, bf16=False, gradient_checkpointing=False, report_to="none"
    )
    data = Dataset.from_list(rows_in(form))
    trainer = DPOTrainer(copy.deepcopy(run.model), args=settings, train_dataset=data, processing_class=tokenizer)
    next(run.steps())
    trainer.model.load_state_dict(run.model.state_dict(), strict=False)
    theirs = trainer.compute_loss(trainer.model, trainer.data_collator(list(trainer.train_dataset)))

    loss, ours = gradient(run, samples_of(run, 1, run.task.batch([0, 1])))
    assert loss.reported == pytest.approx(theirs.item(), abs=1e-4) and loss.reported < 0.68
    assert distance(ours / loss.targets, plain_gradient(run, trainer.model, theirs)) < 1e-3


@pytest.mark.slow
def test_it_starts_at_log_2_and_learns_the_preference(tmp_path):
    run = LocalRun(configure_pairs(tmp_path, optimizer="adamw", backprop_blocks=1))
    trained = [parameter.requires_grad for parameter in run.model.parameters()]
    first, *_ = run.steps()
    held_out = run.evaluate()
    assert first.loss == pytest.approx(math.log(2)) and held_out.loss < first.loss and held_out.accuracy == 1
    assert run.worker.evaluate(run.task.eval_batch(0)).loss == pytest.approx(held_out.loss, abs=1e-5)
    assert [parameter.requires_grad for parameter in run.model.parameters()] == trained


def test_other_run_files_keep_the_likelihood_of_the_chosen_answer(tmp_path):
    assert configure_pairs(tmp_path, optimizer="muon").loss == "likelihood"
    (tmp_path / "stored.yaml").write_text(dump(configure_pairs(tmp_path, optimizer="adamw", loss="likelihood")))
    assert load(tmp_path / "stored.yaml").loss == "likelihood"
    with pytest.raises(ConfigError, match="trainable to lora"):
        configure_pairs(tmp_path, optimizer="muon", loss="dpo")
