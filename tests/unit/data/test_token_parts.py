"""Tokens in parts: made once for a run, also after an interruption, and checked by whoever reads them."""

from __future__ import annotations

import hashlib
import itertools
import json
import logging
import threading
from array import array
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from launch.results.copy import copy
from tests.support.chats import TOKENIZER
from tests.support.paths import MODEL
from zoray.data import examples, parallel
from zoray.data.base import Task
from zoray.data.load import task_of_worker
from zoray.data.parts import with_run
from zoray.data.parts.with_run import RunTokens
from zoray.data.preparation import Preparation
from zoray.data.tokens import token_ids
from zoray.errors import DataError
from zoray.run.folder import RunFolder
from zoray.schema import RunConfig
from zoray.schema.prompt import ENVIRONMENT, render
from zoray.step.loading.task import load_task
from zoray.system.progress import progress

PAIRS = {"kind": "causal_lm", "prompt": "{question}", "text_column": "text"}
DOCUMENTS = {"kind": "causal_lm", "max_length": 7}
CLASSES = {"kind": "classification"}
CHOICES = {"kind": "multiple_choice", "prompt": "{question}", "choices": ["text", "question"], "answer": "label"}


class Machines:
    """Opens one run's data, each time on a new machine. `pieces` counts what was given to workers."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.run = folder / "run"
        self.address = str(self.run)
        self.run.mkdir()
        (self.run / "config.yaml").touch()
        self.pieces = 0
        self.data = folder / "rows.jsonl"
        self.meanwhile: Callable[[], object] = list
        self._patch = patch
        self._numbers = itertools.count()
        self.rows = [{"question": f"{n}?", "text": "a b " * (n % 5) + f"{n}?", "label": n % 2} for n in range(40)]
        self.write()

    def write(self) -> None:
        self.data.write_text("".join(json.dumps(row) + "\n" for row in self.rows))

    def config(self, task: dict[str, Any], **keys: Any) -> RunConfig:
        task = {**task, "train": str(self.data)}
        return RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "task": task, **keys})

    def open(
        self, task: dict[str, Any] = PAIRS, stop: int | None = None, shares: bool = True, writes: bool = True
    ) -> Task:
        def spread(job: parallel.Job, pieces: Iterator[parallel.Piece]) -> Iterator[bytes]:
            for piece in list(pieces):  # as far ahead as can be
                if self.pieces == stop:
                    raise KeyboardInterrupt
                self.pieces += 1
                self.meanwhile()
                yield job(piece)

        self.pieces = 0
        self.cache = self.folder / f"cache-{next(self._numbers)}"
        self._patch.setenv("ZORAY_CACHE", str(self.cache))
        run = RunTokens(self.address, writes) if shares else None
        return load_task(self.config(task), TOKENIZER, preparation=Preparation(run, spread))

    def stored(self, pattern: str) -> list[Path]:
        return sorted((self.run / "tokens").glob(pattern))


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    """Small files are treated as large ones: 40 rows are 7 pieces."""
    monkeypatch.setattr(parallel, "_CHUNK_ROWS", 3)
    monkeypatch.setattr(parallel, "_PIECE_CHUNKS", 2)
    monkeypatch.setattr("zoray.data.parts.index._PART_INTEGERS", 100)
    monkeypatch.setattr("zoray.data.preparation._SMALL_BYTES", 0)
    monkeypatch.setattr(examples, "_KEPT_PARTS", 1)
    monkeypatch.setattr(with_run, "_POLL_SECONDS", 0.001)
    return Machines(tmp_path, monkeypatch)


def facts(task: Task) -> Any:
    batch = task.batch(reversed(range(task.train_size)))
    return task.digest, task.warnings, task.largest_token, {name: value.tolist() for name, value in batch.items()}


@pytest.mark.slow
@pytest.mark.parametrize("task", [PAIRS, DOCUMENTS, CLASSES, CHOICES])
def test_an_interrupted_preparation_goes_on_and_serves_all_machines(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, task: dict[str, Any]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(parallel, "_CHUNK_ROWS", 100)
        patch.setattr("zoray.data.parts.index._PART_INTEGERS", 10**6)
        whole = facts(machines.open(task, shares=False))
    with pytest.raises(KeyboardInterrupt):
        machines.open(task, stop=4)
    assert RunTokens(str(machines.run)).has_any()
    assert facts(machines.open(task)) == whole and machines.pieces == 2
    assert not machines.stored("drafts/*") and not machines.stored("turns/*")
    assert not list(machines.cache.rglob("index.json")), "other runs must not trust what this one has stored"
    monkeypatch.setattr("zoray.data.source._numbered_rows", None)  # no row is read
    opened = machines.open(task, writes=False)
    opened.batch([0])
    assert len(list(machines.cache.glob(f"tokenized/*/{'?' * 64}"))) == 1 < len(machines.stored("parts/*"))
    assert facts(opened) == whole


def test_the_digest_is_that_of_whole_columns(machines: Machines) -> None:
    rows = [{"tokens": list(range(n)), "cut": [n % 2]} for n in range(30)]
    rows[2]["early"] = [2]
    rows[20]["late"] = []
    rows[21]["late"] = [2, 1]
    expected = hashlib.sha256()
    for name in ("tokens", "cut", "early", "late"):
        lists = [row[name] for row in rows if name in row]
        expected.update(array("i", itertools.chain(*lists)))
        expected.update(array("q", itertools.accumulate(map(len, lists), initial=0)))
    opened = examples.open_examples("key", lambda: rows)
    assert opened.digest == expected.hexdigest() and opened.cut == 15
    assert opened.sizes("tokens", np.array([29, 0, 7, 29])).tolist() == [29, 0, 7, 29]
    assert [row.tolist() for row in opened.lists("late", [0, 21, 29])] == [[], [2, 1], []]


def test_the_first_bad_row_is_reported_however_far_the_reader_is(machines: Machines) -> None:
    machines.rows[19]["text"] = None
    del machines.rows[33]["question"]
    machines.write()
    with pytest.raises(DataError, match="row 20"):
        machines.open()


@pytest.mark.slow
def test_a_bucket_keeps_drafts_and_parts(machines: Machines, s3: Any) -> None:
    whole = facts(machines.open(shares=False))
    s3.write(b"{}", "run", "config.yaml")
    machines.address = s3.uri("run")
    with pytest.raises(KeyboardInterrupt):
        machines.open(stop=4)
    assert facts(machines.open()) == whole and machines.pieces == 2
    assert facts(machines.open(writes=False)) == whole and machines.pieces == 0


def test_changed_files_are_tokenized_again(machines: Machines) -> None:
    before = machines.open().digest
    machines.rows[30]["text"] = "31?"  # the file keeps its size
    machines.write()
    assert machines.open().digest != before


@pytest.mark.slow
@pytest.mark.parametrize("task", [PAIRS, CLASSES])
def test_a_copy_of_the_data_finds_the_tokens(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, task: dict[str, Any]
) -> None:
    digest = machines.open(task).digest
    machines.data = machines.folder / "upload" / "rows.jsonl"
    machines.data.parent.mkdir()
    machines.write()
    monkeypatch.setattr("zoray.data.source._numbered_rows", None)  # no row is read
    assert machines.open(task).digest == digest
    monkeypatch.setattr("zoray.data.parts.contents._read_digest", None)  # nor, by the next machine, a file
    assert machines.open(task, writes=False).digest == digest


@pytest.mark.slow
def test_a_run_takes_its_tokens_along_into_a_bucket(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, s3: Any
) -> None:
    folder = RunFolder.create(machines.config(PAIRS, learning_rate=1e-4, output_dir=str(machines.folder)), "first")
    folder.store.create_ledger({"mathematics": {}}).close()
    machines.address = folder.address
    whole = facts(machines.open())
    copied = RunFolder(s3.uri("runs", "copied"))
    copy(folder.address, copied.address, "runs")
    machines.data.unlink()
    monkeypatch.setattr("zoray.data.source._numbered_rows", None)  # no row is read
    as_guest = Preparation(RunTokens(copied.address, may_write=False))
    assert facts(load_task(copied.config(), TOKENIZER, preparation=as_guest)) == whole


def test_a_file_that_changes_while_it_is_read_leaves_no_tokens(machines: Machines) -> None:
    machines.rows[30]["text"] += "!"
    machines.meanwhile = machines.write
    machines.open()
    assert not machines.stored("*.json")


def test_new_permissions_of_a_file_do_not_cost_its_tokens(machines: Machines) -> None:
    machines.meanwhile = lambda: machines.data.chmod(0o664)
    machines.open()
    assert machines.stored("*.json")


def test_drafts_of_other_code_are_not_mixed_in(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(KeyboardInterrupt):
        machines.open(stop=4)
    encode = Task.encode
    monkeypatch.setattr(Task, "encode", lambda *given: ({**example, "cut": [1]} for example in encode(*given)))
    assert machines.open().digest == machines.open(shares=False).digest


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["drafts", "parts"])
def test_tokens_that_do_not_fit_leave_the_disk_to_the_ledger(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, folder: str
) -> None:
    def free_bytes(_: str) -> int:
        return 0 if sum(map(Path.is_file, machines.stored(f"{folder}/**/*"))) > 1 else 1 << 40

    monkeypatch.setattr("zoray.system.files.free_bytes", free_bytes)
    task = machines.open(CHOICES)
    assert not machines.stored("*.json") and not machines.stored("[dpt]*/*")
    assert facts(task) == facts(machines.open(CHOICES, shares=False))


def test_a_link_in_a_run_is_not_followed(machines: Machines) -> None:
    (machines.run / "tokens" / "turns").mkdir(parents=True)
    (machines.run / "tokens" / "turns" / "file").symlink_to(machines.data)
    (machines.run / "tokens" / "folder").symlink_to(machines.folder)
    run = RunTokens(machines.address)
    assert run.read("turns/file") is None and run.read("folder/rows.jsonl") is None


@pytest.mark.slow
def test_a_damaged_draft_or_a_missing_part_is_made_again(machines: Machines) -> None:
    whole = facts(machines.open(shares=False))
    with pytest.raises(KeyboardInterrupt):
        machines.open(stop=3)
    draft = machines.stored("drafts/*/*")[1]
    draft.write_bytes(draft.read_bytes()[:-1] + b"\1")
    assert facts(machines.open()) == whole and machines.pieces == 5
    machines.stored("parts/*")[0].unlink()
    assert facts(machines.open()) == whole and machines.pieces == 6


def test_a_damaged_part_is_refused_and_then_made_again(machines: Machines) -> None:
    whole = facts(machines.open())
    part = machines.stored("parts/*")[0]
    part.write_bytes(part.read_bytes()[:-1] + b"\1")
    with pytest.raises(DataError, match=part.name):
        facts(machines.open())
    assert facts(machines.open()) == whole


@pytest.mark.slow
@pytest.mark.parametrize(
    "forge",
    [
        lambda index: index["parts"][0].update(name="../../config.yaml"),
        lambda index: index["parts"][0].update(examples=10**8),
        lambda index: index["parts"][0]["values"].pop(),
        lambda index: index["parts"][0]["values"].reverse(),
        lambda index: index.update(tokens=[0]),
    ],
)
def test_a_forged_index_gives_no_wrong_examples(machines: Machines, forge: Callable[[Any], None]) -> None:
    whole = facts(machines.open())
    (path,) = machines.stored("*.json")
    index = json.loads(path.read_text())
    forge(index)
    path.write_text(json.dumps(index))
    try:
        assert facts(machines.open(writes=False)) == whole
    except DataError as error:
        assert "damaged" in error.what


def test_hidden_data_reach_neither_the_run_nor_its_workers(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parallel, "usable_cpus", lambda: 1)
    monkeypatch.setattr(RunConfig, "hides_data", True)
    assert machines.open().train_size == 40
    assert machines.pieces == 0 and not (machines.run / "tokens").exists()


def test_a_worker_makes_the_same_job_without_examples(machines: Machines) -> None:
    job = machines.open(CLASSES).job_of_form(0)
    other = task_of_worker(machines.config(CLASSES), TOKENIZER, None).job_of_form(0)
    piece = [[(row, "a place") for row in machines.rows]]
    assert other(piece) == job(piece) and other.signature() == job.signature()


def test_others_wait_for_the_machine_that_prepares_and_repeat_its_progress(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    made: list[str] = []
    results = []
    looked = threading.Semaphore(0)

    def find() -> str | None:
        looked.release()
        return made[0] if made and "half way" in caplog.messages[1:] else None

    def wait() -> None:
        with RunTokens(str(machines.run)).turn("key", find) as found:
            results.append(found)

    with caplog.at_level(logging.INFO, "zoray.progress"), RunTokens(str(machines.run)).turn("key", lambda: None):
        waiter = threading.Thread(target=wait)
        waiter.start()
        looked.acquire()
        progress.info("half way")
        made.append("index")
        waiter.join()
    assert results == ["index"]


def test_a_machine_takes_over_from_one_that_was_killed(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(with_run, "_TURN_TIMEOUT", 0.01)
    run = RunTokens(str(machines.run))
    run.write("turns/key/progress", b"1 half way")
    with run.turn("key", lambda: None) as found:
        assert found is None


def test_a_machine_that_prepares_in_silence_shows_that_it_is_alive(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(with_run, "_HEARTBEAT_SECONDS", 0.001)
    monkeypatch.setattr(with_run, "_HEARTBEATS", 10**9)
    run = RunTokens(machines.address)
    with run.turn("key", lambda: None):
        first = run.read("turns/key/progress")
        while run.read("turns/key/progress") == first:
            pass
    assert not machines.stored("turns/*")


# ---- the shuffle ----


@pytest.mark.parametrize("count", [17, 64, 65, 1000, 4097])
def test_each_epoch_without_a_table_has_every_example_once(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(examples, "_LARGEST_TABLE", 16)
    monkeypatch.setattr(examples, "permutation", None)
    first, second = examples.ids_after(3, count, 0, 2 * count).reshape(2, count).tolist()
    assert sorted(first) == sorted(second) == list(range(count)) and first != second


def test_the_order_of_large_data_is_mixed_and_never_changes() -> None:
    count = 10**10
    ids = examples.ids_after(0, count, 0, 10_000)
    assert ids[:3].tolist() == [8797726085, 9952092126, 6701401186]
    tenths = ids // 10**9
    assert np.abs(np.bincount(10 * tenths[1:] + tenths[:-1], minlength=100) - 100).max() < 45


@pytest.mark.slow
def test_small_data_have_the_order_of_a_table() -> None:
    assert examples.ids_after(1, 2**20, 5, 9).tolist() == examples.permutation(1, 2**20, 0)[5:14].tolist()
    examples.permutation.cache_clear()


# ---- the short ways ----


@pytest.mark.parametrize("prompt", ["{a}", "Q: {a}\r\n{b}{# why #}\n", " {- a -} x", "{% raw %}{a}{% endraw %}{b}", ""])
def test_plain_prompts_are_filled_in_as_jinja_does(prompt: str) -> None:
    cells = {"a": " {b}\r\n<", "b": ""}
    assert render(prompt, cells, "a place") == ENVIRONMENT.from_string(prompt).render(cells)


@pytest.mark.parametrize("style", ["gpt2", "llama", "bert"])
@pytest.mark.parametrize("special", [False, True])
def test_batches_have_the_tokens_of_single_calls(tiny_tokenizer: Any, style: str, special: bool) -> None:
    tokenizer = tiny_tokenizer(style)
    texts = ["a good film", "", f" the 名前 {tokenizer.eos_token}{tokenizer.unk_token} quick\n\n fox ", "the film " * 9]
    expected = [tokenizer(text, add_special_tokens=special)["input_ids"] for text in texts]
    tokenizer("a", truncation=True, max_length=4)
    assert token_ids(tokenizer, texts, special) == expected
