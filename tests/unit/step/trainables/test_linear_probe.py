"""`trainable: head`: the frozen model reads each example once, and the run leaves an ordinary model or adapter."""

from __future__ import annotations

import json
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from pydantic import ValidationError
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, DynamicLayer

from launch.results.evaluate import show_answers
from launch.results.export import export
from launch.results.verify import verify
from tests.support.configs import inheriting
from tests.support.run_builder import BuiltRun, build_run
from zoray.data.encoders.choices import prompt_with_examples
from zoray.errors import ConfigError, DataError, ModelError, RunError
from zoray.ledger.log import Ledger
from zoray.model.weights.source import load_tokenizer
from zoray.schema import RunConfig
from zoray.schema.traits import Trait
from zoray.step.loading.load import load_model, make_trainable_file
from zoray.step.loading.task import load_task

WORDS = {"kind": "classification", "prompt": "{text}", "label_words": {"bad": "bad", "good": "good", "dull": "the"}}
KINDS = ["gpt2", "llama", "qwen3"]
LONG_PROMPT = {
    "prompt": "the film is good and the story is dull . the actors are good . {text}",
    "label_words": WORDS["label_words"],
    "max_length": 32,
}


def probe_run(folder: Path, kind: str = "llama", **keys: Any) -> BuiltRun:
    steps = {"max_steps": 8, "directions": 128, "directions_per_pass": 32, "epsilon": 1e-2, "method": "bold_driver"}
    task = keys.pop("task", {key: value for key, value in WORDS.items() if key != "kind"})
    return build_run(
        folder, kind, "classification", task=task, **{**steps, "trainable": "head", "learning_rate": 1.0, **keys}
    )


@pytest.mark.slow
def test_only_the_rows_that_it_reads_are_tokenized(tmp_path: Path) -> None:
    config = probe_run(tmp_path, max_steps=1).config.model_copy(update={"per_direction_batch_size": 2})
    tasks = [load_task(config.model_copy(update={"seed": seed}), load_tokenizer(config)) for seed in range(3)]
    assert [task.train_size for task in tasks] == [8] * 3
    assert len({task.digest for task in tasks}) == 3, "each seed takes others"


@pytest.mark.every(6)
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("adapter", [False, True])
def test_a_run_is_verified_and_exported(
    kind: str, adapter: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = probe_run(tmp_path, kind)
    verify("tiny", run.output_dir)
    assert "verified" in capsys.readouterr().out
    export("tiny", str(tmp_path / "out"), None, adapter, run.output_dir)
    base = AutoModelForCausalLM.from_pretrained(run.config.model)
    if adapter:
        from peft import PeftModel

        exported = PeftModel.from_pretrained(base, tmp_path / "out")
        assert len(load_file(tmp_path / "out" / "adapter_model.safetensors")) == 2, "the base's weights are not in it"
    else:
        exported = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    task = load_task(run.config, load_tokenizer(run.config))
    batch = task.batch(range(8))
    read = run.model.read(batch)  # type: ignore[operator]
    with torch.no_grad():
        logits = exported(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"]).logits
        expected = run.model(read["hidden"], read["logits"])
    answers = (batch["labels"] != -100).int().argmax(1) - 1
    of_export = logits[torch.arange(8), answers].gather(1, batch["words"])
    torch.testing.assert_close(of_export, expected, atol=1e-4, rtol=1e-4)
    assert float((expected - read["logits"]).abs().max()) > 0.05


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bert", "roberta", "llama"])
def test_a_classification_head_learns_and_is_exported(kind: str, tmp_path: Path) -> None:
    run = probe_run(tmp_path, kind, task={"text_pair_column": "text", "max_length": 24})
    losses = [row["loss"] for row in run.folder.rows("steps")]
    assert losses[-1] < losses[0] / 2
    verify("tiny", run.output_dir)
    with pytest.raises(RunError, match="--adapter"):
        export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    exported = AutoModelForSequenceClassification.from_pretrained(tmp_path / "out")
    assert exported.config.id2label == {0: "bad", 1: "good"}
    batch = load_task(run.config, load_tokenizer(run.config)).batch(range(8))
    read = run.model.read(batch)  # type: ignore[operator]
    expected = run.model(read["hidden"], read["logits"])
    torch.testing.assert_close(exported(**batch).logits, expected, atol=1e-3, rtol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bert", "roberta"])
def test_the_head_of_a_quantized_classifier_learns(kind: str, tmp_path: Path) -> None:
    run = probe_run(tmp_path, kind, task={}, quantization={"bits": 8})
    first, *_, last = run.folder.rows("steps")
    assert last["loss"] < 0.6 * first["loss"]  # with the penalty


@pytest.mark.slow
def test_the_common_prefix_of_the_prompts_is_cached(tmp_path: Path) -> None:
    """The features are the same, and a batch with another prefix runs without the cache."""
    run = probe_run(tmp_path, task=LONG_PROMPT)
    task, model = load_task(run.config, load_tokenizer(run.config)), run.model
    batch, sizes = task.batch(range(8)), list[int]()
    model.model.register_forward_pre_hook(  # type: ignore[union-attr,operator]
        lambda module, args, kwargs: sizes.append(kwargs["input_ids"].shape[1]), with_kwargs=True
    )
    cached = model.read(batch)["hidden"]  # type: ignore[operator]
    other = {**batch, "input_ids": batch["input_ids"].clone()}
    other["input_ids"][0, 0] += 1
    whole = model.read(other)["hidden"]  # type: ignore[operator]
    torch.testing.assert_close(cached[1:], whole[1:], atol=1e-3, rtol=1e-3)
    assert sizes[0] < sizes[1] - 8 and not torch.allclose(cached[0], whole[0], atol=1e-3)


@pytest.mark.slow
def test_reading_keeps_the_keys_of_one_layer_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With long prompts, the keys and values of all layers can take as much memory as the weights."""
    run = probe_run(tmp_path, task=LONG_PROMPT, max_steps=1)
    update, keys, alive = DynamicLayer.update, list[weakref.ref[torch.Tensor]](), list[int]()

    def counted(*arguments: Any, **named: Any) -> Any:
        keys_and_values = update(*arguments, **named)
        keys.append(weakref.ref(keys_and_values[0]))
        alive.append(sum(reference() is not None for reference in keys))
        return keys_and_values

    monkeypatch.setattr(DynamicLayer, "update", counted)
    run.model.read(load_task(run.config, load_tokenizer(run.config)).batch(range(8)))  # type: ignore[operator]
    assert alive == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("examples", [None, 0, 6])
def test_prompts_begin_with_few_shot_examples(examples: int | None, tmp_path: Path) -> None:
    run = probe_run(tmp_path, task={"prompt": "{text}", "label_words": WORDS["label_words"], "examples": examples})
    tokenizer = load_tokenizer(run.config)
    assert prompt_with_examples(run.config, tokenizer) == "{text}", "they would take more than half of max_length"
    config = run.config.model_copy(update={"task": run.config.task.model_copy(update={"max_length": 512})})
    prompt = prompt_with_examples(config, tokenizer)
    *rows, template = prompt.split("\n\n")
    assert template == "{text}" and len(rows) == (4 if examples else 0)
    assert [row.split()[-1] for row in rows] == ["bad", "good"] * (len(rows) // 2), "no row has the third label"
    read = load_task(config, tokenizer).batch([0])["input_ids"][0]
    prefix = tokenizer(prompt.removesuffix("{text}"))["input_ids"]
    assert read[: len(prefix)].tolist() == prefix
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    assert (tmp_path / "out" / "prompt.txt").read_text() == "{text}"


@pytest.mark.slow
def test_a_sorted_file_gives_examples_of_each_label(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.data.encoders.choices._ROWS", 5)
    run = probe_run(
        tmp_path,
        task={"prompt": "{text}", "label_words": {"bad": "bad", "good": "good"}, "max_length": 128, "examples": 4},
    )
    rows = [{"text": f"a film {'of' * (i % 3)}", "label": label} for label in ("good", "bad") for i in range(10)]
    (tmp_path / "sorted.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = run.config.task.model_copy(update={"train": str(tmp_path / "sorted.jsonl")})
    prompt = prompt_with_examples(run.config.model_copy(update={"task": task}), load_tokenizer(run.config))
    assert [row.split()[-1] for row in prompt.split("\n\n")[:-1]] == ["bad", "good"] * 2
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    exported = (tmp_path / "out" / "prompt.txt").read_text()
    assert exported == prompt_with_examples(run.config, load_tokenizer(run.config)) != "{text}"


@pytest.mark.slow
def test_a_prompt_that_is_too_long_keeps_its_examples(tmp_path: Path) -> None:
    """All prompts begin alike, whatever their length."""
    run = probe_run(tmp_path, task={"prompt": "{text}", "label_words": WORDS["label_words"], "examples": 4})
    long, train = {"text": "a dull film " * 200, "label": "bad"}, tmp_path / "long.jsonl"
    train.write_text(Path(run.config.task.train).read_text() + json.dumps(long) + "\n")
    config = run.config.model_copy(
        update={"task": run.config.task.model_copy(update={"max_length": 512, "train": str(train)})}
    )
    task = load_task(config, load_tokenizer(config))
    short, cut = task.batch([0, task.train_size - 1])["input_ids"]
    assert len(cut) == 512 and task.prefix_length > 8
    assert torch.equal(short[: task.prefix_length], cut[: task.prefix_length])


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_the_first_layers_are_a_model_of_their_own(kind: str, tmp_path: Path) -> None:
    run = probe_run(tmp_path, kind, layers=1)
    export("tiny", str(tmp_path / "out"), None, False, run.output_dir)
    exported, whole = (AutoModelForCausalLM.from_pretrained(name) for name in (tmp_path / "out", run.config.model))
    assert exported.config.num_hidden_layers == 1 < whole.config.num_hidden_layers
    assert exported.num_parameters() < whole.num_parameters() + exported.get_output_embeddings().weight.numel()
    with pytest.raises(RunError, match=r"(?s)layers.*--adapter"):
        export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
    with pytest.raises(ConfigError, match=r"(?s)99.*layers"):
        probe_run(tmp_path / "many", kind, layers=99)


@pytest.mark.slow
def test_words_that_begin_differently_are_told_apart_by_their_first_token(tmp_path: Path) -> None:
    words = {"bad": "the film", "good": "good film"}
    run = probe_run(tmp_path, task={"prompt": "{text}", "label_words": words})
    batch = load_task(run.config, load_tokenizer(run.config)).batch([0, 1])
    assert batch["words"].shape == (2, 2) and (batch["labels"] != -100).sum() == 2
    with pytest.raises(ConfigError, match=r"(?s)'the'.*'the good'.*task\.label_words"):
        probe_run(tmp_path / "same", task={"prompt": "{text}", "label_words": {"bad": "the", "good": "the good"}})


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("trainable", ["head", pytest.param("full", marks=pytest.mark.slow)])
def test_answers_are_shown(trainable: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one_begins_the_other = {"bad": "the", "good": "the good"}
    words = WORDS["label_words"] if trainable == "head" else one_begins_the_other
    keys = {"method": "mezo", "learning_rate": 0.1} if trainable == "full" else {}
    run = probe_run(tmp_path, trainable=trainable, task={"prompt": "{text}", "label_words": words}, **keys)
    show_answers(run.name, 3, run.output_dir)
    shown = capsys.readouterr().out
    assert " of 24 answers" in shown


def test_what_it_cannot_do_is_refused() -> None:
    keys = {"model": "m", "max_steps": 1, "trainable": "head"}
    words = {**WORDS, "train": "t"}
    with pytest.raises(ValidationError, match="streaming"):
        RunConfig.model_validate(
            {**keys, "task": words, "memory": {"kind": "streamed"}, **inheriting(Trait.UNWHITENED_PROBE)}
        )
    with pytest.raises(ValidationError, match="label words"):
        RunConfig.model_validate({**keys, "trainable": "subspace", "task": {"kind": "classification", "train": "t"}})
    with pytest.raises(ValidationError, match="objective"):
        RunConfig.model_validate({**keys, "task": words, "objective": "accuracy"})
    with pytest.raises(ValidationError, match="bold driver"):
        RunConfig.model_validate({**keys, "task": words, "trainable": "full", "method": "bold_driver"})


@pytest.mark.parametrize("rows", [1, 3])
def test_examples_that_are_all_the_same_are_refused(rows: int, tmp_path: Path) -> None:
    (tmp_path / "same.jsonl").write_text('{"text": "a good film", "label": "good"}\n' * rows)
    task = {"prompt": "{text}", "label_words": WORDS["label_words"], "train": str(tmp_path / "same.jsonl")}
    with pytest.raises(DataError, match=r"(?s)differ.*task\.train"):
        probe_run(tmp_path, task=task)


@pytest.mark.slow
def test_a_model_that_changes_its_logits_is_refused(tmp_path: Path, tiny_model: Any) -> None:
    run = probe_run(tmp_path)
    model = load_model(run.config)
    model.register_forward_hook(lambda _, args, output: setattr(output, "logits", output.logits / 2))
    with pytest.raises(ModelError, match=r"LlamaForCausalLM.*logits"):
        make_trainable_file(run.config, model, load_task(run.config, load_tokenizer(run.config)))


@pytest.mark.slow
@pytest.mark.parametrize("change", [Path.unlink, lambda path: path.write_bytes(path.read_bytes() + b" ")])
def test_a_scale_that_is_not_the_runs_own_is_refused(change: Callable[[Path], Any], tmp_path: Path) -> None:
    run = probe_run(tmp_path)
    change(run.folder.path / "core.safetensors")
    with pytest.raises(RunError, match=r"core\.safetensors"):
        verify("tiny", run.output_dir)


@pytest.mark.slow
def test_lora_and_full_runs_have_no_scale_file(tmp_path: Path) -> None:
    for name, trainable in (("adapter", {"lora": {"r": 1}}), ("full", "full")):
        folder = build_run(tmp_path / name, trainable=trainable, max_steps=1).folder
        with Ledger.open(folder.ledger) as ledger:
            assert folder.read_trainable_file(ledger) == b""
