"""A private run on a real Ray: faults cost no budget, and nothing that it stores has an exact fact of the data."""

import json
import math
import shutil

import pytest

from launch.results.export import export
from launch.results.verify import verify
from launch.stored.summary import stored_status
from launch.terminal.view import facts
from tests.support.ray_recipes import ADAMW
from tests.support.ray_runs import after, assert_same_result, grow_to, kill
from zoray.model.weights.source import load_tokenizer
from zoray.privacy.key import make_key
from zoray.step.loading.task import load_task

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_kills_a_resume_and_shards_give_one_ledger_within_the_budget(inputs, launch, tmp_path):
    data = tmp_path / "rows.jsonl"
    data.write_text("".join(json.dumps({"text": "a fine film " * (1 + row % 9)}) + "\n" for row in range(200)))
    key = tmp_path / "key"
    task = {"kind": "causal_lm", "prompt": "the film", "train": str(data), "max_length": 16}
    privacy = {"epsilon": 3, "parts": 3, "key": make_key(str(key))}
    keys = {**ADAMW, "task": task, "replicas": 1, "max_steps": 10, "batch_size": {0: 8, 6: 16}, "privacy": privacy}
    config = inputs.config(**keys)
    stopped = launch(config, at=after({1: grow_to(2), 3: lambda run: kill(run, "r0"), 5: lambda run: run.stop()}))
    assert not list((key / "sums.parts").iterdir())
    ran = launch(config, stopped.folder)
    assert ran.finish.reason == "done", ran.log
    assert len(list((key / "charges").iterdir())) == 8 and not list((key / "sums.parts").iterdir())

    rows = list(ran.folder.rows("steps"))
    spent = [row["epsilon"] for row in rows]
    assert spent == sorted(spent) and spent[0] < 2.9 < spent[-1] <= 3
    assert all(math.isnan(row["loss"]) and not row["tokens"] for row in rows)
    metrics = {one.name: one.value for family in ran.coordinator.exporter.registry.collect() for one in family.samples}
    assert (
        metrics["zoray_privacy_epsilon"] == stored_status(ran.folder).progress.epsilon == spent[-1]
        and "zoray_loss" not in metrics
    )
    assert f"{spent[-1]:g}" in str(facts(ran.coordinator.progress()))
    stored = b"".join(path.read_bytes() for path in ran.folder.path.rglob("*") if path.is_file())
    secrets = [json.loads((key / "key.json").read_text())["key"], load_task(config, load_tokenizer(config)).digest[:16]]
    assert not any(text.encode() in stored for text in (*secrets, "fine film", "were cut"))

    shutil.rmtree(key / "sums")  # so that they are computed again
    assert_same_result(launch(inputs.config(**keys, memory={"kind": "zero3", "shards": 2})), ran)

    multiplier = json.loads((key / "terms.json").read_text())["multiplier"]
    shutil.rmtree(key)
    data.unlink()
    verify(str(ran.folder.path), "runs")
    export(str(ran.folder.path), str(tmp_path / "model"), None, True, "runs")
    card = (tmp_path / "model" / "README.md").read_text("utf-8")
    assert f"ε = {spent[-1]:g}" in card and f"| {multiplier} |" in card
