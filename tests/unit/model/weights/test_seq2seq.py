"""Encoder-decoder models are trained whole: the encoder reads the prompt, and the decoder learns the answer."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from launch.results.export import export
from launch.results.verify import verify
from launch.runtime.preflight import check_inputs
from tests.support.configs import inheriting, model_config
from tests.support.replicas import start_replica
from tests.support.run_builder import build_run
from tests.support.tiny_models import SENTENCES, make_model
from zoray.data.tokens import encode_pairs
from zoray.errors import ConfigError
from zoray.generation.generator import Generator
from zoray.model.replica import Replica
from zoray.model.weights.source import load_tokenizer
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task

PAIRS = [(text, " ".join(text.split()[1 : 3 + number % 3])) for number, text in enumerate(SENTENCES)]
LABEL_WORDS = {"prompt": "{text}", "label_words": {"bad": "dull", "good": "warm"}}
LORA = {"lora": {"r": 2}}


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("seq2seq")
    return {"bart": make_model("bart", folder, init_std=0.3), "t5": make_model("t5", folder)}


@pytest.fixture
def task(tmp_path: Path) -> dict[str, Any]:
    path = tmp_path / "pairs.jsonl"
    path.write_text("".join(json.dumps({"text": source, "summary": target}) + "\n" for source, target in PAIRS))
    keys = {"prompt": "{text}", "answer": "summary", "max_new_tokens": 4, "max_length": 16}
    return {"train": str(path), "eval": str(path), "score_trained_rows": True, **keys}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bart", "t5"])
def test_losses_and_texts_are_those_of_transformers(models: dict[str, Path], task: Any, kind: str) -> None:
    run = model_config(models[kind], "generation", task=task)
    tokenizer, model = load_tokenizer(run), load_model(run)
    plain = transformers.AutoModelForSeq2SeqLM.from_pretrained(models[kind])
    assert model.state_dict().keys() == plain.state_dict().keys()
    data = load_task(run, tokenizer)
    losses = Replica(model).evaluate(data.batch(range(len(PAIRS))))
    with torch.no_grad():
        alone = [
            plain(**tokenizer(source, text_target=target, return_tensors="pt")).loss.item() for source, target in PAIRS
        ]
    assert (losses.sums / losses.counts).tolist() == pytest.approx(alone, abs=1e-4)
    batch = data.eval_batch(0)
    together = [turn.tokens for turn in Generator(tokenizer, tokenizer.pad_token_id, 4, []).complete(model, batch, 0)]
    assert not batch["prompt_mask"].all()
    for ids, mask, tokens in zip(batch["prompt_ids"], batch["prompt_mask"], together, strict=True):
        expected = plain.generate(ids[mask == 1][None], max_new_tokens=4, forced_eos_token_id=None)[0, 1:]
        assert tokens == expected.tolist()


def test_a_long_text_keeps_its_end_token(models: dict[str, Path]) -> None:
    tokenizer = load_tokenizer(model_config(models["bart"]))
    (example,) = encode_pairs(tokenizer, [(SENTENCES[0], "a film", "row 1")], 5)
    assert tokenizer.decode(example["tokens"]) == "<s> the quick brown </s> <s> a film </s>"
    assert (example["start"], example["cut"]) == ([5], [1])


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        ("bart", {"learning_rate": 1e-3}),
        ("t5", {"trainable": LORA, "learning_rate": 1e-2}),
        ("bart", {"estimator": "backprop"}),
        ("t5", {"estimator": "backprop", "trainable": {"lora": {"target_modules": ["q", "v", "lm_head"]}}}),
    ],
)
def test_a_run_trains_both_halves_and_is_exported(
    models: dict[str, Path], task: Any, tmp_path: Path, kind: str, keys: dict[str, Any]
) -> None:
    run = build_run(tmp_path, kind="generation", base=str(models[kind]), task=task, max_steps=3, **keys)
    assert run.evaluations[3].loss < run.evaluations[0].loss
    verify("tiny", run.output_dir)
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    base, trained = (transformers.AutoModelForSeq2SeqLM.from_pretrained(at) for at in (models[kind], tmp_path / "out"))
    before = base.state_dict()
    changed = [name for name, weight in trained.state_dict().items() if not torch.equal(weight, before[name])]
    assert all(any(half in name for name in changed) for half in ("encoder.", "decoder."))
    inputs = load_tokenizer(run.config)(PAIRS[0][0], text_target=PAIRS[0][1], return_tensors="pt")
    with torch.no_grad():
        torch.testing.assert_close(trained(**inputs).logits, run.model(**inputs).logits, rtol=0, atol=1e-4)
    if "trainable" in keys:
        export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
        assert json.loads((tmp_path / "adapter" / "adapter_config.json").read_text())["task_type"] == "SEQ_2_SEQ_LM"


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        ("bart", {"trainable": LORA, "objective": "f1"}),
        ("t5", {"kind": "classification", "task": LABEL_WORDS}),
        ("bart", {"kind": "classification", "task": {}, "trainable": LORA}),
    ],
)
def test_other_kinds_of_runs(models: dict[str, Path], task: Any, tmp_path: Path, kind: str, keys: Any) -> None:
    keys = {"kind": "generation", "task": task, "base": str(models[kind]), "max_steps": 1, **keys}
    assert start_replica(tmp_path, **keys).trainable
    run = build_run(tmp_path, **keys)
    assert run.evaluations[1].count and run.evaluations[1].loss > 0
    export("tiny", str(tmp_path / "out"), 1, False, run.output_dir)
    assert transformers.AutoConfig.from_pretrained(tmp_path / "out").is_encoder_decoder


@pytest.mark.parametrize("keys", [{"trainable": "subspace"}, {"layers": 1}])
def test_what_needs_a_decoder_only_model_is_refused_at_once(models: dict[str, Path], task: Any, keys: Any) -> None:
    with pytest.raises(ConfigError, match="encoder-decoder") as caught:
        check_inputs(model_config(models["t5"], "generation", task=task, **keys))
    assert caught.value.where in keys


def test_a_stored_run_keeps_its_decoder(task: Any, tmp_path: Path) -> None:
    folder = make_model("bart", tmp_path, tie_word_embeddings=False)
    model = load_model(model_config(folder, "generation", task=task, **inheriting(Trait.DECODER_ALONE)))
    assert type(model).__name__ == "BartForCausalLM"
