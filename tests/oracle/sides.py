"""What TRL's trainers and Zoray's tasks put into their batches for the rows of SFT and DPO."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import groupby, islice
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer

from launch.program.rows import write_rows
from tests.oracle.rows import Row
from zoray.data.encoders import make_encoder
from zoray.data.source import find_files
from zoray.errors import ZorayError
from zoray.run_file.load import load
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

SOURCES = ("jsonl", "list", "dataset", "parquet")
"""The ways in which Zoray gets rows: a file, or what a program has in memory."""


@dataclass(frozen=True)
class Tokens:
    """A row of a batch, without its padding."""

    ids: tuple[int, ...]
    trained: tuple[bool, ...]
    tokenizer: Any = field(compare=False)

    def __len__(self) -> int:
        return len(self.ids)

    def __getitem__(self, part: slice) -> Tokens:
        return replace(self, ids=self.ids[part], trained=self.trained[part])

    def __add__(self, other: Tokens) -> Tokens:
        return replace(self, ids=self.ids + other.ids, trained=self.trained + other.trained)

    def __repr__(self) -> str:
        parts = groupby(zip(self.ids, self.trained, strict=True), key=lambda pair: pair[1])
        texts = [(trained, self.tokenizer.decode([token for token, _ in part])) for trained, part in parts]
        return repr("".join(f"«{text}»" if trained else text for trained, text in texts))

    @property
    def start(self) -> int:
        """Return the position of the first trained token."""
        return self.trained.index(True)

    def trained_from(self, start: int) -> Tokens:
        return replace(self, trained=tuple(position >= start for position in range(len(self))))


@cache
def tokenizer_of(model: Path) -> Any:
    return AutoTokenizer.from_pretrained(model)


def _unpadded(batch: Mapping[str, Any], trained: Any, model: Path) -> list[Tokens]:
    rows = zip(batch["input_ids"], trained, batch["attention_mask"].bool(), strict=True)
    tokenizer = tokenizer_of(model)
    return [Tokens(tuple(ids[kept].tolist()), tuple(mask[kept].tolist()), tokenizer) for ids, mask, kept in rows]


def _dataset(rows: Sequence[Row]) -> Any:
    """Return a data set that keeps messages as they are. Arrow would give each the keys of all others."""
    from datasets import Dataset, Features, Json, List, Value

    def feature(name: str, cell: Any) -> Any:
        if name in ("tools", "chat_template_kwargs"):
            return List(Json()) if name == "tools" else Json()
        if name in ("input_ids", "labels"):
            return List(Value("int64"))
        return Value("string") if isinstance(cell, str) else List(Json())

    features = Features({name: feature(name, cell) for name, cell in rows[0].items()})
    return Dataset.from_list(list(rows), features=features)


@cache
def _weights(model: Path, role: str) -> Any:
    return AutoModelForCausalLM.from_pretrained(model)


def of_trl(model: Path, rows: Sequence[Row], folder: Path, **arguments: Any) -> list[list[Tokens]]:
    """Return for each row what the trainer's collator makes of it: one sequence, or the chosen and the rejected one."""
    import trl

    if not rows:
        return []
    given = {"train_dataset": _dataset(rows), "processing_class": tokenizer_of(model)}
    arguments = {"use_cpu": True, "bf16": False, "report_to": "none", "max_length": None, **arguments}
    if "chosen" not in rows[0]:
        trainer = trl.SFTTrainer(_weights(model, "policy"), trl.SFTConfig(str(folder), **arguments), **given)
        batch = trainer.data_collator(list(trainer.train_dataset))
        return [[tokens] for tokens in _unpadded(batch, batch["labels"] >= 0, model)]
    settings = trl.DPOConfig(str(folder), **arguments)
    trainer = trl.DPOTrainer(_weights(model, "policy"), _weights(model, "reference"), settings, **given)
    batch = trainer.data_collator(list(trainer.train_dataset))
    both = _unpadded(batch, batch["completion_mask"].bool(), model)
    return [list(pair) for pair in zip(both[: len(rows)], both[len(rows) :], strict=True)]


def _configure(model: Path, rows: Sequence[Row], source: str, folder: Path, max_length: int) -> RunConfig:
    """Return a run that is told only its model and its data."""
    folder.mkdir()
    path = folder / f"rows.{source}"
    if source == "jsonl":
        path.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows))
    elif source == "parquet":
        _dataset(rows).to_parquet(path)
    else:
        path = write_rows(list(rows) if source == "list" else _dataset(rows), folder, "task.train")
    task = {"train": str(path), "max_length": max_length}
    (folder / "run.yaml").write_text(
        json.dumps({"model": str(model), "task": task, "optimizer": "adamw", "max_steps": 1})
    )
    return load(folder / "run.yaml")


def _batches(config: RunConfig, model: Path) -> list[Tokens]:
    task = load_task(config, tokenizer_of(model))
    batch = task.batch(range(task.train_size))
    return _unpadded(batch, batch["labels"] >= 0, model)


def packed_by_zoray(
    model: Path, rows: Sequence[Row], source: str, folder: Path, max_length: int
) -> tuple[RunConfig, list[Tokens]]:
    """Return a run on documents, and its sequences."""
    config = _configure(model, rows, source, folder / "all", max_length)
    return config, _batches(config, model)


def of_zoray(
    model: Path, rows: Sequence[Row], source: str, folder: Path, max_length: int
) -> tuple[RunConfig, list[list[Tokens] | ZorayError]]:
    """Return a run, and for each row its sequences in the run's batches, or its refusal."""
    config = _configure(model, rows, source, folder / "all", max_length)
    encoder = make_encoder(config, tokenizer_of(model))

    def size(row: Any) -> int | ZorayError:
        try:
            return sum(len(example.get("length", "1")) for example in encoder.encode(iter([row])))
        except ZorayError as error:
            return error

    sizes = [size(row) for row in encoder.read(find_files(config.task.train), lambda warning: None)]
    taken = [row for row, size in zip(rows, sizes, strict=True) if isinstance(size, int)]
    if len(taken) < len(rows):
        assert taken, sizes
        config = _configure(model, taken, source, folder / "taken", max_length)
    sequences: Iterable[Tokens] = iter(_batches(config, model))
    return config, [list(islice(sequences, size)) if isinstance(size, int) else size for size in sizes]
