"""On the imitated GPU, no weight store mixes the devices or has a race, and all compute the same weights."""

import logging
import re

import pytest
import torch

from tests.support.replica_life import live
from tests.support.run_builder import write_config
from tests.support.sharded import run_on_shards
from tests.support.tiny_models import make_model
from zoray.run_file.load import load

pytestmark = pytest.mark.timeout(900)  # each operation goes through Python

STORES = {
    "resident": {"kind": "resident"},
    "streamed": {"kind": "streamed"},
    "sharded": {"kind": "zero3", "shards": 2},
    "offloaded": {"kind": "zero3", "shards": 2, "offload": "cpu"},
    "pipeline": {"kind": "pipeline", "shards": 2},
}
LABELS = {"prompt": "{text}", "label_words": {"bad": "a", "good": "the"}, "max_length": 32}
CLASSES = {"method": None, "kind": "classification", "task": LABELS}
REWARD = {"prompt": "{text}", "chat": False, "max_length": 32, "max_new_tokens": 3, "samples": 2}
REWARD["reward"] = "tests.support.reward_functions:variety"
METHODS = {
    "spsa": {**CLASSES, "trainable": {"calibrated": {"examples": 8}}, "directions_per_pass": 2},
    "adamw": {"optimizer": "adamw", "trainable": "lora"},
    "spsa-on-all-weights": {"trainable": ".*", "directions_per_pass": 1},
    "probe": {**CLASSES, "trainable": "head"},
    "policy-gradient": {"optimizer": "adamw", "trainable": "lora", "kind": "reward", "task": REWARD},
}


def write(folder, method, store, name="tiny"):
    model = folder / "llama"
    if not model.exists():
        make_model("llama", folder)
    keys = {"max_steps": 2, "threads_per_replica": 1, "dtype": "bfloat16", "memory": STORES[store], **METHODS[method]}
    return write_config(folder / f"{method}-{store}-{name}", base=str(model), run_name=name, **keys)


def run(folder, cases):
    """Return the results of each case's processes. A case is the arguments of `write`."""
    return dict(zip(cases, run_on_shards("imitated_stores", [write(folder, *case) for case in cases]), strict=True))


def check(folder, method, results):
    """The first of the results is that of a resident replica."""
    # A streamed store takes off the time of its updates, which may be more.
    assert not results[0]["waited"] and all(result["waited"] for result in results[1:])
    on_cpu = load(write(folder, method, "resident", "cpu"), [f"threads_per_replica={torch.get_num_threads()}"])
    expected = live(on_cpu, folder / "snapshots")
    for result in results:
        assert not result["faults"], "\n".join(stack + fault for fault, stack in result["faults"].items())
        assert result["devices"] == {"cuda"}
        assert result["digests"] == results[0]["digests"] and len(set(result["digests"])) == 2
        assert result["losses"] == pytest.approx(expected["losses"], rel=0.03)
        assert result["held_out"] == pytest.approx(expected["held_out"], rel=0.03)


@pytest.fixture(autouse=True)
def own_handlers(monkeypatch):
    monkeypatch.setattr(logging.getLogger("zoray"), "handlers", [])


USUAL_STORES = ("resident", "streamed", "sharded")
WITHOUT_WAIT = ("adamw", "sharded", "wait_stream")


@pytest.fixture(scope="module")
def usual(tmp_path_factory):
    cases = [(method, store) for method in ("spsa", "adamw") for store in USUAL_STORES]
    return run(tmp_path_factory.mktemp("stores"), [*cases, WITHOUT_WAIT])


@pytest.mark.release
@pytest.mark.parametrize("method", ["spsa", "adamw"])
def test_each_store_computes_what_the_cpu_does(method, usual, tmp_path):
    check(tmp_path, method, [result for store in USUAL_STORES for result in usual[method, store]])


@pytest.mark.release
def test_a_gather_without_its_wait_stream_is_a_race(usual):
    one, other = usual[WITHOUT_WAIT]
    for shard in (one, other):  # the next block overwrites the inbox while `cat` still unpacks the last one
        assert any(re.match("race: .*copy_.*cat", fault) for fault in shard["faults"])


@pytest.mark.release
def test_a_pipeline_sends_beside_its_work_without_a_race(tmp_path):
    cases = [("adamw", "pipeline"), ("adamw", "pipeline", "synchronize")]
    sound, broken = run(tmp_path, cases).values()
    for shard in sound:
        assert not shard["faults"] and "PASS" in shard["swept"] and len(set(shard["digests"])) == 2
    for shard in broken:  # gloo reads a buffer that the device still fills
        assert any(re.match("race: isend .*copy_", fault) for fault in shard["faults"])


@pytest.mark.release
@pytest.mark.parametrize("method", METHODS)
def test_more_methods_and_stores(method, tmp_path):
    refused = {("spsa-on-all-weights", "pipeline")}
    by_store = run(tmp_path, [(method, store) for store in STORES if (method, store) not in refused])
    check(tmp_path, method, [result for results in by_store.values() for result in results])


@pytest.mark.release
def test_a_streamed_layer_without_its_wait_event_is_a_race(tmp_path):
    ((result,),) = run(tmp_path, [("spsa", "streamed", "wait_event")]).values()
    assert any(fault.startswith("race") for fault in result["faults"])
