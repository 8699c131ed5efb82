"""The configuration: what is accepted, what is refused and with which words, and what must not change in a run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from docs.configuration import markdown
from tests.support.configs import with_traits
from tests.support.paths import ROOT
from zoray.config import load
from zoray.errors import ConfigError
from zoray.run_file.load import dump, with_memory
from zoray.schema import RunConfig
from zoray.schema.fixed import as_settled, changed, fixed_keys
from zoray.schema.prompt import label_text
from zoray.schema.tasks.supervised import CausalLMTask, LabelWordsTask
from zoray.schema.traits import Trait

MINIMAL = """\
model: some/model
max_steps: 10
task:
  kind: causal_lm
  train: data.jsonl
"""


def config(**keys: Any) -> RunConfig:
    base: dict[str, Any] = {"model": "m", "max_steps": 10, "task": {"kind": "causal_lm", "train": "t", "eval": "e"}}
    return RunConfig.model_validate({**base, "method": "curvature", **keys})


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "run.yaml"
    path.write_text(MINIMAL)
    return path


VLLM = "task={kind: reward, train: x, reward: 'a:b', engine: vllm}"


def refused(path: Path, *overrides: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load(path, overrides)
    return str(caught.value)


def test_model_data_and_steps_are_enough(file: Path) -> None:
    run = load(file)
    assert isinstance(run.task, CausalLMTask) and (run.optimizer, run.replicas) == ("adamw", 2)
    run = load(file, ["find_rate=true"])
    assert (run.method, run.rate_at(5) / run.rate_at(0), run.directions, run.replicas) == ("grouped", 0.5, 32, 2)


@pytest.mark.parametrize("text", ["1e-6", "1E-6", "1.0e-6", "0.000001", ".1e-5"])
def test_numbers_without_a_point_are_numbers(file: Path, text: str) -> None:
    file.write_text(MINIMAL + f"learning_rate: {text}\n")
    assert load(file).learning_rate == 1e-6
    assert load(file, ["method=mezo", f"epsilon={text}"]).epsilon == 1e-6


def test_overrides_win_and_reach_inside_sections(file: Path) -> None:
    run = load(file, ["task.max_length=64", "trainable={lora: {r: 2}}", "trainable.lora.lora_alpha=4", "eval_steps="])
    assert (run.task.max_length, run.trainable.lora.r, run.trainable.lora.lora_alpha) == (64, 2, 4)  # type: ignore[union-attr]
    assert run.eval_steps is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("override", "words"),
    [
        ("directions", ["not an override", "key=value"]),
        ("model.name=x", ["'some/model' and has no keys", "line 1"]),
        ("trainable={lora", ["not YAML", "the command line, trainable={lora"]),
        ("learning_rat=1", ["no key learning_rat", "learning_rate?", "the command line, learning_rat=1"]),
        ("lr=1", ["learning_rate?"]),
        ("max_length=64", ["task.max_length?"]),
        ("trainable={lora: {alpha: 2}}", ["no key trainable.lora.alpha", "trainable.lora.lora_alpha?"]),
        ("task.text_colum=body", ["task.text_column?"]),
        ("memory={xyzzy: 1}", ["kind, shards, offload, nvme_path"]),
        ("replicas=0", ["replicas is 0", "equal to 1", "the command line, replicas=0"]),
        ("replicas={min: 1, max: 64}", ["replicas is", "Write a single value"]),
        ("run_name=../../x", ["'../../x'", "output_dir"]),
        ("directions=four", ["directions is 'four'", "valid integer"]),
        ("directions=2.0", ["Write 2."]),
        ("directions=132105", ["directions is 132105"]),
        ("learning_rate=.nan", ["learning_rate is nan", "finite"]),
        ("model=true", ["model is True", "in quotes"]),
        ("learning_rate=0,01", ["Write 0.01"]),
        ("max_steps=1,000", ["Write 1000."]),
        ("trust_remote_code=no", ["Write false"]),
        ("dtype=FLOAT32", ["float32?"]),
        ("dtype=bf16", ["dtype is 'bf16'", "bfloat16?"]),
        ("lr_scheduler_type=polynomial", ["'linear'", "'cosine'"]),
        ("report_to=tensorbord", ["tensorboard?"]),
        ("task.kind=causal", ["task.kind is 'causal'", "causal_lm?"]),
        ("task={train: x}", ["task.kind is missing", "'causal_lm', 'classification'"]),
        ("task={kind: causal_lm}", ["task.train is missing"]),
        ("task.prompt='{a'", ["'{a' is not a valid prompt"]),
        ("task={template: sst3, train: x}", ["no template 'sst3'", "Use one of", "sst2"]),
        ("task={template: squad, kind: classification, train: x}", ["of kind generation", "Leave task.kind out"]),
        ("task={template: squad, train: x, answer: 'a b'}", ["'a b' is not a valid expression"]),
        ("task={template: squad, train: x, max_new_tokens: 600}", ["no room for a prompt", "Raise task.max_length"]),
        ("task={template: sst2, train: x, label_words: {0: a, 1: a}}", ["the same word"]),
        ("task={kind: classification, train: x, prompt: a}", ["key task.label_words is missing"]),
        ("task={kind: classification, train: x, label_words: {0: a, 1: b}}", ["key task.prompt is missing"]),
        ("task={template: sst2, train: x, label_words: {0: a}}", ["should have at least 2 items, not 1"]),
        ("task.train=s3://KEY:SEC/RET@bucket/a", ["contains credentials", "environment"]),
        ("output_dir=s3://KEY:SEC/RET@bucket/a", ["contains credentials", "environment"]),
        ("output_dir=az://runs", ["az://", "s3://BUCKET"]),
        ("output_dir=s3:///runs", ["empty part"]),
        ("snapshot_dir=s3://KEY:SEC/RET@bucket/a", ["contains credentials", "environment"]),
        ("memory={kind: zero, shards: 2}", ["zero3?"]),
        ("memory={shards: 2}", ["resident", "memory.kind", "zero3"]),
        ("quantization={bits: 4}", ["quantiz", "trainable"]),
        ("memory={kind: zero3, nvme_path: /fast}", ["streamed", "nvme_path"]),
        ("memory={kind: streamed, nvme_path: fast}", ["relative path", "begins with /"]),
        ("memory={kind: streamed, offload: nvme}", ["must be 'none' or 'cpu'"]),
        ("trainable=(", ["not a regular expression"]),
        ("method=adam", ["no method 'adam'", "curvature, mezo, fzoo"]),
        ("method=mezo", ["mezo", "zoray tune"]),
        ("objective=bleu", ["no objective 'bleu'", "package.module:function"]),
        ("objective=accuracy", ["objective", "loss"]),
        ("eval_steps=5", ["task.eval is not"]),
    ],
)
def test_what_is_wrong_where_and_what_to_do(file: Path, override: str, words: list[str]) -> None:
    file.write_text(MINIMAL + "method: curvature\n" * override.startswith(("directions", "quantization")))
    message = refused(file, override)
    assert "SEC/RET" not in message.split("where:")[0]
    for word in words:
        assert word in message


@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        (["objective=accuracy"], "causal_lm has no accuracy"),
        (["objective=f1"], "f1 compares generated text"),
        (["method=fzoo", "directions=1"], "fzoo"),
        (["weight_decay=1"], "learning_rate * weight_decay is 1 or more"),
        ([VLLM, "trainable={lora: {r: 1}}", "quantization={bits: 4}"], "vLLM has the weights"),
        ([VLLM, "trainable={lora: {r: 513}}"], "512"),
        ([VLLM, "trainable={lora: {r: 1}}", "gpus_per_replica=1", "dtype=float32"], "bfloat16"),
        (["memory={kind: zero3, shards: 2}", "gpus_per_replica=0.5"], "one GPU"),
    ],
)
def test_keys_that_do_not_fit_each_other(file: Path, overrides: list[str], words: str) -> None:
    assert words in refused(file, "method=mezo", "learning_rate=1", *overrides)


def test_who_gives_no_steps_for_label_words_is_told_of_the_linear_probe(tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text("{model: m, task: {template: sst2, train: x}}")
    assert "max_steps is missing" in refused(file) and "set trainable to head" in refused(file)


def test_a_column_for_a_task_with_a_prompt_belongs_into_the_prompt(file: Path) -> None:
    task = "task={kind: classification, train: t, prompt: '{text}', label_words: {0: bad, 1: good}, text_column: text}"
    assert "in braces in task.prompt" in refused(file, task)


def test_a_run_may_be_called_like_a_number(file: Path) -> None:
    assert load(file, ["run_name=1e-4"]).run_name == "1e-4"


def test_all_errors_are_told_at_once_with_their_lines(file: Path) -> None:
    file.write_text(MINIMAL.replace("max_steps: 10\n", "") + "lr: 1\nseed: x\n")
    message = refused(file)
    for words in ("2 errors", f"{file}, line 5", f"{file}, line 6"):
        assert words in message


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", ["not a mapping"]),
        ("- a\n- b\n", ["not a mapping"]),
        ("a: [1\nb: 2\n", ["not YAML", "line 2"]),
        ("model: a\nseed: 1\nseed: 2\n", ["seed", "twice", "lines 2 and 3"]),
        ("model: !!python/object:os.system x\n", ["not YAML", "line 1"]),
    ],
)
def test_files_that_are_no_configuration(file: Path, text: str, words: list[str]) -> None:
    file.write_text(text)
    message = refused(file)
    for word in [*words, str(file)]:
        assert word in message


def test_files_that_cannot_be_read(tmp_path: Path) -> None:
    assert "There is no configuration file" in refused(tmp_path / "no.yaml")
    (tmp_path / "b.yaml").write_bytes(b"\xff\xfe\x00")
    assert "cannot be read" in refused(tmp_path / "b.yaml")


def test_paths_are_looked_up_beside_the_file_then_in_the_working_directory(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    here = tmp_path / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    assert load(file).task.train == "data.jsonl"
    (here / "data.jsonl").touch()
    assert load(file).task.train == str(here / "data.jsonl")
    (tmp_path / "data.jsonl").symlink_to(here / "data.jsonl")
    assert load(file).task.train == str(tmp_path / "data.jsonl")
    assert load(file, ["task.train=data.jsonl"]).task.train == str(here / "data.jsonl")


@pytest.mark.release
@given(
    run_name=st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]*", fullmatch=True)
    | st.sampled_from(["1e6", "1e-6", "yes", "null", "12"]),
    column=st.text(st.characters(exclude_categories=["Cs", "Cc", "Zl", "Zp"]) | st.just("\n"), min_size=1),
    rate=st.none() | st.floats(0, 1e3, allow_nan=False),
    lora=st.none() | st.integers(1, 100),
)
def test_a_saved_configuration_is_read_back_equal(
    tmp_path_factory: pytest.TempPathFactory, run_name: str, column: str, rate: float | None, lora: int | None
) -> None:
    trainable: Any = "full" if lora is None else {"lora": {"r": lora, "target_modules": ["q", "1e3"]}}
    task = {"kind": "classification", "train": "t", "text_column": column}
    run = config(run_name=run_name, learning_rate=rate, trainable=trainable, task=task)
    path = tmp_path_factory.getbasetemp() / "dump.yaml"
    path.write_text(dump(run), encoding="utf-8")
    assert load(path) == run


def test_yes_and_no_are_texts_and_booleans_are_written_alike(file: Path) -> None:
    for words, known in (("yes: good, no: bad", ["yes", "no"]), ("true: good, False: bad", ["true", "false"])):
        task = f"task={{kind: classification, train: x, prompt: '{{text}}', label_words: {{{words}}}}}"
        assert list(load(file, [task]).task.label_words) == known
    assert label_text("True") == label_text(True) == "true"


def test_a_template_fills_in_what_is_not_given(file: Path) -> None:
    run = load(file, ["task={template: sst2, train: x, prompt: 'Is {sentence} good?'}"])
    assert isinstance(run.task, LabelWordsTask)
    assert run.task.prompt == "Is {sentence} good?" and run.task.label_words == {"0": "terrible", "1": "great"}
    assert run.task.columns == {"sentence": "value", "label": "value"}


def test_where_and_how_a_run_runs_may_change() -> None:
    anywhere = {"replicas": 7, "memory": {"kind": "streamed"}, "eval_steps": 2, "run_name": "b", "report_to": "all"}
    assert changed(config(), config(**anywhere)) == []
    moved = config(model="n", task={"kind": "causal_lm", "train": "elsewhere"})
    assert changed(config(), moved) == [], "their content is compared by digests"


def test_what_is_computed_may_not_change() -> None:
    old = config()
    assert changed(old, config(epsilon=1e-2, seed=4)) == [("epsilon", 1e-3, 1e-2), ("seed", 0, 4)]
    assert changed(old, config(learning_rate=0.1)) == [], "the default, spelled out"
    assert changed(old, config(learning_rate=0.2)) == [("learning_rate", 0.1, 0.2)]
    lora = changed(old, config(trainable={"lora": {}}))
    assert ("trainable", "full", None) in lora and ("trainable.lora.r", None, 8) in lora
    template = config(task={"template": "sst2", "train": "t"})
    assert changed(template, config(task=template.task.model_dump(exclude={"template"}))) == []


def test_a_run_keeps_the_size_of_its_passes_on_other_devices(tmp_path: Path) -> None:
    sizes = [len(run.passes[0]) for run in (config(), config(gpus_per_replica=1), config(directions=4))]
    assert sizes == [2, 8, 2] and len(config(gpus_per_replica=1, directions=4).passes[0]) == 4
    assert changed(config(), config(gpus_per_replica=1, dtype="float32")) == [("directions_per_pass", 2, 8)]
    (tmp_path / "config.yaml").write_text(dump(config()))
    assert changed(config(), load(tmp_path / "config.yaml", ["gpus_per_replica=1"])) == []


def test_the_last_pass_has_the_directions_that_are_left() -> None:
    assert config(directions=7, directions_per_pass=3).passes == [range(3), range(3, 6), range(6, 7)]


def test_a_constant_rate_lets_a_run_become_longer() -> None:
    assert changed(config(), config(max_steps=20)) == [("max_steps", 10, 20)]
    constant = {"lr_scheduler_type": "constant"}
    assert changed(config(**constant), config(**constant, max_steps=20)) == []
    assert "max_steps" not in fixed_keys(config(**constant))


def test_memory_changes_in_a_running_run() -> None:
    assert with_memory(config(), "{kind: zero3, shards: 2}").needs == {"CPU": 2.0, "GPU": 0.0}
    with pytest.raises(ConfigError, match="Did you mean") as caught:
        with_memory(config(), "{kind: zero3, shard: 2}")
    assert "memory={kind: zero3, shard: 2}" in str(caught.value)


@pytest.mark.parametrize("path", sorted((ROOT / "configs").rglob("*.yaml")), ids=lambda path: path.stem)
def test_every_configuration_of_the_repository_loads(path: Path) -> None:
    assert load(path).task.eval is not None


@pytest.mark.slow
def test_documentation_is_up_to_date() -> None:
    page = (ROOT / "docs" / "configuration.md").read_text(encoding="utf-8")
    assert page == markdown(), "run: make docs"


def test_import_is_light() -> None:
    heavy = "torch, transformers, ray, pyarrow, numpy"
    code = f"import sys, zoray.run_file; print([m for m in '{heavy}'.split(', ') if m in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_a_linear_probe_needs_only_model_and_data(file: Path) -> None:
    task = "{kind: classification, train: t, prompt: '{text}', label_words: {0: bad, 1: good}}"
    file.write_text(f"model: m\ntrainable: head\ntask: {task}\n")
    assert load(file).max_steps == 100
    assert load(file, ["max_eval_samples=null"]).max_eval_samples is None


def test_long_runs_of_subspace_adapters_have_a_lower_rate(file: Path) -> None:
    rates = [load(file, ["trainable=subspace", f"max_steps={steps}"]).learning_rate for steps in (10, 40, 100, 2000)]
    assert rates == [0.01, 0.007, 0.004, 0.001]
    assert load(file, ["trainable=subspace", "max_steps=4000", "learning_rate=0.01"]).learning_rate == 0.01
    assert load(file, ["trainable=subspace", "max_steps=4000", VLLM]).learning_rate == 2e-2
    assert "max_steps" in refused(file, "trainable=subspace", "max_steps=many")


def test_defaults_depend_on_the_data_type_and_the_method(file: Path) -> None:
    file.write_text(MINIMAL + "method: evolution\n")
    assert load(file, ["dtype=bfloat16"]).epsilon == 3e-3
    assert load(file, ["dtype=bfloat16", "epsilon=1e-3"]).epsilon == load(file).epsilon == 1e-3
    adapter = "trainable={lora: {r: 1}}"
    assert load(file, [VLLM, adapter]).learning_rate == 4e-2
    assert "zoray tune" in refused(file, VLLM, adapter, "method=mezo")


def test_only_a_stored_run_has_traits_and_keeps_them(tmp_path):
    path = tmp_path / "config.yaml"
    path.write_text("model: m\nmax_steps: 1\nmethod: curvature\ntask: {kind: causal_lm, train: data.jsonl}\n")
    new = load(path)
    stored = with_traits(new, Trait.DOUBLE_BOS)
    assert not new.traits and changed(stored, new)
    assert changed(stored, as_settled(stored, new)) == []
    assert "inherited" in refused(path, "inherited.traits=[double_bos]")
