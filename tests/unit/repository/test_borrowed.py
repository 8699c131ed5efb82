"""A private part of Ray or transformers may be missing. tests/support/programs/shards.py has the cases of ZeRO-3."""

from types import SimpleNamespace

import pytest
from ray.experimental import internal_kv
from ray.util import scheduling_strategies
from transformers import AutoModelForCausalLM

from actors.cluster import claims, ray_private
from tests.support.renamed import renamed
from zoray.errors import ModelError
from zoray.model.weights.stored_tensors import rewriting
from zoray.shards.arrival import reserving_nothing
from zoray.system.borrowed import warn_of_missing


@pytest.fixture(autouse=True)
def _nothing_is_warned_of_yet():
    warn_of_missing.cache_clear()


def test_a_model_loads_without_the_function_that_reserves_memory(tiny_model, tmp_path, caplog):
    with renamed("caching_allocator_warmup"), reserving_nothing():
        assert AutoModelForCausalLM.from_pretrained(tiny_model("llama", tmp_path), device_map="cpu").num_parameters()
    assert caplog.text.count("caching_allocator_warmup") == 1


def test_a_checkpoint_that_needs_a_missing_loader_is_refused(tiny_model, tmp_path, caplog):
    folder = tiny_model("llama", tmp_path)
    seen = []
    with renamed("_load_state_dict_into_zero3_model"), rewriting(lambda _, tensors: seen.extend(tensors)):
        AutoModelForCausalLM.from_pretrained(folder)
    assert seen
    with renamed("convert_and_load_state_dict_in_model"):
        with rewriting(print, is_optional=True):
            AutoModelForCausalLM.from_pretrained(folder)
        assert "convert_and_load_state_dict_in_model" in caplog.text
        with pytest.raises(ModelError, match="version of transformers"), rewriting(print):
            AutoModelForCausalLM.from_pretrained(folder)


@pytest.mark.parametrize("missing", ["_internal_kv", "_actor_id"])
def test_without_notes_a_replica_says_nothing(missing, monkeypatch, caplog):
    actor = SimpleNamespace()
    if missing == "_internal_kv":
        actor._actor_id = b"a"
        for name in ("put", "get", "del"):
            monkeypatch.delattr(internal_kv, f"_internal_kv_{name}")
        ray_private.put_note("key", b"note")
        ray_private.delete_note("key")
    assert claims.read_pulse(actor) is None and claims.take_progress_note(actor) is None
    assert missing in caplog.text and "stall_timeout" in caplog.text


def test_a_replica_is_placed_without_the_private_option(monkeypatch, caplog):
    node = "a" * 56
    assert ray_private.only_on(node)._fail_on_unavailable and not caplog.text
    monkeypatch.setattr(scheduling_strategies, "NodeAffinitySchedulingStrategy", lambda node_id, soft: (node_id, soft))
    assert ray_private.only_on(node) == (node, False)
    assert "_fail_on_unavailable" in caplog.text
