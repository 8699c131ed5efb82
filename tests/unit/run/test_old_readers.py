"""What reads a base model reads its exports, and computes the trained model: transformers 4.57 beside 5."""

import json
import os
import subprocess
import sys
import traceback
from pathlib import Path

import pytest
import torch
import transformers

from tests.support.families import FAMILIES, exported, load_plain, logits
from tests.support.paths import ROOT
from tests.support.run_builder import build_run
from tests.support.tiny_models import SENTENCES, make_model
from zoray.model.weights.base_settings import save_model
from zoray.model.weights.checkpoint import read_checkpoint
from zoray.schema import RunConfig

pytestmark = pytest.mark.slow

OLD_PACKAGES = ("transformers==4.57.6", "huggingface-hub==0.36.0", "tokenizers==0.22.1")

TOKENS = {"vocab_size": 2056, "pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 0}
SIZES = TOKENS | {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
TEXT = SIZES | {"num_key_value_heads": 2, "head_dim": 8, "rope_theta": 50.0}
LLAMA_ROPE = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LLAMA = TEXT | {"rope_scaling": LLAMA_ROPE | {"original_max_position_embeddings": 16}}
GEMMA = FAMILIES["Gemma 3"][1]
GEMMA_ROPE = {"rope_local_base_freq": 7.0, "rope_scaling": {"rope_type": "linear", "factor": 4.0}}
T5 = {"d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 1, "num_heads": 4, "decoder_start_token_id": 0}
CHATS = {
    "train": "../chats.jsonl",
    "eval": "../chats.jsonl",
    "score_trained_rows": True,
    "text_column": "messages",
    "max_length": 48,
}
OWN_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m['role'] }}: {{ m['content'] }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant: {% endif %}"
)

CASES = {
    "llama": {
        "class": "LlamaForCausalLM",
        "config": LLAMA,
        "generation": {"eos_token_id": 0, "temperature": 0.6, "top_p": 0.9},  # without do_sample, as many have it
        "run": {"task": CHATS, "trainable_tokens": ["<|im_end|>"]},
    },
    "own-template": {
        "class": "Qwen2ForCausalLM",
        "config": TEXT | {"tie_word_embeddings": True},
        "jinja_file": True,
        "run": {"task": CHATS | {"chat_template": OWN_TEMPLATE}},
    },
    "untied": {
        "class": "LlamaForCausalLM",
        "config": TEXT | {"tie_word_embeddings": True},
        "run": {"trainable": {"lora": {"target_modules": ["q_proj", "lm_head"]}}},
    },
    "first-layer": {"class": "Qwen3ForCausalLM", "config": TEXT, "run": {"layers": 1}},
    "phi": {"class": "PhiForCausalLM", "config": TEXT | {"partial_rotary_factor": 0.25}},
    "neox": {"class": "GPTNeoXForCausalLM", "config": SIZES | {"rotary_pct": 0.5, "rotary_emb_base": 50}},
    "mixtral": {"class": "MixtralForCausalLM", "config": TEXT | {"num_local_experts": 4}},
    "deepseek": {"class": "DeepseekV3ForCausalLM", "config": TEXT | FAMILIES["DeepSeek-V3"][1] | TOKENS},
    "gemma": {
        "class": "Gemma3ForConditionalGeneration",
        "config": GEMMA | {"text_config": GEMMA["text_config"] | TEXT | GEMMA_ROPE},
    },
    "t5": {
        "class": "T5ForConditionalGeneration",
        "config": TOKENS | T5 | {"tie_word_embeddings": False, "feed_forward_proj": "gated-gelu"},
        "run": {"task": {"prompt": "say"}},
    },
    "bert-classifier": {"class": "BertForMaskedLM", "config": SIZES, "run": {"kind": "classification"}},
    "llama-classifier": {"class": "LlamaForCausalLM", "config": LLAMA, "run": {"kind": "classification"}},
}


def old_packages():
    """Return a folder with transformers 4.57, which uses this environment's torch. It is installed once."""
    folder = Path(sys.prefix, "-".join(OLD_PACKAGES).replace("==", "-"))
    if not folder.exists():
        staging = folder.with_name(f"{folder.name}.{os.getpid()}")
        uv = [Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", "--python", sys.executable]
        subprocess.run([*uv, "--no-deps", "--target", staging, *OLD_PACKAGES], check=True)
        staging.rename(folder)
    return folder


def run_old(command, folder):
    script = ROOT / "tests" / "support" / "programs" / "old_reader.py"
    environment = os.environ | {"PYTHONPATH": str(old_packages()), "DS_ACCELERATOR": "cpu"}
    subprocess.run([sys.executable, "-P", script, command, folder], env=environment, check=True)


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """A folder with each case's base model from transformers 4, its exports, and what that version reads of them."""
    root = tmp_path_factory.mktemp("readers")
    (root / "cases.json").write_text(json.dumps(CASES))
    chats = [[{"role": "user", "content": "say"}, {"role": "assistant", "content": text}] for text in SENTENCES]
    (root / "chats.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    run_old("make", root)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZORAY_CACHE", str(root / "cache"))
        for name, case in CASES.items():
            try:
                train_and_export(root / name, json.loads(json.dumps(case.get("run", {}))))
            except Exception:  # the test of this case shows it
                with (root / name / "error.txt").open("a") as file:
                    traceback.print_exc(file=file)
    run_old("read", root)
    return root


def train_and_export(folder, keys):
    short = {"max_steps": 2, "max_eval_samples": 2, "learning_rate": 0.01}
    run = build_run(folder, base=str(folder / "base"), optimizer="adamw", **short, **keys)
    torch.save(logits(run.model), folder / "trained.pt")
    exported(run)
    if "layers" not in keys:
        exported(run, adapter=True)


@pytest.mark.release
@pytest.mark.timeout(900)  # the first test may install, and trains all cases
@pytest.mark.parametrize("name", CASES)
def test_both_versions_read_the_trained_model(name, results):
    folder = results / name
    assert not (folder / "error.txt").exists(), (folder / "error.txt").read_text()
    seen = torch.load(folder / "seen.pt")
    trained = torch.load(folder / "trained.pt")
    effect = (seen["logits"].pop("base") - trained).abs().max()
    assert effect > 1e-2, "training must matter, or nothing is shown"
    for form, computed in (seen["logits"] | {"merged, in version 5": logits(load_plain(folder / "merged"))}).items():
        assert (computed - trained).abs().max() < 1e-4, form
    assert seen["misfits"] == []

    expected = seen["tokens"].pop("base")
    if name == "own-template":
        expected["chat"] = "<|im_start|>user: a film<|im_end|>"
        # Version 5 takes Qwen's class for the model's type, so the adapter, which has no type, must name that class.
        of_adapter = seen["tokens"].pop("adapter")
        assert of_adapter["inputs"]["input_ids"] == expected["inputs"]["input_ids"]
        assert of_adapter["chat"] == expected["chat"]
    assert all(tokens == expected for tokens in seen["tokens"].values()), seen["tokens"]

    if "classifier" in name:
        assert seen["labels"] == {0: "bad", 1: "good"}
        return
    base = seen["generation"]["base"]
    merged = seen["generation"]["merged"]
    if name in ("llama", "own-template"):
        end_of_turn = transformers.AutoTokenizer.from_pretrained(folder / "base").convert_tokens_to_ids("<|im_end|>")
        base |= {"eos_token_id": [0, end_of_turn], "_from_model_config": False}
    assert merged == base
    if name not in ("untied", "first-layer"):
        assert read_checkpoint(folder / "merged").keys() == read_checkpoint(folder / "base").keys()


def rewrite(path, remove=(), **keys):
    settings = {key: value for key, value in json.loads(path.read_text()).items() if key not in remove}
    path.write_text(json.dumps(settings | keys))
    return settings | keys


def config_of(base):
    task = {"kind": "causal_lm", "train": "rows.jsonl"}
    return RunConfig.model_validate({"model": str(base), "task": task, "max_steps": 1})


def test_config_json_is_the_base_models_with_the_new_dtype(tmp_path):
    base = make_model("llama", tmp_path)
    old_keys = {"rope_theta": 5e5, "torch_dtype": "float32", "transformers_version": "4.45.0", "for_a_server": [1]}
    stored = rewrite(base / "config.json", ("rope_parameters", "dtype"), **old_keys)
    assert save_model(config_of(base), load_plain(base).bfloat16(), tmp_path / "out", "1GB") == []
    assert json.loads((tmp_path / "out/config.json").read_text()) == stored | {"torch_dtype": "bfloat16"}


def test_a_language_model_alone_gets_its_part_of_the_file(tmp_path):
    base = tmp_path / "base"
    base.mkdir()
    text = TEXT | {"model_type": "llama"}
    (base / "config.json").write_text(json.dumps({"model_type": "llava", "text_config": text}))
    model = transformers.LlamaForCausalLM(transformers.AutoConfig.from_pretrained(base).text_config)
    assert save_model(config_of(base), model, tmp_path / "out", "1GB") == []
    written = json.loads((tmp_path / "out/config.json").read_text())
    assert written.items() >= text.items() and written["architectures"] == ["LlamaForCausalLM"]


def test_a_change_that_the_old_keys_contradict_is_kept_and_named(tmp_path):
    base = make_model("llama", tmp_path)
    rewrite(base / "config.json", ("rope_parameters",), rope_scaling={"rope_type": "linear", "factor": 2.0})
    model = load_plain(base)
    model.config.rope_parameters["factor"] = 4.0
    (note,) = save_model(config_of(base), model, tmp_path / "out", "1GB")
    assert "transformers 5" in note
    assert transformers.AutoConfig.from_pretrained(tmp_path / "out").rope_parameters["factor"] == 4.0
