"""The default rate does not undo a continued adapter, or spoil one on the embeddings."""

import pytest

from tests.support.adapters import save_adapter
from tests.support.run_builder import write_config
from tests.support.tiny_models import make_model
from zoray.run_file.load import load

pytestmark = pytest.mark.slow

ADAMW = {"optimizer": "adamw", "max_steps": 20, "lr_scheduler_type": "linear"}


def test_a_continued_adapter_gets_a_lower_rate_and_a_warmup(tmp_path):
    base = str(make_model("llama", tmp_path / "base"))
    path = write_config(tmp_path, base=base, **ADAMW)
    new = load(path)
    adapter = f"model={save_adapter(base, tmp_path / 'sft')}"
    for keys, rate, warmup in (
        ([], new.learning_rate / 5, 4),
        (["lr_scheduler_type=constant"], new.learning_rate / 5, 0),
        (["warmup_steps=7"], new.learning_rate / 5, 7),
        (["learning_rate=0.01"], 0.01, 0),
    ):
        config = load(path, [adapter, *keys])
        assert (config.learning_rate, config.warmup) == (pytest.approx(rate), warmup)
    assert new.warmup == 0


@pytest.mark.parametrize(
    ("model", "targets", "share"),
    [("llama", ["embed_tokens", "q_proj"], 0.1), ("gpt2", ".*wte", 0.1), ("llama", ["q_proj", "lm_head"], 1)],
)
def test_an_adapter_on_embeddings_gets_a_tenth(model, targets, share, tmp_path):
    usual = load(write_config(tmp_path / "a", model, **ADAMW))
    config = load(write_config(tmp_path / "b", model, trainable={"lora": {"target_modules": targets}}, **ADAMW))
    assert config.learning_rate == pytest.approx(share * usual.learning_rate)
