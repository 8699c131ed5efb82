"""Prompts with label words for masked language models: the tokens, the loss, training, and the commands."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
import yaml
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

from launch.preparing.preview import preview
from launch.results.evaluate import evaluation, show_answers
from launch.results.export import export
from launch.runtime.preflight import check_inputs
from launch.serving.classify import ServedClassifier
from launch.serving.request import RequestError
from launch.serving.served import Served
from tests.support import private_runs
from tests.support.local_run import LocalRun
from tests.support.run_builder import BuiltRun, build_run, write_config
from tests.support.tiny_models import SENTENCES, make_model
from zoray.data.base import Task
from zoray.errors import ConfigError, ModelError, RunError
from zoray.model.forward.batch import IGNORED, cut_rows, predicts_label
from zoray.model.forward.self_check.loss import find_loss
from zoray.model.weights.source import load_tokenizer
from zoray.privacy.key import make_key
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml
from zoray.step.loading.task import load_task

VOCABULARY = 400
PROMPT = "{text} is <mask> film"
WORDS = {"bad": "dull", "good": "good"}
TASK = {"prompt": PROMPT, "label_words": WORDS, "max_length": 32}
LORA = {"lora": {"r": 2, "target_modules": "all-linear"}}
OWN_METHOD = {"method": None, "learning_rate": None}


def masked_model(folder: Path, kind: str = "roberta", **settings: Any) -> str:
    """A tiny model with a tokenizer like RoBERTa's, in which a word has its leading space."""
    path = make_model(kind, folder, vocab_size=VOCABULARY, **settings)
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    special = ["</s>", "<pad>", "<unk>", "<s>", "<hole>"]
    trainer = trainers.BpeTrainer(
        vocab_size=VOCABULARY, special_tokens=special, initial_alphabet=pre_tokenizers.ByteLevel.alphabet()
    )
    backend.train_from_iterator([*SENTENCES, *["good dull", "dull good"] * 9], trainer)
    backend.post_processor = processors.TemplateProcessing("<s> $A </s>", special_tokens=[("<s>", 3), ("</s>", 0)])
    names = ["sep_token", "pad_token", "unk_token", "cls_token", "mask_token"]
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **dict(zip(names, special, strict=True)))
    tokenizer.save_pretrained(path)
    return str(path)


def run_file(folder: Path, rows: list[dict[str, str]] | None = None, base: str | None = None, **task: Any) -> Path:
    path = write_config(folder, kind="classification", base=base or masked_model(folder), task=TASK | task)
    for name in ("train", "eval") if rows else ():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps({"label": "good"} | row) + "\n" for row in rows))
    return path


def task_of(path: Path) -> Task:
    config = load(path)
    return load_task(config, load_tokenizer(config.model_keys))


def shown(task: Task) -> str:
    """The first row as the model reads it, with its label in place of the token that it belongs to."""
    batch = task.batch([0])
    pairs = zip(batch["input_ids"][0].tolist(), batch["labels"][0].tolist(), strict=True)
    decode = task.tokenizer.decode
    return "".join(
        decode([token]) if label == IGNORED else f"{decode([token])}={decode([label])!r}" for token, label in pairs
    )


def trained(folder: Path, kind: str = "roberta", task: dict[str, Any] | None = None, **keys: Any) -> BuiltRun:
    base = masked_model(folder, kind)
    return build_run(folder, kind="classification", base=base, task=TASK | (task or {}), max_steps=2, **keys)


def word_logits(model: Any, tokenizer: Any, text: str) -> torch.Tensor:
    """The logits of the label words, by transformers alone."""
    ids = tokenizer(text, return_tensors="pt")["input_ids"]
    words = [tokenizer(f" {word}", add_special_tokens=False)["input_ids"][0] for word in WORDS.values()]
    with torch.no_grad():
        return model(input_ids=ids).logits[ids == tokenizer.mask_token_id][0, words]


def plain_loss(model: Any, tokenizer: Any, data: str) -> float:
    rows = [json.loads(line) for line in Path(data).read_text().splitlines()]
    logits = torch.stack([word_logits(model, tokenizer, f"{row['text']} is<hole> film") for row in rows])
    return float(
        torch.nn.functional.cross_entropy(logits, torch.tensor([row["label"] == "good" for row in rows]).long())
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prompt", "text", "expected"),
    [
        (PROMPT, "the end", "<s>the end is<hole>=' good' film</s>"),
        ("[MASK]: {text}", "the end", "<s><hole>=' good': the end</s>"),
        ('{text} "<mask>"', "the end", "<s>the end \"<hole>='good'\"</s>"),
        ("{text}\n<mask>", "the end", "<s>the end<hole>=' good'</s>"),
        ("{% if text %}{text}: {% endif %}<mask>", "the end", "<s>the end:<hole>=' good'</s>"),
        ("{% set text = text | lower %}{text} <mask> {text}", "A", "<s>a<hole>=' good' a</s>"),
        ("{text} <mask> {text}", "<hole> [MASK]", "<s><hole> [MASK]<hole>=' good' <hole> [MASK]</s>"),
    ],
)
def test_the_label_word_stands_at_the_prompts_mask(tmp_path: Path, prompt: str, text: str, expected: str) -> None:
    task = task_of(run_file(tmp_path, [{"text": text}], prompt=prompt, max_length=64))
    assert shown(task) == expected
    batch = task.batch([0])
    assert torch.equal(predicts_label(batch), batch["labels"] != IGNORED)


@pytest.mark.parametrize(
    ("prompt", "expected"),
    [
        (PROMPT, "<s> a a end is<hole>=' good' film</s>"),
        ("<mask> {text}", "<s><hole>=' good' the a a a a</s>"),
        ("{text} <mask> {text}", "<s> a end<hole>=' good' the a a</s>"),
    ],
)
@pytest.mark.parametrize("words", [20, pytest.param(70_000, marks=pytest.mark.slow)])
def test_a_long_text_loses_what_is_far_from_the_mask(tmp_path: Path, prompt: str, expected: str, words: int) -> None:
    task = task_of(run_file(tmp_path, [{"text": f"the{' a' * words} end"}], prompt=prompt, max_length=8))
    assert shown(task) == expected
    assert any("1 of 1 examples were cut" in warning for warning in task.warnings)


def test_few_shot_examples_have_their_words_and_are_never_cut(tmp_path: Path) -> None:
    rows = [{"text": "the" + " a" * 50}, {"text": "a"}, {"text": "<mask>", "label": "bad"}]
    rows.append({"text": "the end and a", "label": "bad"})
    text = shown(task_of(run_file(tmp_path, rows, examples=2, max_length=40)))
    assert text.startswith("<s>the end and a is dull film\n\na is good film\n\n a a")
    assert text.endswith(" a is<hole>=' good' film</s>")


def test_few_shot_examples_do_not_change_the_tokens_of_the_words(tmp_path: Path) -> None:
    task = task_of(run_file(tmp_path, prompt="<mask>: {text}", examples=2, max_length=128))
    assert task.prefix_length
    assert task.tokenizer.decode(task.batch([0])["words"][0]) == " dull good"


@pytest.mark.parametrize(
    ("keys", "where", "fact"),
    [
        ({"prompt": "{text} is"}, "task.prompt", "no masks"),
        ({"prompt": "{text} is {mask}"}, "task.prompt", "<mask>"),
        ({"prompt": "<mask> {text} [MASK]"}, "task.prompt", "2 masks"),
        ({"prompt": "{% if text %}{text} <mask>{% endif %}"}, "task.prompt", "condition"),
        ({"label_words": {"bad": "dreadful", "good": "good"}}, "task.label_words", "dreadful"),
        ({"label_words": {"bad": " good", "good": "good"}}, "task.label_words", "same token"),
        ({"label_words": {"bad": "<unk>", "good": "good"}}, "task.label_words", "vocabulary"),
        ({"max_length": 3}, "task.max_length", "no room"),
    ],
)
def test_what_a_mask_cannot_do_is_refused(tmp_path: Path, keys: dict[str, Any], where: str, fact: str) -> None:
    path = run_file(tmp_path, **keys)
    with pytest.raises(ConfigError) as raised:
        check_inputs(load(path)) if where == "task.prompt" else task_of(path)
    assert raised.value.where == where
    assert fact in f"{raised.value.what} {raised.value.advice}"


@pytest.mark.parametrize(("kind", "settings"), [("llama", {}), ("bert", {"head": "causal_lm", "is_decoder": True})])
def test_a_decoder_reads_a_mask_as_text_and_warns(tmp_path: Path, kind: str, settings: dict[str, Any]) -> None:
    task = task_of(run_file(tmp_path, [{"text": "a"}], masked_model(tmp_path, kind, **settings)))
    assert shown(task) == "<s>a is <mask> film good=' good'"
    assert any("<mask>" in warning for warning in task.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bart", "llama"])
@pytest.mark.parametrize("prompt", [PROMPT, "{text} is"])
def test_the_name_of_a_class_makes_no_model_a_masked_one(tmp_path: Path, kind: str, prompt: str) -> None:
    path = run_file(tmp_path, base=masked_model(tmp_path, kind), prompt=prompt)
    expected = task_of(path).digest
    settings = tmp_path / kind / "config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"architectures": ["BartForMaskedLM"]}))
    assert task_of(path).digest == expected


@pytest.mark.slow
def test_rounding_does_not_move_the_loss_away_from_the_mask(tmp_path: Path) -> None:
    task = task_of(run_file(tmp_path))
    model = transformers.AutoModelForMaskedLM.from_pretrained(tmp_path / "roberta", dtype=torch.bfloat16)
    with torch.no_grad():
        assert not any(find_loss(model, task.batch([row])).shifted for row in range(8))


def test_the_trial_batch_of_a_long_row_is_short(tmp_path: Path) -> None:
    batch = cut_rows(task_of(run_file(tmp_path)).batch(range(2)), 4)
    assert (batch["labels"] != IGNORED).tolist() == [[False, False, False, True]] * 2


@pytest.mark.slow
def test_the_loss_is_that_of_transformers_and_spsa_takes_the_fast_way(tmp_path: Path) -> None:
    run = LocalRun(load(run_file(tmp_path)))
    model = transformers.AutoModelForMaskedLM.from_pretrained(run.config.model)
    assert run.evaluate().loss == pytest.approx(plain_loss(model, run.task.tokenizer, run.config.task.eval), abs=1e-5)
    run.replica.run_self_check(run.task.batch(range(4)))
    check = run.replica.self_check
    assert check.by_row and check.chunked and not check.shifted


def test_the_preview_shows_the_batch(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = run_file(tmp_path)
    batch = task_of(path).batch([0])
    capsys.readouterr()
    preview(str(path), [], as_json=True, count=1)
    first = json.loads(capsys.readouterr().out)
    assert (first["input_ids"], first["labels"]) == (batch["input_ids"][0].tolist(), batch["labels"][0].tolist())
    preview(str(path), [])
    assert "<hole> film" in capsys.readouterr().out


@pytest.mark.slow
def test_a_checkpoint_of_another_class_is_loaded_with_its_masked_head(tmp_path: Path) -> None:
    base = masked_model(tmp_path, "bert")
    expected = LocalRun(load(run_file(tmp_path, base=base))).evaluate().loss
    settings = Path(base, "config.json")
    settings.write_text(settings.read_text().replace("BertForMaskedLM", "BertForPreTraining"))
    assert LocalRun(load(run_file(tmp_path, base=base))).evaluate().loss == expected


def test_a_checkpoint_without_a_masked_head_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="no head"):
        LocalRun(load(run_file(tmp_path, base=masked_model(tmp_path, "bert", head="base"))))


def of_family(folder: Path, family: str, **settings: Any) -> str:
    base = masked_model(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 4}
    config = transformers.AutoConfig.for_model(family, vocab_size=VOCABULARY, pad_token_id=1, **sizes, **settings)
    transformers.AutoModelForMaskedLM.from_config(config).save_pretrained(base)
    return base


@pytest.mark.slow
def test_a_head_that_is_never_called_gets_no_probe(tmp_path: Path) -> None:
    base = of_family(tmp_path, "mobilebert", embedding_size=16, intra_bottleneck_size=16)
    with pytest.raises(ModelError) as raised:
        LocalRun(load(run_file(tmp_path, base=base), ["trainable=head"]))
    assert raised.value.where == "trainable"


@pytest.mark.slow
def test_esm_gets_adapters(tmp_path: Path) -> None:
    run = LocalRun(load(run_file(tmp_path, base=of_family(tmp_path, "esm")), ["trainable=lora"]))
    assert any("lora_B" in name for name, _ in run.model.named_parameters())


RUNS = {
    "full": {"learning_rate": 0.1},
    "head": {"trainable": "head", **OWN_METHOD},
    "subspace": {"trainable": "subspace", **OWN_METHOD},
    "calibrated": {"trainable": "calibrated", **OWN_METHOD},
    "lora": {"trainable": LORA, "learning_rate": 30.0},
    "fzoo, streamed": {"method": "fzoo", "trainable": "bias_and_norm", "memory": {"kind": "streamed"}},
    "adamw": {"optimizer": "adamw", "learning_rate": 0.05},
    "muon": {"estimator": "backprop"},
    "scales": {"trainable": "scales", "quantization": {"bits": 4}, "learning_rate": 3.0},
}


@pytest.mark.every(12)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "name"), [*(("roberta", name) for name in RUNS), ("bert", "head")])
def test_a_run_is_evaluated_exported_and_served(tmp_path: Path, kind: str, name: str) -> None:
    import peft

    run = trained(tmp_path, kind, **RUNS[name])
    loss = run.evaluations[2].loss
    assert abs(loss - run.evaluations[0].loss) > 1e-5
    assert evaluation("tiny", None, run.output_dir, [])[2].loss == pytest.approx(loss, rel=1e-5)

    export("tiny", str(tmp_path / "whole"), None, False, run.output_dir)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "whole")
    exports = [transformers.AutoModelForMaskedLM.from_pretrained(tmp_path / "whole")]
    for layer in exports[0].modules():
        layer.support_avx512bf16_for_cpu = False  # that kernel of bitsandbytes rounds, and refuses such narrow layers
    if run.config.has_adapter and name != "scales":
        export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
        base = transformers.AutoModelForMaskedLM.from_pretrained(run.config.model)
        exports.append(peft.PeftModel.from_pretrained(base, tmp_path / "adapter"))
    rounding = 2e-4 if name == "head" else 5e-6  # the probe moves the logits by about 70
    for model in exports:
        assert plain_loss(model, tokenizer, run.config.task.eval) == pytest.approx(loss, abs=rounding, rel=1e-5)
    assert (tmp_path / "whole" / "prompt.txt").read_text() == "{text} is<hole> film"

    reply = ServedClassifier("tiny", run.output_dir).classify(b'{"input": ["a dog", {"text": "a dog"}]}')
    expected = word_logits(exports[0], tokenizer, "a dog is<hole> film").softmax(0)
    assert reply["classes"] == list(WORDS)
    for answer in reply["data"]:
        assert answer["probs"] == pytest.approx(expected.tolist(), abs=2 * rounding)
        assert answer["label"] == reply["classes"][expected.argmax()]


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"optimizer": "adamw"}])
def test_adapters_train_on_4_bit_weights(tmp_path: Path, keys: dict[str, Any]) -> None:
    run = trained(tmp_path, trainable=LORA, quantization={"bits": 4}, learning_rate=0.05, **keys)
    assert run.evaluations[2].loss != run.evaluations[0].loss
    export("tiny", str(tmp_path / "whole"), None, False, run.output_dir)


@pytest.mark.release
@pytest.mark.parametrize("keys", [{}, {"optimizer": None, "batch_size": None, "method": "mezo", "directions": 2}])
def test_a_private_run_trains(tmp_path: Path, keys: dict[str, Any]) -> None:
    rows = private_runs.write_rows(tmp_path / "rows.jsonl", private_runs.notes(range(40)))
    task = {"kind": "classification", "train": rows, **TASK, "label_words": {0: "dull", 1: "good"}}
    path = private_runs.run_file(tmp_path, model=masked_model(tmp_path), max_steps=1, learning_rate=0.05, **keys)
    path.write_text(dump_yaml(yaml.safe_load(path.read_text()) | {"task": task}))
    make_key(str(tmp_path / "key"))
    run = LocalRun(load(path))
    before = run.replica.digest()
    list(run.steps())
    assert run.replica.digest() != before
    assert run.config.estimator == "spsa" or run.worker.recipe.estimator.together


@pytest.mark.slow
def test_a_run_shows_answers_and_refuses_wrong_requests(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = trained(tmp_path, task={"prompt": "{text} <mask> {label}", "examples": 2, "max_length": 64})
    show_answers("tiny", 3, run.output_dir)
    assert "answers are right" in capsys.readouterr().out
    with pytest.raises(RunError, match="classifier"):
        Served("tiny", run.output_dir)
    served = ServedClassifier("tiny", run.output_dir)
    row = {"text": "a", "label": "b"}
    alone, listed = (served.classify(json.dumps({"input": given}).encode()) for given in (row, [row]))
    assert alone["data"] and alone == listed
    for wrong in ("a", [], [{"text": "a"}], [{"text": "a", "label": "b", "more": "c"}], [{"text": [], "label": {}}], 3):
        with pytest.raises(RequestError, match="Send"):
            served.classify(json.dumps({"input": wrong}).encode())
