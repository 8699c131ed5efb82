"""On the imitated GPU, weights that travel are replayed by blocks, and write an eager resident replica's ledger."""

from statistics import median

import pytest

from tests.support.replays import ADAMW, RUNS, SAMPLING, SPSA, write
from tests.support.sharded import run_on_shards

pytestmark = pytest.mark.timeout(900)  # each operation goes through Python

STORES = {
    "zero3": {"kind": "zero3", "shards": 2},
    "streamed": {"kind": "streamed"},
    "pipeline": {"kind": "pipeline", "shards": 2},
    "offloaded": {"kind": "zero3", "shards": 2, "offload": "cpu"},
}
SHORT = {"max_steps": 3, "max_eval_samples": 4, "threads_per_replica": 1}
SWEPT = SPSA | {"directions": 32, "directions_per_pass": 8}  # each process has several passes that take turns
METHODS = {
    "calibrated": SWEPT,
    "adamw": ADAMW,
    "a delay": SWEPT | {"delay": 1},
    "dpo": RUNS["dpo"],
    "no checkpointing": ADAMW | {"gradient_checkpointing": False},
    "all weights": RUNS["all weights, with the head"] | {"directions": 4, "directions_per_pass": 1},
    "an encoder": SWEPT | {"task": {"kind": "classification"}, "model": "roberta"},
    "a limit of tokens": SWEPT | {"directions_per_pass": 16, "memory": {"max_tokens": 200}},
}
PASS_SIZES = ("per_pass_batch_size", "directions_per_pass")  # so that each shard has rows of its own
TOKENS = {name: SAMPLING[name] | {key: 1} for name, key in zip(SAMPLING, PASS_SIZES, strict=True)}
REFUSED = {("no checkpointing", "streamed"), ("no checkpointing", "pipeline"), ("all weights", "pipeline")}


def run(folder, method, cases):
    """Return the result of an eager resident replica, and of each process for each case: a store and a run's name."""
    keys = SHORT | (METHODS | TOKENS)[method]
    memory = keys.get("memory", {})
    runs = [keys | {"run_name": "eager"}]
    runs += [keys | {"memory": memory | STORES[store], "run_name": name} for store, name in cases]
    paths = [write(folder / str(number), own, longest=2) for number, own in enumerate(runs)]
    (eager,), *others = run_on_shards("imitated_stores", paths)
    assert not eager["replays"]
    for result in (result for of_case in others for result in of_case):
        assert not result["faults"], "\n".join(stack + fault for fault, stack in result["faults"].items())
        assert all(result[key] == eager[key] for key in ("commits", "digests", "held_out"))
    return eager, others


@pytest.mark.parametrize(
    "method",
    [
        pytest.param(name, marks=pytest.mark.release if place else pytest.mark.slow)
        for place, name in enumerate(METHODS)
    ],
)
def test_each_store_replays(method, tmp_path):
    stores = [
        store for store in STORES if (method, store) not in REFUSED and (store != "offloaded" or method == "adamw")
    ]
    _, results = run(tmp_path, method, [(store, "replayed") for store in stores])
    for store, of_store in zip(stores, results, strict=True):
        is_overlapped = store == "pipeline" and "optimizer" in METHODS[method]
        for result in of_store:
            assert result["graphs' fault"] is None and bool(result["replays"]) != is_overlapped, store


@pytest.mark.release
def test_all_shards_go_on_eagerly_if_one_has_a_faulty_graph(tmp_path):
    faults = {"forgotten-tensors": "other bits", "no-room-in-one-shard": "no room"}
    cases = [(store, name) for store in ("zero3", "pipeline") for name in faults]
    for (_, name), shards in zip(cases, run(tmp_path, "calibrated", cases)[1], strict=True):
        assert len(shards) == 2 and all(faults[name] in shard["graphs' fault"] for shard in shards)


GATHERED = [("zero3", "replayed")]
TRAVELLING = [("streamed", "replayed"), ("pipeline", "replayed"), ("zero3", "no-room-for-all")]


@pytest.mark.parametrize(
    ("method", "cases"),
    [
        pytest.param("policy gradient", GATHERED, marks=pytest.mark.slow, id="gathered"),
        pytest.param("policy gradient", TRAVELLING, marks=pytest.mark.release, id="travelling"),
        pytest.param("evolution", GATHERED + TRAVELLING, marks=pytest.mark.release, id="evolution"),
    ],
)
def test_tokens_are_replays_on_each_store(method, cases, tmp_path):
    for case, shards in zip(cases, run(tmp_path, method, cases)[1], strict=True):
        for shard in shards:
            replayed = [token for token in shard["tokens"] if token["is replayed"]]
            assert len(replayed) > 0.6 * len(shard["tokens"]), case
            if case == ("zero3", "replayed") and method == "policy gradient":
                assert median(token["kernels"] for token in replayed) <= 5


@pytest.mark.release
def test_a_shard_whose_tokens_are_eager_stays_in_step_with_one_that_captures(tmp_path):
    ((first, second),) = run(tmp_path, "evolution", [("zero3", "no-room-in-one-shard")])[1]
    assert any(token["is replayed"] for token in first["tokens"])
    assert not any(token["is replayed"] for token in second["tokens"])
