"""A model whose forward pass raises on a batch of text is refused with a clear error."""

import logging

import pytest
import torch
import transformers

from actors.replica.actor import ReplicaActor
from tests.support.run_builder import write_config
from tests.support.tiny_models import VOCABULARY, make_tokenizer
from zoray.errors import ModelError, ResourceError
from zoray.run_file.load import load

pytestmark = pytest.mark.slow


def start(folder, **keys):
    actor = ReplicaActor()
    try:
        actor.load("r0", load(write_config(folder, threads_per_replica=torch.get_num_threads(), **keys)), str(folder))
        actor.handshake(actor.make_trainable_file())
    finally:
        logging.getLogger("zoray").removeHandler(actor._warnings)


@pytest.mark.parametrize("keys", [{}, {"optimizer": "adamw"}, {"trainable": "subspace"}])
def test_git_needs_images_for_its_loss(keys, tmp_path):
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    vision = sizes | {"patch_size": 4, "image_size": 16}
    settings = transformers.GitConfig(vision_config=vision, vocab_size=VOCABULARY, **sizes)
    transformers.GitForCausalLM(settings).save_pretrained(tmp_path / "git")
    make_tokenizer("llama").save_pretrained(tmp_path / "git")
    with pytest.raises(ModelError, match="GitForCausalLM fails on") as raised:
        start(tmp_path, base=str(tmp_path / "git"), **keys)
    assert raised.value.where == "model" and "images" in raised.value.advice


@pytest.mark.parametrize(
    ("error", "kind", "text"),
    [
        (KeyError("pixel_values"), ModelError, "LlamaForCausalLM fails on .*KeyError: 'pixel_values'"),
        (torch.OutOfMemoryError("CUDA out of memory"), ResourceError, "memory"),
    ],
)
def test_any_error_of_the_first_forward_is_explained(error, kind, text, tmp_path, monkeypatch):
    def fail(*_, **__):
        raise error

    monkeypatch.setattr(transformers.LlamaModel, "forward", fail)
    with pytest.raises(kind, match=text) as raised:
        start(tmp_path, model="llama")
    assert "images" not in raised.value.advice and "float32" not in raised.value.advice
