"""Large data on a real Ray: tasks tokenize them, Ctrl-C loses none of that, and a failed task costs only time."""

import json
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack

import pytest

from actors.cluster import tokenizing
from launch.results.copy import copy
from launch.results.evaluate import evaluation
from tests.support.commands import ZORAY
from tests.support.guests import guest, without_own_replica
from tests.support.ray_runs import after
from zoray.model.weights.source import load_tokenizer
from zoray.run.folder import RunFolder
from zoray.run_file.load import dump
from zoray.step.loading.task import load_task

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.usefixtures("shared_ray")
def test_a_start_that_is_interrupted_while_it_tokenizes_is_resumed(inputs, tmp_path):
    data = tmp_path / "rows.jsonl"
    data.write_text("".join(json.dumps({"text": "a fine film " * (2 + row % 3)}) + "\n" for row in range(30_000)))
    task = {"kind": "causal_lm", "train": str(data), "max_length": 16}
    config = inputs.config(task=task, max_steps=1, replicas=2, run_name="large", output_dir=str(tmp_path))
    (tmp_path / "run.yaml").write_text(dump(config))
    folder = RunFolder(tmp_path / "large")
    tokens = folder.path / "tokens"
    with subprocess.Popen([*ZORAY, "train", "run.yaml"], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as first:
        while first.poll() is None and not any(tokens.glob("*/*/1-*")) and not any(tokens.glob("*.json")):
            time.sleep(0.01)
        first.send_signal(signal.SIGINT)
        assert "zoray resume" in first.communicate()[0]
    subprocess.run([*ZORAY, "resume", folder.address], cwd=tmp_path, check=True)
    assert len(list(tokens.glob("*.json"))) == 1 and not list(tokens.glob("drafts/*"))
    assert "without the tasks" not in folder.log.read_text()
    with folder.store.open_ledger() as ledger:
        assert ledger.next_step == 1
        assert ledger.header["identity"]["data"] == load_task(config, load_tokenizer(config)).digest


@pytest.mark.release
@pytest.mark.usefixtures("shared_ray")
def test_neither_a_guest_nor_a_copy_nor_an_evaluation_tokenizes_again(inputs, launch, pool, s3, tmp_path):
    """Each has the data under another path, so no cache serves it. Who tokenizes leaves an index in its cache."""

    def indexes():
        caches = [*tmp_path.parent.glob("cache[0-9]*"), tmp_path / "cache"]
        texts = [path.read_text() for cache in caches for path in cache.glob("tokenized/*/index.json")]
        return [text for text in texts if sum(part["examples"] for part in json.loads(text)["parts"]) > 5000]

    data = tmp_path / "rows.jsonl"
    data.write_text((json.dumps({"text": "a fine film " * 40}) + "\n") * 2200)
    (tmp_path / "desk").mkdir()
    elsewhere = f"task.train={shutil.copy(data, tmp_path / 'desk')}"
    before = len(indexes())
    with ExitStack() as guests:

        async def comes(coordinator):
            guests.enter_context(guest(coordinator.folder, pool, "desk", overrides=[elsewhere]))
            await without_own_replica(coordinator)

        task = {**inputs.base["task"], "train": str(data)}
        config = inputs.config(task=task, replicas=1, max_steps=4, lr_scheduler_type="constant")
        ran = launch(config, at=after({1: comes}))
    assert ran.finish.reason == "done" and len(indexes()) == before + 1, ran.log
    evaluation(ran.folder.address, None, "runs", [elsewhere])
    copied = RunFolder(s3.uri("runs", "copied"))
    copy(ran.folder.address, copied.address, "runs")
    subprocess.run([*ZORAY, "resume", copied.address, "max_steps=5"], cwd=tmp_path, check=True)
    with copied.store.open_ledger() as ledger:
        assert ledger.next_step == 5 and copied.config().task.train.startswith("s3://")
    assert len(indexes()) == before + 1


@pytest.mark.release
@pytest.mark.usefixtures("local_ray")
@pytest.mark.parametrize("max_length", [16, 17], ids=["alike", "another task"])
def test_tasks_do_the_work_unless_their_machine_differs(inputs, monkeypatch, caplog, max_length):
    monkeypatch.setattr("zoray.data.parallel.usable_cpus", lambda: 2)
    config = inputs.config()
    job = load_task(config, load_tokenizer(config)).job_of_form(0)
    pieces = [[[({"text": "a fine film " * number}, "a place")]] for number in range(1, 6)]
    expected = list(map(job, pieces))
    here = []
    counted = job._replace(encode=lambda rows: here.append(1) or job.encode(rows))
    there = inputs.config(task={**inputs.base["task"], "max_length": max_length})
    assert list(tokenizing.as_ray_tasks(there, "", counted, iter(pieces))) == expected
    assert (len(here), "another tokenizer" in caplog.text) == ((0, False) if max_length == 16 else (5, True))
