"""A run goes on from a saved adapter as `peft` loads it, or says why it cannot."""

import json
import math
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer, BitsAndBytesConfig

from launch.inputs import inputs_of, with_inputs_in_bucket
from launch.joining.site_file import Site
from launch.joining.terms import Offer, accept
from launch.results.evaluate import evaluate
from launch.results.verify import verify
from tests.support.adapters import assert_same, edit, save_adapter, with_adapter
from tests.support.families import exported, logits, make_family
from tests.support.joining import stored
from tests.support.local_run import LocalRun
from tests.support.preferences import configure_pairs
from tests.support.run_builder import build_run, write_config
from tests.support.tiny_models import make_model
from zoray.errors import ConfigError, LedgerError, ModelError, RunError
from zoray.model.weights.adapter_source import is_adapter
from zoray.model.weights.confined import with_confined_models
from zoray.model.weights.source import load_tokenizer, pin_revision
from zoray.run_file.load import RunFile, dump, load
from zoray.schema.replica_keys import LoadCheckKeys, SourceKeys
from zoray.step.loading.check import Reference
from zoray.step.loading.dry_run import dry_run
from zoray.step.loading.load import load_model, load_placed, make_replica
from zoray.step.rollouts.source import as_reference, reference_losses, without_adapter

ADAMW = {"optimizer": "adamw", "learning_rate": 0.01}
FORMS = {
    "plain": {"lora_dropout": 0.1},
    "scales": {"use_rslora": True, "rank_pattern": {"q_proj": 5}, "alpha_pattern": {"up_proj": 1.5}},
    "ends": {"target_modules": ["v_proj", "embed_tokens", "lm_head"]},
    "whole": {"modules_to_save": ["embed_tokens", "lm_head", "input_layernorm"]},
    "tokens": {"trainable_token_indices": [9, 5], "target_modules": ["v_proj"], "layers_to_transform": [1]},
}


@pytest.fixture
def base(tmp_path):
    return str(make_model("llama", tmp_path, tie_word_embeddings=True))


@pytest.fixture
def adapter(base, tmp_path):
    return save_adapter(base, tmp_path / "sft")


@pytest.mark.matrix
@pytest.mark.slow
@pytest.mark.parametrize("keys", [ADAMW, {}], ids=["adamw", "spsa"])
@pytest.mark.parametrize("form", FORMS)
def test_it_begins_at_pefts_loss_and_exports_for_the_same_base(form, keys, base, tmp_path):
    adapter = save_adapter(base, tmp_path / "sft", **FORMS[form])
    theirs = with_adapter(base, adapter)
    run = build_run(tmp_path, base=adapter, max_steps=2, **keys)
    assert dry_run(run.config).trained
    start = LocalRun(run.config)
    batch = start.task.eval_batch(0)
    expected = theirs(**{name: batch[name] for name in ("input_ids", "attention_mask", "labels")}).loss
    assert start.worker.evaluate(batch).loss == pytest.approx(expected.item(), abs=1e-5)
    assert not torch.allclose(logits(run.model), logits(theirs), atol=1e-4)
    with as_reference(run.model):
        assert_same(run.model, theirs)
    result = exported(run, adapter=True)
    assert json.loads((result / "adapter_config.json").read_text())["base_model_name_or_path"] == base
    assert_same(with_adapter(base, result), run.model)
    assert_same(AutoModelForCausalLM.from_pretrained(exported(run)), run.model)


CALIBRATED = {"trainable": {"calibrated": {"r": 2, "examples": 4}}, "method": "grouped", "learning_rate": 0.1}


@pytest.mark.release
@pytest.mark.parametrize("form", FORMS)
def test_calibrated_adapters_go_on_top_and_export_as_one(form, base, tmp_path):
    adapter = save_adapter(base, tmp_path / "sft", **FORMS[form])
    theirs = with_adapter(base, adapter)
    run = build_run(tmp_path, base=adapter, max_steps=2, **CALIBRATED)
    assert dry_run(run.config).trained == run.replica.layout.numel
    assert_same(LocalRun(run.config).model, theirs)
    assert not torch.allclose(logits(run.model), logits(theirs), atol=1e-4)
    with without_adapter(run.model):
        assert_same(run.model, AutoModelForCausalLM.from_pretrained(base))
    result = exported(run, adapter=True)
    settings = json.loads((result / "adapter_config.json").read_text())
    assert settings["base_model_name_or_path"] == base and not settings["rank_pattern"]
    assert_same(with_adapter(base, result), run.model)
    assert_same(AutoModelForCausalLM.from_pretrained(exported(run)), run.model)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["gpt2", "experts", "classifier", "4 bits", "bfloat16"])
def test_calibrated_adapters_go_on_top_in_other_models(kind, tmp_path):
    auto = AutoModelForSequenceClassification if kind == "classifier" else AutoModelForCausalLM
    keys = {"classifier": {"kind": "classification"}, "4 bits": {"quantization": {"bits": 4}}}.get(kind, {})
    keys |= {"dtype": kind} if kind == "bfloat16" else {}
    targets = {"gpt2": ["c_attn"], "experts": ["down_proj", "gate_up_proj"]}.get(kind, ["q_proj", "o_proj"])
    if kind == "experts":
        base = make_family("DeepSeek-V3", tmp_path)
    else:
        sizes = {} if kind == "gpt2" else {"hidden_size": 64, "intermediate_size": 64, "head_dim": 16}
        base = str(make_model("gpt2" if kind == "gpt2" else "llama", tmp_path, **sizes))
    lora = {"lora": {"r": 2, "lora_alpha": 3, "target_modules": targets}}
    first = build_run(tmp_path / "first", base=base, max_steps=2, trainable=lora, **ADAMW, **keys)
    adapter = str(exported(first, adapter=True))
    second = build_run(tmp_path / "second", base=adapter, max_steps=2, **CALIBRATED, **keys)
    assert second.evaluations[0].loss == pytest.approx(first.evaluations[2].loss, abs=1e-5)
    assert second.evaluations[2].loss != second.evaluations[0].loss
    joined = exported(second, adapter=True)
    merged = exported(second)  # which compares its logits with the run's
    if kind == "4 bits":
        assert_same(auto.from_pretrained(merged), second.model)
    else:
        expected = logits(second.model)
        tolerance = 0.02 if kind == "bfloat16" else 1e-4
        theirs = with_adapter(base, joined, auto, dtype=expected.dtype)
        theirs.config.pad_token_id = second.model.config.pad_token_id
        torch.testing.assert_close(logits(theirs), expected, atol=tolerance, rtol=tolerance)


@pytest.mark.release
def test_on_top_of_an_adapter_they_are_calibrated_as_on_the_merged_model(base, adapter, tmp_path):
    with_adapter(base, adapter).merge_and_unload().save_pretrained(tmp_path / "merged")
    AutoTokenizer.from_pretrained(base).save_pretrained(tmp_path / "merged")
    stacked = build_run(tmp_path / "one", base=adapter, max_steps=2, **CALIBRATED)
    merged = build_run(tmp_path / "other", base=str(tmp_path / "merged"), max_steps=2, **CALIBRATED)
    ours, theirs = (load_file(run.folder.path / "core.safetensors") for run in (stacked, merged))
    torch.testing.assert_close(ours, theirs, atol=1e-3, rtol=0.02)


def test_a_refusal_quotes_the_adapter_and_keeps_the_recipe(adapter, tmp_path):
    path = write_config(tmp_path, base="sft", trainable="subspace", method=None, learning_rate=None)
    with pytest.raises(ConfigError) as refusal:
        load(path)
    assert "`model: sft`" in refusal.value.what
    assert "trainable to calibrated" in refusal.value.advice and "zoray export" in refusal.value.advice


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_the_reference_stays_and_the_load_check_passes(form, base, tmp_path):
    config = configure_pairs(tmp_path, model=save_adapter(base, tmp_path / "sft", **FORMS[form]), **ADAMW)
    run = LocalRun(config)
    batch = run.task.eval_batch(0)
    before = reference_losses(run.worker.replica, batch).sums
    first, *_, last = run.steps()
    assert first.loss == pytest.approx(math.log(2), abs=1e-5) and last.loss < first.loss
    assert torch.equal(reference_losses(run.replica, batch).sums, before)
    assert run.worker.evaluate(batch).loss == pytest.approx(run.evaluate().loss, abs=1e-5)
    plain = Reference(LoadCheckKeys.of(config), run.task.tokenizer, "cpu")
    plain.check(make_replica(config, load_placed(config, reference=plain)[0], b""))


@pytest.mark.slow
def test_in_four_bits(tmp_path):
    base = make_model("llama", tmp_path, hidden_size=64, intermediate_size=64, head_dim=16)
    adapter = save_adapter(base, tmp_path / "sft")
    run = build_run(tmp_path, base=adapter, max_steps=1, quantization={"bits": 4})
    assert RunFile(tmp_path / "tiny.yaml").complete() == run.config
    four_bits = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    theirs = with_adapter(base, adapter, quantization_config=four_bits, device_map="cpu")
    for layer in theirs.modules():
        layer.support_avx512bf16_for_cpu = False  # that kernel computes in 16 bits
    assert_same(load_model(run.config), theirs)
    assert_same(AutoModelForCausalLM.from_pretrained(exported(run)), run.model)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["calibrated", "subspace", "tokens", "experts"])
def test_zorays_own_exports_go_on(kind, base, tmp_path):
    keys = {"trainable": kind} if kind in ("calibrated", "subspace") else dict(ADAMW)
    if kind == "tokens":
        keys["trainable_tokens"] = AutoTokenizer.from_pretrained(base).convert_ids_to_tokens([5, 9])
    if kind == "experts":
        base = make_family("DeepSeek-V3", tmp_path)
    first = build_run(tmp_path / "first", base=base, max_steps=1, **keys)
    second = build_run(tmp_path / "second", base=str(exported(first, adapter=True)), max_steps=1, **ADAMW)
    with as_reference(second.model):
        assert_same(second.model, first.model)
    assert_same(with_adapter(base, exported(second, adapter=True)), second.model)


@pytest.mark.slow
def test_the_adapter_of_a_vision_tower_is_kept(tmp_path):
    base = make_family("Gemma 3", tmp_path)
    adapter = save_adapter(base, tmp_path / "sft", target_modules=["v_proj"])
    result = exported(build_run(tmp_path, base=adapter, max_steps=1, **ADAMW), adapter=True)
    old, new = (load_file(Path(folder, "adapter_model.safetensors")) for folder in (adapter, result))
    assert {("vision" in name, torch.equal(old[name], new[name])) for name in old} == {(True, True), (False, False)}


@pytest.mark.release
def test_a_classifier_gets_a_new_head_and_then_keeps_it(base, adapter, tmp_path):
    keys = {"kind": "classification", "max_steps": 1, **ADAMW}
    first = build_run(tmp_path / "first", base=adapter, **keys)
    result = str(exported(first, adapter=True))
    second = build_run(tmp_path / "second", base=result, **keys)
    assert second.evaluations[0].loss == first.evaluations[1].loss and dry_run(second.config).trained
    loaded = with_adapter(base, exported(second, adapter=True), AutoModelForSequenceClassification, pad_token_id=1)
    assert_same(loaded, second.model)
    with pytest.raises(ModelError, match=r"task\.labels"):
        build_run(tmp_path / "swapped", base=result, task={"labels": ["good", "bad"]}, **keys)
    with pytest.raises(ModelError, match=r"score\.weight"):
        build_run(tmp_path / "texts", base=result)


@pytest.mark.slow
def test_a_changed_adapter_is_noticed(adapter, tmp_path):
    run = build_run(tmp_path, base=adapter, max_steps=1)
    copy = shutil.copytree(adapter, tmp_path / "copy")
    edit(adapter, lora_alpha=6)
    with pytest.raises(LedgerError, match="from_adapter"):
        verify(run.name, run.output_dir)
    with pytest.raises(LedgerError, match="from_adapter"):
        evaluate(run.name, None, False, run.output_dir)
    verify(run.name, run.output_dir, [f"from_adapter={copy}"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"use_dora": True}, "DoRA"),
        ({"peft_type": "IA3"}, "IA3"),
        ({"init_lora_weights": "pissa"}, "pissa"),
        ({"bias": "all"}, "bias"),
        ({"a_later_method": {"on": 1}, "peft_version": "99.0.0"}, "a_later_method"),
        ({"r": "many"}, "integer"),
        ({"r": 4}, "shape"),
        ({"target_modules": ["q_proj"]}, "no place"),
        ({"modules_to_save": ["lm_head"]}, "no weights for lm_head"),
        ({"base_model_name_or_path": "/gone/base"}, "from_adapter="),
    ],
)
def test_what_cannot_be_continued_is_named(settings, said, adapter, tmp_path):
    edit(adapter, **settings)
    with pytest.raises((ModelError, ConfigError), match=said):
        dry_run(load(write_config(tmp_path, base=adapter)))


def test_weights_that_are_cut_are_refused(adapter, tmp_path):
    Path(adapter, "adapter_model.safetensors").write_bytes(b"cut")
    with pytest.raises(ModelError, match="damaged"):
        dry_run(load(write_config(tmp_path, base=adapter)))


@pytest.mark.parametrize(
    ("changed", "advised"),
    [
        (lambda name, tensor: (name, tensor.new_zeros(0)), "ZeRO-3"),
        (lambda name, tensor: (f"_orig_mod.{name}", tensor.clone()), "save_pretrained"),
        (lambda name, tensor: (name.replace(".weight", ".default.weight"), tensor.clone()), "save_pretrained"),
    ],
)
def test_no_merge_is_advised_of_weights_that_peft_would_skip(changed, advised, adapter, tmp_path):
    path = Path(adapter, "adapter_model.safetensors")
    save_file(dict(changed(*item) for item in load_file(path).items()), path)
    with pytest.raises(ModelError) as raised:
        dry_run(load(write_config(tmp_path, base=adapter)))
    assert advised in raised.value.advice and "merge_and_unload" not in raised.value.advice


def test_an_adapter_beside_whole_weights_is_not_dropped(base, adapter, tmp_path, monkeypatch):
    shutil.copytree(base, adapter, dirs_exist_ok=True)
    config = load(write_config(tmp_path, base=adapter, **ADAMW))
    for start in (dry_run, load_model):
        with pytest.raises(ModelError, match="from_adapter"):
            start(config)
    named_apart = load(write_config(tmp_path, base=base, from_adapter=adapter))
    assert_same(load_model(named_apart), with_adapter(base, adapter))
    files = [SimpleNamespace(rfilename=path.name) for path in Path(adapter).iterdir()]
    monkeypatch.setattr("huggingface_hub.HfApi.model_info", lambda *_, **__: SimpleNamespace(siblings=files))
    assert is_adapter(SourceKeys("some/both", None, trust_remote_code=False))


def test_keys_that_contradict_the_adapter_are_refused(adapter, tmp_path):
    path = write_config(tmp_path, base=adapter)
    for override in ("trainable.lora.r=8", "trainable=subspace", "layers=1"):
        with pytest.raises(ConfigError, match=override.partition("=")[0]):
            load(path, [override])


def test_the_adapter_and_its_base_go_to_the_cluster(base, adapter, tmp_path):
    config = load(write_config(tmp_path, base=adapter))
    files = {file for source in inputs_of(config) for file in source.files}
    assert {Path(base, "model.safetensors"), Path(adapter, "adapter_model.safetensors")} <= files
    (tmp_path / "sent.yaml").write_text(dump(config))
    assert dump(load(tmp_path / "sent.yaml")) == dump(config)


@pytest.mark.slow
def test_a_guest_gets_both_from_the_runs_bucket(base, adapter, s3, tmp_path):
    AutoTokenizer.from_pretrained(base, chat_template="{{ messages }}").save_pretrained(adapter)
    expected = with_adapter(base, adapter)
    config = with_inputs_in_bucket(load(write_config(tmp_path, base=adapter)), f"s3://{s3.bucket}/runs")
    for folder in (base, adapter):
        shutil.rmtree(folder)
    for of_guest in (config, with_confined_models(config)):
        assert_same(load_model(of_guest), expected)
        assert load_tokenizer(of_guest.model_keys).chat_template == "{{ messages }}"


@pytest.mark.slow
def test_an_adapter_of_the_hub_is_pinned_and_brings_its_tokenizer(base, adapter, tmp_path, monkeypatch):
    AutoTokenizer.from_pretrained(base, chat_template="{{ messages }}").save_pretrained(adapter)
    repository = tmp_path / "hub" / "models--some--adapter"
    snapshot = shutil.copytree(adapter, repository / "snapshots" / ("a" * 40))
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(snapshot.name)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(repository.parent))
    config = pin_revision(load(write_config(tmp_path, base="some/adapter")))
    assert (config.model, config.from_adapter_revision) == (base, snapshot.name)
    edit(snapshot, base_model_name_or_path=str(tmp_path / "never opened"))
    assert load_tokenizer(config.model_keys).chat_template == "{{ messages }}"
    assert_same(load_model(with_confined_models(config)), with_adapter(base, adapter))
    edit(snapshot, "tokenizer_config.json", vocab_file=str(tmp_path / "train.jsonl"))
    with pytest.raises(ModelError, match="vocab_file"):
        with_confined_models(config)


def test_a_site_takes_only_a_pinned_adapter_or_its_own(adapter, tmp_path):
    site = Site(name="north", train=["/site/rows.csv"])
    keys = {"sites": {"north": None}}
    for name in (adapter, "some/adapter"):
        run = stored(tmp_path, from_adapter=name, **keys)
        with pytest.raises(RunError, match="from_adapter"):
            accept(run, Offer(site=site))
    assert accept(run, Offer([f"from_adapter={adapter}"], site=site)).terms.config.from_adapter == adapter
    accept(stored(tmp_path, from_adapter="some/adapter", from_adapter_revision="b" * 40, **keys), Offer(site=site))
