"""A trained head is kept for its own classes only."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file

from launch.results.export import export
from tests.support.configs import model_config
from tests.support.run_builder import build_run
from tests.support.tiny_models import make_model
from zoray.model.weights.checkpoint import load_checkpoint


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("head")
    return make_model("bert", folder, head="classification", id2label={0: "good", 1: "bad"})


@pytest.mark.parametrize(
    ("count", "names", "kept", "classes"),
    [
        (2, ["good", "bad"], True, ["good", "bad"]),
        (2, None, True, ["good", "bad"]),
        (2, ["bad", "good"], False, ["bad", "good"]),
        (2, ["ham", "spam"], False, ["ham", "spam"]),
        (3, ["a", "b", "c"], False, ["a", "b", "c"]),
        (3, None, False, ["LABEL_0", "LABEL_1", "LABEL_2"]),
    ],
)
def test_a_head_is_kept_for_its_own_classes(
    trained: Path, count: int, names: list[str] | None, kept: bool, classes: list[str]
) -> None:
    id2label = dict(enumerate(names)) if names else None
    model, new, notes = load_checkpoint(model_config(trained, "classification"), num_labels=count, id2label=id2label)
    stored = load_file(trained / "model.safetensors")
    assert torch.equal(model.classifier.weight, stored["classifier.weight"]) == kept
    assert torch.equal(model.bert.pooler.dense.weight, stored["bert.pooler.dense.weight"])
    assert new == ([] if kept else ["classifier.bias", "classifier.weight"])
    assert list(model.config.id2label.values()) == classes
    assert any("good" in note for note in notes) == (names != ["good", "bad"])


def test_a_head_for_tokens_is_not_reused(tmp_path: Path) -> None:
    folder = make_model("bert", tmp_path, head="classification", id2label={0: "O", 1: "PER"})
    settings = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(settings | {"architectures": ["BertForTokenClassification"]}))
    model, new, _ = load_checkpoint(model_config(folder, "classification"), num_labels=2)
    assert "classifier.weight" in new and "PER" not in model.config.id2label.values()


@pytest.mark.slow
def test_exports_have_the_checkpoints_order(trained: Path, tmp_path: Path) -> None:
    run = build_run(tmp_path, kind="classification", base=str(trained), trainable={"lora": {"r": 1}}, max_steps=1)
    export("tiny", str(tmp_path / "model"), 0, False, run.output_dir)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "model")
    assert model.config.id2label == {0: "good", 1: "bad"}
    assert torch.equal(model.classifier.weight, load_file(trained / "model.safetensors")["classifier.weight"])
    export("tiny", str(tmp_path / "adapter"), None, True, run.output_dir)
    assert json.loads((tmp_path / "adapter" / "id2label.json").read_text()) == {"0": "good", "1": "bad"}
