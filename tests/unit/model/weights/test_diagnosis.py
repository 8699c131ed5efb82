"""A model that does not load gets the advice for its own fault."""

import errno
import json

import pytest
from safetensors.torch import load, save_file

from tests.support.run_builder import write_config
from tests.support.tiny_models import make_model
from zoray.errors import ConfigError, ModelError
from zoray.model.weights.diagnosis import cause_in_model
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load as load_config
from zoray.step.loading.load import load_model
from zoray.step.loading.task import load_task
from zoray.user_code.functions import import_name

WEIGHTS = "model.safetensors"
POINTER = "version https://git-lfs.github.com/spec/v1\n"


def files(contents):
    """Return a function that writes these files, and deletes those without a content."""

    def change(folder):
        for name, text in contents.items():
            (folder / name).unlink(missing_ok=True)
            if text is not None:
                (folder / name).write_text(text)

    return change


def settings(**keys):
    def change(folder):
        path = folder / "config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | keys))

    return change


def tensors(changed):
    def change(folder):
        stored = load((folder / WEIGHTS).read_bytes())
        save_file(dict(changed(*item) for item in stored.items()), folder / WEIGHTS)

    return change


def dangle(folder):
    (folder / WEIGHTS).unlink()
    (folder / WEIGHTS).symlink_to("../../blobs/0")


FAULTS = {
    "pointer": (files({WEIGHTS: POINTER}), "git lfs pull"),
    "pointer to a pickle": (files({WEIGHTS: None, "pytorch_model.bin": POINTER}), "git lfs pull"),
    "pointer to a tokenizer": (files({"tokenizer.json": POINTER}), "git lfs pull"),
    "cut beside an unread pointer": (files({WEIGHTS: "cut", "pytorch_model.bin": POINTER}), "again"),
    "cut tokenizer": (files({"tokenizer.json": '{"a'}), "again"),
    "gguf": (files({WEIGHTS: None, "q4.gguf": ""}), "safetensors"),
    "output of a Trainer": (files({"config.json": None, "checkpoint-500": ""}), "checkpoint"),
    "a run": (files({"config.json": None, "config.yaml": "", "ledger": ""}), "zoray export"),
    "copied snapshot": (dangle, "cp -rL"),
    "newer type": (settings(model_type="llama99"), "Upgrade"),
    "other vocabulary": (settings(vocab_size=5000), "vocab_size"),
    "missing package": (settings(quantization_config={"quant_method": "aqlm"}), "every machine"),
    "compiled": (tensors(lambda name, tensor: (f"_orig_mod.{name}", tensor)), "_orig_mod"),
    "partitioned": (tensors(lambda name, tensor: (name, tensor.new_zeros(0))), "zero_to_fp32"),
}


def open_model(folder):
    config = load_config(write_config(folder.parent, base=str(folder)))
    load_tokenizer(config.model_keys)
    return load_model(config)


@pytest.mark.slow
@pytest.mark.parametrize(("spoil", "advised"), FAULTS.values(), ids=FAULTS)
def test_the_advice_fits_the_fault(spoil, advised, tmp_path):
    folder = make_model("llama", tmp_path)
    spoil(folder)
    with pytest.raises(ModelError) as raised:
        open_model(folder)
    assert advised in raised.value.advice


def test_a_pointer_that_nothing_reads_is_no_fault(tmp_path):
    folder = make_model("llama", tmp_path)
    (folder / "pytorch_model.bin").write_text(POINTER)
    assert open_model(folder).config.model_type == "llama"


@pytest.mark.parametrize("model_type", ["bert", "roberta", "gpt2", "qwen2", "gemma", "deberta-v2"])
def test_a_model_without_a_tokenizer_is_refused(model_type, tmp_path):
    (tmp_path / "bare").mkdir()
    (tmp_path / "bare" / "config.json").write_text(json.dumps({"model_type": model_type}))
    config = load_config(write_config(tmp_path, base=str(tmp_path / "bare"), kind="classification"))
    with pytest.raises(ModelError, match=r"tokenizer\.save_pretrained"):
        load_task(config, load_tokenizer(config.model_keys))


def test_a_full_disk_is_not_blamed_on_the_model():
    error = OSError("Can't load the model")
    error.__cause__ = OSError(errno.ENOSPC, "full")
    assert "HF_HOME" in cause_in_model("some/model", error).advice


def test_a_missing_package_is_not_taken_for_a_missing_module(tmp_path):
    (tmp_path / "needy_rewards.py").write_text("import absent_package")
    for module, advised in (("needy_rewards", "absent_package"), ("absent_rewards", "functions_dir")):
        with pytest.raises(ConfigError) as raised:
            import_name(f"{module}:score", "task.reward", str(tmp_path))
        assert advised in raised.value.advice
