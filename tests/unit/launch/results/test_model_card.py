"""The code in an export's README.md loads the model that was trained."""

import json
import shlex

import pytest
import torch

from launch.results.export import export
from tests.support.local_run import LocalRun
from tests.support.paths import ROOT
from tests.support.run_builder import build_run
from tests.support.tiny_models import make_model
from zoray.run.usage import servers


def loss_of(code, batches):
    """Return the eval loss of the model that some code loads, with plain transformers and peft."""
    script = {}
    exec(code, script)
    model = script["model"].eval()
    (batch,) = batches
    with torch.no_grad():
        return float(model(**{name: batch[name] for name in ("input_ids", "attention_mask", "labels")}).loss)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "bits"), [("causal_lm", 4), ("classification", 4), ("causal_lm", 8)])
def test_following_it_gives_the_loss_of_the_run(tmp_path, monkeypatch, kind, bits):
    base = make_model("llama", tmp_path / "it's {a} model", initializer_range=0.2)
    keys = {"optimizer": "adamw", "trainable": "lora", "max_steps": 2, "max_eval_samples": 2}
    run = build_run(tmp_path, kind=kind, base=str(base), quantization={"bits": bits}, **keys)
    local = LocalRun(run.config)
    batches = [local.batches.of_evaluation(number) for number in range(local.task.eval_batches)]
    export("tiny", str(tmp_path / "out"), None, True, run.output_dir)
    monkeypatch.chdir(tmp_path / "out")
    code = (tmp_path / "out/README.md").read_text().split("```python")[1].split("```")[0]
    reported = pytest.approx(run.evaluations[2].loss, abs=1e-4)
    assert loss_of(code, batches) == reported
    assert loss_of(code.replace("nf4", "fp4").replace("8bit", "4bit"), batches) != reported


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["causal_lm", "classification"])
def test_every_export_has_one(tmp_path, monkeypatch, kind):
    run = build_run(tmp_path, kind=kind, optimizer="adamw", trainable="lora", max_steps=2, max_eval_samples=2)
    batches = [LocalRun(run.config).batches.of_evaluation(0)]
    for name in ("whole", "adapter"):
        export("tiny", str(tmp_path / name), None, name == "adapter", run.output_dir)
        monkeypatch.chdir(tmp_path / name)
        code = (tmp_path / name / "README.md").read_text().split("```python")[1].split("```")[0]
        assert loss_of(code, batches) == pytest.approx(run.evaluations[2].loss, abs=1e-4)


@pytest.mark.slow
def test_a_model_in_four_bits_gets_the_dtype_of_the_run(tmp_path, monkeypatch):
    """The files have bfloat16, and the runs float32. The first run's export is the base model of the second."""
    base = ROOT / "tests/model"
    for trainable, keys in {"scales": {"quantization": {"bits": 4}}, "lora": {}}.items():
        keys |= {"optimizer": "adamw", "trainable": trainable, "dtype": "float32", "max_eval_samples": 2}
        run = build_run(tmp_path / trainable, base=str(base), max_steps=1, **keys)
        batches = [LocalRun(run.config).batches.of_evaluation(0)]
        base = tmp_path / trainable / "out"
        export("tiny", str(base), None, trainable == "lora", run.output_dir)
        monkeypatch.chdir(base)
        code = (base / "README.md").read_text().split("```python")[1].split("```")[0]
        assert loss_of(code, batches) == pytest.approx(run.evaluations[1].loss, abs=1e-4)


def test_a_chat_runs_card_names_the_options_of_other_servers(monkeypatch):
    monkeypatch.setattr(servers, "template_text", lambda *_: "{{ enable_thinking }} {{ style }}")
    variables = {"enable_thinking": False, "style": "it's\n`a`", "unread": 1}
    *_, command = "\n".join(servers.server_notes(None, {"prompting": {"chat_template_kwargs": variables}}, None)).split(
        "\n"
    )
    del variables["unread"]
    assert shlex.split(command) == ["--chat-template-kwargs", json.dumps(variables), "--reasoning", "off"]
    assert servers.server_notes(None, {}, None) == []
