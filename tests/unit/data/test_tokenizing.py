"""Large files and long texts: the tokens of the whole, from calls of the tokenizer that stay small."""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path
from typing import Any

import pytest
from pyarrow import Table, feather, parquet

from tests.support.chats import PLAIN, TOKENIZER, assistant, opened, user
from tests.support.configs import task_config
from tests.support.data_files import jsonl
from zoray.data import parallel
from zoray.errors import DataError
from zoray.step.loading.task import load_task

CHATS = {"kind": "causal_lm", "text_column": "messages"}


@pytest.fixture
def in_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Small files are treated as large ones."""
    monkeypatch.setattr(parallel, "_CHUNK_ROWS", 3)
    monkeypatch.setattr(parallel, "_PIECE_CHUNKS", 1)
    monkeypatch.setattr("zoray.system.progress._PROGRESS_SECONDS", 0.0)
    monkeypatch.setattr(parallel, "usable_cpus", lambda: 2)


@pytest.mark.slow
def test_processes_give_the_same_examples_and_show_progress(
    tmp_path: Path, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [{"messages": [user(f"{i}?"), assistant("the name " * i)]} for i in range(40)]
    alone = opened(tmp_path, rows, PLAIN, CHATS).digest
    request.getfixturevalue("in_processes")
    with caplog.at_level(logging.INFO, "zoray.progress"):
        assert opened(tmp_path, rows, PLAIN, CHATS).digest == alone
    assert any("40 rows" in line for line in caplog.messages)
    with pytest.raises(DataError, match=r"(?s)assistant.*row 41"):
        opened(tmp_path, [*rows, {"messages": [user("a")]}], PLAIN, CHATS)


@pytest.mark.usefixtures("in_processes")
@pytest.mark.parametrize("suffix", ["jsonl", "parquet", "feather"])
def test_the_share_of_tokenized_data_advances_over_all_files(suffix, tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(parallel, "usable_cpus", lambda: 1)
    rows = [{"text": f"row {number}"} for number in range(3)]
    for number in range(4):
        path = tmp_path / f"train-{number}.{suffix}"
        if suffix == "jsonl":
            jsonl(path, rows)
        else:
            {"parquet": parquet.write_table, "feather": feather.write_feather}[suffix](Table.from_pylist(rows), path)
    with caplog.at_level(logging.INFO, "zoray.progress"):
        load_task(task_config({"kind": "causal_lm", "train": f"{tmp_path}/train-*", "max_length": 4}), TOKENIZER)
    shares = [int(percent) for percent in re.findall(r"tokenizing .*: (\d+)%", caplog.text)]
    assert shares == sorted(shares)
    assert {50, 75} <= set(shares)


@pytest.mark.usefixtures("in_processes")
def test_other_processes_do_the_work() -> None:
    job = parallel.Job(lambda rows: ({"tokens": [os.getpid()]} for _ in rows))
    examples = parallel.encode_all(job, iter([({}, "")] * 9), "a")
    assert [example["tokens"] == [os.getpid()] for example in examples] == [True] * 3 + [False] * 6


@pytest.mark.usefixtures("in_processes")
def test_no_process_starts_for_a_short_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parallel, "_PIECE_CHUNKS", 2)
    job = parallel.Job(lambda rows: ({"tokens": [os.getpid()]} for _ in rows))
    examples = parallel.encode_all(job, iter([({}, "")] * 9), "a")
    assert [list(example["tokens"]) for example in examples] == [[os.getpid()]] * 9


@pytest.mark.parametrize("style", ["bytes", "llama", "bert"])
def test_a_document_in_pieces_has_the_tokens_of_the_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tiny_tokenizer: Any, style: str
) -> None:
    monkeypatch.setattr("zoray.data.encoders.documents._PIECE", 100)
    tokenizer = TOKENIZER if style == "bytes" else tiny_tokenizer(style)
    text = "".join(f"the quick {i} fox,\n\n    a good   film. " for i in range(60)) + "名前,\n" * 90
    (tmp_path / "a.txt").write_text(text, "utf-8")
    task = load_task(task_config({"kind": "causal_lm", "train": str(tmp_path / "a.txt"), "max_length": 2}), tokenizer)
    whole = tokenizer(text, verbose=False)["input_ids"] + [tokenizer.eos_token_id] * (style != "bert")
    sequences = task.batch(range(task.train_size))["input_ids"]
    if style in ("llama", "bert"):  # each sequence begins as a text does
        assert sequences.tolist() == [[whole[0], token] for token in whole[1:]]
    else:
        assert sequences.flatten().tolist() == whole[: len(whole) // 2 * 2]


@pytest.mark.slow
def test_the_tokenizer_never_gets_all_of_a_long_row(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    call, sizes = type(TOKENIZER).__call__, []

    def measured(self: Any, texts: Any, **options: Any) -> Any:
        sizes.append(sum(map(len, texts)))
        return call(self, texts, **options)

    monkeypatch.setattr(type(TOKENIZER), "__call__", measured)
    monkeypatch.setattr("zoray.data.tokens._plain_backend", lambda _: None)  # all texts go through that call
    rows = [{"prompt": "a name " * 200_000 + "Day?", "text": " Monday" + " or" * 400_000}]
    task = opened(tmp_path, rows, None, {"kind": "causal_lm", "prompt": "{prompt}", "max_length": 32})
    assert "name Day? Monday or" in TOKENIZER.decode(task.batch([0])["input_ids"][0])
    assert max(sizes) < 200_000 and "1 of 1 examples were cut" in task.warnings[0]


@pytest.mark.parametrize("task", [{"max_length": 5}, {"prompt": "{prompt}", "text_column": "answer"}])
def test_special_tokens_that_a_text_spells_out_are_not_doubled(tmp_path: Path, tiny_tokenizer: Any, task: Any) -> None:
    tokenizer = tiny_tokenizer("llama")
    path = jsonl(
        tmp_path / "a.jsonl", [{"text": "<s> a good film </s>", "prompt": "<s> a good", "answer": " film </s>"}]
    )
    batch = load_task(task_config({"kind": "causal_lm", "train": path, **task}), tokenizer).batch([0])
    assert tokenizer.decode(batch["input_ids"][0]) == "<s> a good film </s>"
