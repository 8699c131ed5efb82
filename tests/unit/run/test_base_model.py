"""A run refuses a base model with other weights or settings, and accepts its own in any spelling."""

import json
import shutil
import sys

import pytest
from safetensors.torch import load_file, save_file
from transformers import AutoConfig

from launch.results import stored
from launch.results.export import export
from launch.results.verify import verify
from tests.support.families import make_family
from tests.support.run_builder import build_run
from tests.support.tiny_models import make_model
from zoray.errors import LedgerError
from zoray.run.identity import check_header, identify
from zoray.run.model_settings import changed_settings, read_settings
from zoray.schema import RunConfig

LORA = {"trainable": {"lora": {"r": 2, "target_modules": "all-linear"}}, "max_steps": 1}
LLAMA = {"model_type": "llama", "rope_theta": 5e5, "rope_scaling": None, "torch_dtype": "bfloat16"}


def settings_of(folder, settings=None):
    if settings:
        (folder / "config.json").write_text(json.dumps(settings))
    task = {"kind": "causal_lm", "train": "rows"}
    return read_settings(RunConfig.model_validate({"model": str(folder), "max_steps": 1, "task": task}).model_keys)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "keys"),
    [
        ("Llama 3", {"dtype": "bfloat16"}),
        ("Llama 3", {"quantization": {"bits": 8}, "kind": "classification"}),
        ("Qwen3-MoE", {"quantization": {"bits": 4}}),
        pytest.param("Gemma 3", {"trainable": "subspace"}, marks=pytest.mark.release),
    ],
)
def test_one_other_weight_is_noticed(tmp_path, monkeypatch, capsys, family, keys):
    base = shutil.copytree(make_family(family, tmp_path), tmp_path / "edited")
    run = build_run(tmp_path, base=str(base), **LORA | keys)
    same = shutil.copytree(base, tmp_path / "same")
    weights = load_file(same / "model.safetensors")
    next(tensor for name, tensor in weights.items() if "down_proj" in name)[0, 0] += 1
    save_file(weights, base / "model.safetensors", {"format": "pt"})
    with pytest.raises(LedgerError, match="another base model"):
        verify("tiny", run.output_dir)
    with pytest.raises(LedgerError, match="another base model"):
        export("tiny", str(tmp_path / "out"), None, True, run.output_dir, [f"model={base}"])
    assert not list((tmp_path / "out").glob("*"))
    monkeypatch.delattr(stored, "load_model")  # the right weights are neither copied nor quantized
    verify("tiny", run.output_dir, [f"model={same}"])
    assert capsys.readouterr().out.endswith("verified\n")


@pytest.mark.slow
def test_other_settings_are_refused_by_every_command(tmp_path):
    base = shutil.copytree(make_model("llama", tmp_path), tmp_path / "edited")
    run = build_run(tmp_path, base=str(base), **LORA)
    settings = json.loads((base / "config.json").read_text())
    settings_of(base, settings | {"dtype": "bfloat16", "transformers_version": "4.40.0", "remark": "mine"})
    verify("tiny", run.output_dir)
    settings_of(base, settings | {"hidden_act": "gelu"})
    _, config, ledger = stored.open_run("tiny", run.output_dir)
    for command in (
        lambda: verify("tiny", run.output_dir),
        lambda: export("tiny", str(tmp_path / "out"), None, True, run.output_dir),
        lambda: export("tiny", str(tmp_path / "out"), None, False, run.output_dir),
        lambda: check_header(ledger.header, identify(run.replica, "", config), config, "a resume"),
    ):
        with pytest.raises(LedgerError, match="hidden_act is 'gelu', not 'silu'"):
            command()


@pytest.mark.parametrize(
    "settings",
    [
        LLAMA,
        LLAMA | {"rope_scaling": {"type": "linear", "factor": 2.0}, "_name_or_path": "/home/someone"},
        {"model_type": "gpt_neox", "rotary_pct": 0.5, "rotary_emb_base": 500},
        {"model_type": "qwen2", "sliding_window": 4096, "use_sliding_window": False},
        {"model_type": "mamba2", "time_step_limit": [0.0, float("inf")]},
        {"model_type": "gemma3", "text_config": {"rope_local_base_freq": 5.0, "sliding_window_pattern": 3}},
    ],
)
def test_a_file_that_another_version_has_saved_again_is_the_same(tmp_path, settings):
    before = settings_of(tmp_path, settings)
    AutoConfig.from_pretrained(tmp_path).save_pretrained(tmp_path)
    now = settings_of(tmp_path)
    assert before != now and changed_settings(before, now) == [] and "someone" not in before


@pytest.mark.parametrize(
    ("before", "change", "named"),
    [
        (LLAMA, {"rope_theta": 1e4}, "rope_theta"),
        (LLAMA, {"rms_norm_eps": 0.1}, "rms_norm_eps"),
        (LLAMA, {"rope_scaling": {"type": "linear", "factor": 2.0}}, "factor"),
        (LLAMA, {"is_causal": False}, "is_causal"),
        (LLAMA, {"model_type": "mistral"}, "model_type"),
        ({"model_type": "roberta"}, {"pad_token_id": 0}, "pad_token_id"),
        ({"model_type": "gemma3"}, {"text_config": {"sliding_window": 4}}, "text_config.sliding_window"),
        ({"model_type": "remote", "scale_depth": 1}, {"scale_depth": 2}, "scale_depth"),
    ],
)
def test_a_setting_that_changes_the_outputs_is_named(tmp_path, before, change, named, monkeypatch):
    records = [settings_of(tmp_path, settings) for settings in (before, before | change)]
    monkeypatch.setitem(sys.modules, "transformers", None)  # the coordinator compares them
    assert named in str(changed_settings(*records))


def test_the_same_file_passes_whatever_another_version_makes_of_it(tmp_path):
    now = settings_of(tmp_path, LLAMA)
    assert "silu" in now and changed_settings(now.replace("silu", "swish"), now) == []
