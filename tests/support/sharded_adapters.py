"""A check that each process of a sharded replica runs: see `tests.support.programs.shards`."""

from pathlib import Path

from torch import distributed

from tests.support.adapters import save_adapter
from tests.support.directions import commit_of
from tests.support.local_run import LocalRun
from tests.support.run_builder import write_config
from zoray.run_file.load import load
from zoray.schema.replica_keys import LoadCheckKeys
from zoray.step.loading.check import Reference
from zoray.step.loading.load import load_placed, make_replica


def check_continued_adapter(base: Path, device: str, **settings) -> None:
    """An adapter with resized embeddings has a resident replica's weights and losses, and so its export."""
    folder = base.parent / f"continued-{base.name}-{distributed.get_rank()}"
    adapter = save_adapter(base, folder / "sft", **{"added_tokens": 3} | settings)
    keys = {"base": adapter, "gpus_per_replica": int(device == "cuda"), "dtype": "float32"}
    resident = LocalRun(load(write_config(folder, **keys)), device=device)
    shards = distributed.get_world_size()
    config = load(write_config(folder, memory={"kind": "zero3", "shards": shards}, directions=2 * shards, **keys))
    reference = Reference(LoadCheckKeys.of(config), resident.task.tokenizer, device)
    model, memory = load_placed(config, reference=reference)
    sharded = make_replica(config, model, resident.trainable_file, resident.task.objective, memory)
    reference.check(sharded)
    assert sharded.base_digest() == resident.replica.base_digest()
    results = []
    for replica in (sharded, resident.replica):
        replica.apply(commit_of(0, [3, -127], eta=2.0**-9))
        results.append((replica.digest(), replica.evaluate(resident.batches.of_evaluation(0)).summary()))
    assert results[0] == results[1]
