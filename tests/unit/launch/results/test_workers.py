"""`predict`, `eval` and `answers` for an `--address`, with Ray's part played here. tests/cluster has the real one."""

import json
import pickle
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pyarrow as pa
import pytest
import ray

from actors.cluster import lender as lending
from actors.membership.roster import NodeView
from launch.cli import app
from launch.commands.options import ON_WORKERS
from launch.results import worker_pool, worker_room
from launch.results.worker_room import Room, find_room
from tests.support.paths import MODEL
from tests.support.tables import labeled_rows, table_run, write_csv
from tests.support.without_ray import without_ray
from zoray.errors import ResourceError
from zoray.run_file.load import load
from zoray.run_file.uploads import JOB_CONFIG

COMPACTED = {"max_steps": 5, "save_steps": 2, "save_total_limit": 1, "compact": True, "load_best_model_at_end": False}
WORDS = {"bad": " bad", "good": " good", "long": " long"}
REWARD = {"kind": "reward", "prompt": "{text}", "reward": "lent_reward:length", "max_new_tokens": 3}
RUNS = {
    "compacted": COMPACTED,
    "few-shot": {
        "task": {"kind": "classification", "prompt": "{text}:", "label_words": WORDS, "examples": 1, "max_length": 64}
    },
    "completions": {"task": {"kind": "causal_lm", "prompt": "{text}", "text_column": "label"}},
    "own reward": {"task": REWARD},
}


@pytest.fixture
def head(tmp_path, monkeypatch):
    """Return the head's folder. While a worker is at work, that has another name, which only the lender knows."""
    head = tmp_path / "head"
    hidden = tmp_path / "hidden"
    shutil.copytree(MODEL, head / "model")

    def start_lender(lent):
        paths = {str(root / name).replace(str(head), str(hidden)) for root, files in lent for name in files}
        lender = lending._Lender(paths)
        return SimpleNamespace(
            read=SimpleNamespace(remote=lambda path, *span: lender.read(path.replace(str(head), str(hidden)), *span)),
            count_attempt=SimpleNamespace(remote=lender.count_attempt),
        )

    def replies_backward(job, lender, tasks, room):
        worker = worker_pool._Worker(pickle.dumps(job), lender, has_gpu=False)
        head.rename(hidden)
        try:
            replies = worker(pa.Table.from_pylist([{"start": start, "stop": stop} for start, stop in tasks[::-1]]))
        finally:
            hidden.rename(head)
        return zip(*replies.to_pydict().values(), strict=True)

    monkeypatch.setenv("ZORAY_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv(JOB_CONFIG, "{}")
    monkeypatch.setattr(ray, "get", lambda result: result)
    monkeypatch.setattr(ray, "kill", lambda _: None)
    monkeypatch.setattr(worker_pool, "_connect", lambda: None)
    monkeypatch.setattr(worker_pool, "_pulse", lambda *_: None)
    monkeypatch.setattr(worker_pool, "find_room", lambda *_: Room(3, {}, None, "room for 3"))
    monkeypatch.setattr(worker_pool, "start_lender", start_lender)
    monkeypatch.setattr(worker_pool, "_replies", replies_backward)
    return head


def train(head, **keys):
    (head / "lent_reward.py").write_text("def length(answers):\n    return [len(answer) for answer in answers]\n")
    path = table_run(head, **{"model": str(head / "model"), "optimizer": "adamw", "max_steps": 1} | keys)
    with without_ray():
        app(["train", str(path), "threads_per_replica=1"], standalone_mode=False)
    return str(head / "runs/r")


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("kind", RUNS)
def test_workers_without_the_heads_files_give_the_results_of_one_process(kind, head, zoray, monkeypatch):
    run = train(head, **RUNS[kind])
    rows = labeled_rows(140)
    rows[70]["text"] = ""
    write_csv(head / "new.csv", rows)
    limit = ["--max-new-tokens=2"] if kind in ("completions", "own reward") else []

    def results(name):
        commands = [["eval", run, "--json"], ["answers", run], ["predict", run, str(head / "new.csv"), "--to", name]]
        commands[-1] += limit
        scores, answers, predicted = ended = [zoray(*words) for words in commands]
        assert [command.status for command in ended] == [0, 0, 0], ended
        warnings = [line for line in predicted.err.splitlines() if line.startswith("warning")]
        numbers = {key: json.loads(scores.out)[key] for key in ("step", "loss", "count", "correct")}
        return (answers.out, warnings), [numbers, *map(json.loads, Path(name).read_text().splitlines())]

    texts, records = results("here.jsonl")
    monkeypatch.setenv(ON_WORKERS, "1")
    assert results("there.jsonl") == (texts, [pytest.approx(record, abs=1e-5) for record in records])
    assert list(head.parent.glob("cache/inputs/*/model/config.json"))


@pytest.mark.slow
def test_a_workers_error_names_the_heads_paths(head, zoray, monkeypatch):
    run = train(head)
    (head / "other.csv").write_text("text,label\nfilm,splendid\n")
    here = zoray("eval", run, f"task.eval={head}/other.csv")
    monkeypatch.setenv(ON_WORKERS, "1")
    there = zoray("eval", run, f"task.eval={head}/other.csv")
    assert there.status == here.status != 0
    assert f"{head}/other.csv" in there.err and "cache/inputs" not in there.err

    monkeypatch.setattr(lending._Lender, "count_attempt", lambda *_: 6)
    failed = zoray("eval", run)
    assert failed.status == ResourceError.exit_code and "5 processes" in failed.err


def test_a_command_without_any_process_says_so_and_gives_up(monkeypatch, capsys):
    ended = threading.Event()
    seconds = iter([10, 70, 80, 2000])
    lender = SimpleNamespace(seconds_alone=SimpleNamespace(remote=lambda: next(seconds)))
    lender.take_stalled = SimpleNamespace(remote=lambda *_: {})
    monkeypatch.setattr(ray, "get", lambda result: result)
    monkeypatch.setattr(worker_pool, "_PULSE_SECONDS", 0.001)
    with pytest.raises(ResourceError, match="30 min"):
        next(worker_pool._with_timeout(iter(ended.wait, True), lender))
    ended.set()
    assert capsys.readouterr().err.count("waiting") == 1


VLLM = ["gpus_per_replica=2", "task.engine=vllm"]


@pytest.mark.parametrize(
    ("keys", "free", "processes", "cpus", "gpus", "avoids_head"),
    [
        ([], {"head": (4, 0), "a": (2, 1), "b": (1, 0)}, 3, 1, 0, True),
        ([], {"head": (4, 0), "a": (0, 0)}, 4, 1, 0, False),
        ([], {"head": (0, 0), "a": (0, 0)}, 1, 0, 0, True),
        ([], {"head": (0, 0)}, 1, 1, 0, False),
        (["gpus_per_replica=1"], {"head": (0, 0), "a": (8, 2)}, 2, 1, 1, True),
        (["gpus_per_replica=1"], {"head": (8, 1), "a": (8, 0)}, 1, 1, 1, False),
        (["gpus_per_replica=1"], {"head": (0, 0), "a": (8, 0)}, 8, 1, 0, True),
        (["gpus_per_replica=1", "memory.kind=streamed"], {"head": (0, 0), "a": (8, 2)}, 2, 1, 1, True),
        (VLLM, {"head": (0, 0), "a": (8, 4)}, 2, 1, 2, True),
        (VLLM, {"head": (0, 0), "a": (8, 1)}, 1, 1, 2, False),
    ],
)
def test_processes_take_the_free_room(keys, free, processes, cpus, gpus, avoids_head, tmp_path, monkeypatch):
    def machines(needs):
        for name, (cpus, gpus) in free.items():
            yield NodeView(name, int(min(cpus // needs["CPU"], gpus // needs["GPU"] if "GPU" in needs else cpus)))

    monkeypatch.setattr(worker_room, "find_machines", machines)
    monkeypatch.setattr(worker_room, "head_node", lambda: "head")
    monkeypatch.setattr(ray, "nodes", lambda: [{"NodeID": "head", "Resources": {"CPU": free["head"][0]}}])
    task = REWARD | {"reward": "zoray.rewards:exact"}
    room = find_room(load(str(table_run(tmp_path, optimizer="adamw", task=task)), keys), has_data=True)
    options = room.options
    assert (room.processes, options["num_cpus"], options["num_gpus"]) == (processes, cpus, gpus)
    assert options["label_selector"] == ({"ray.io/node-id": "!head"} if avoids_head else {})
