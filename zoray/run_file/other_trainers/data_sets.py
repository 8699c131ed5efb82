"""How other trainers name data sets, as `task.train` and `task.eval`, with the keys that read them all."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from zoray.errors import reason
from zoray.run_file.other_trainers.row_formats import RowFormat, format_in_registry, format_of_entry
from zoray.run_file.other_trainers.source import LLAMA_FACTORY, Advice, GivenKeys, Rule, is_on, items, mapping
from zoray.schema.prompt import columns, optional_columns, syntax_error

_REGISTRY = "dataset_info.json"
"""The file in which LLaMA-Factory describes its data sets."""

_HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*")
_FILE = re.compile(r".*\.(jsonl?|ndjson|csv|tsv|parquet|arrow|txt|xlsx)(\.(gz|bz2|zst))?")
_FORMATS = ("json", "csv", "parquet", "arrow", "text")


@dataclass
class _DataSets:
    """The data sets that one key of a file names.

    Attributes:
        forms: For each data set, the keys of the task that read its rows, if the file tells them.
        changes, to_do: Sentences for the user.
    """

    paths: list[str] = field(default_factory=list)
    forms: list[dict[str, Any]] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    to_do: list[str] = field(default_factory=list)

    def add(self, source: GivenKeys, name: object, subset: object = None, split: object = None) -> None:
        """Add a file, a folder, or a split of a data set of the hub."""
        path = str(name)
        if _is_local(path, source):
            self.paths.append(path)
            return
        if not _HUB_NAME.fullmatch(path):
            self.to_do.append(f"{path!r} is no file here. Name its file, or OWNER/NAME on the hub.")
            self.paths.append(path)
            return
        for part in str(split or "train").split("+"):
            whole, bracket, _ = part.strip().partition("[")
            if bracket:
                self.changes.append(f"All of the split {whole!r} is read, not a slice.")
            if subset not in (None, "default"):
                self.paths.append(f"{path}:{subset}:{whole}")
            else:
                self.paths.append(path if whole == "train" else f"{path}:{whole}")

    def add_format(self, row_format: RowFormat) -> None:
        """Add how the latest data set is read."""
        self.forms.append(row_format.keys)
        self.changes += row_format.changes
        self.to_do += row_format.to_do

    def advice(self, source: GivenKeys, key: str, **others: list[str]) -> Advice:
        """Return the advice to write the data sets as this key of the task, and the paths of `others` as theirs."""
        write: dict[str, Any] = {}
        for name, paths in ({key: self.paths} | others).items():
            if distinct := list(dict.fromkeys(paths)):
                write[f"task.{name}"] = distinct if len(distinct) > 1 else distinct[0]
        if key == "train":
            write |= {f"task.{name}": value for name, value in self._task_keys(source).items()}
        note = " ".join(dict.fromkeys([*self.to_do, *self.changes]))
        if self.to_do:
            return Advice(write, note, "to do")
        return Advice(write, note, "differs" if note else "same")

    def _task_keys(self, source: GivenKeys) -> dict[str, Any]:
        """Return the keys that read each data set in its own form."""
        forms = [form for number, form in enumerate(self.forms) if form not in self.forms[:number]]
        if not any(forms):
            return {}
        if len(forms) > 1 and not all(map(_columns_of, forms)):
            named = ", ".join(map(repr, filter(None, forms)))
            self.to_do.append(f"Columns are recognized by their names. Or give task.other_forms, with {named}.")
            return {}
        main, *others = sorted(forms, key=lambda form: -len(_columns_of(form)))  # a file gets the first that fits
        if len({_columns_of(form) for form in forms}) < len(forms):
            self.to_do.append("Data sets with the same columns all get the first of their formats. Rename a column.")
        elif others:
            self.changes.append("Each file gets the first form whose columns it has.")
        keys: dict[str, Any] = {"kind": source.method.kind} if _columns_of(main) else {}
        # A prompt of None is the default for texts, and must be written for pairs.
        keys |= {name: value for name, value in main.items() if value or (name == "prompt" and "choices" in main)}
        return keys | ({"other_forms": others} if others else {})


def _columns_of(form: Mapping[str, Any]) -> frozenset[str]:
    """Return the columns by which a file is matched with a form."""
    text = (form.get("prompt") or "") + "".join(f"{{ {choice} }}" for choice in form.get("choices", ()))
    needed = frozenset() if syntax_error(text) else columns(text) - optional_columns(text)
    return needed | {form["text_column"]} if "text_column" in form else needed


def _is_local(path: str, source: GivenKeys) -> bool:
    is_here = any(os.path.exists(folder / path) for folder in (Path(), source.path.parent))
    return is_here or bool(_FILE.fullmatch(path)) or path.startswith(("/", ".", "~")) or "://" in path


def by_name(value: Any, source: GivenKeys) -> Advice:
    """Advise on TRL's `dataset_name`, with its subset and its splits."""
    subsets = items(source.get("dataset_config", "dataset_config_name", "dataset_configs"))
    training = _DataSets()
    held_out = _DataSets()
    for subset in subsets or [None]:
        training.add(source, value, subset, source.get("dataset_train_split"))
        if _evaluates(source) and _HUB_NAME.fullmatch(str(value)) and not _is_local(str(value), source):
            held_out.add(source, value, subset, source.get("dataset_test_split") or "test")
    return training.advice(source, "train", eval=held_out.paths)


def _evaluates(source: GivenKeys) -> bool:
    strategy = source.get("eval_strategy", "evaluation_strategy")
    return is_on(source.get("do_eval") if strategy is None else strategy)


def by_shares(value: Any, source: GivenKeys) -> Advice:
    """Advise on the alignment handbook's `dataset_mixer`, which gives each data set a share."""
    splits = [str(split) for split in items(source.get("dataset_splits"))] or ["train", "test"]
    subsets = items(source.get("dataset_configs"))
    training = _DataSets()
    held_out = _DataSets()
    for index, (name, share) in enumerate(mapping(value).items()):
        subset = subsets[index] if index < len(subsets) else None
        for split in splits:
            if "train" in split:
                training.add(source, name, subset, split)
            elif _evaluates(source):
                held_out.add(source, name, subset, split)
        if share != 1:
            training.changes.append("All rows of each data set are read, not a share.")
    return training.advice(source, "train", eval=held_out.paths)


def by_entries(value: Any, source: GivenKeys, key: str = "train") -> Advice:
    """Advise on a list of data sets of Axolotl or TRL, which becomes this key of the task."""
    data_sets = _listed(value, source)
    if key == "train":
        data_sets.forms += filter(None, _listed(source.get("test_datasets"), source).forms)
    if mapping(value).get("test_split_size"):
        data_sets.changes.append("No rows are split off for evaluation: name held-out data in task.eval.")
    return data_sets.advice(source, key)


def _listed(value: Any, source: GivenKeys) -> _DataSets:
    data_sets = _DataSets()
    for entry in items(mapping(value).get("datasets", value)):
        _add_entry(data_sets, entry if isinstance(entry, dict) else {"path": entry}, source)
    return data_sets


def _add_entry(data_sets: _DataSets, entry: Mapping[str, Any], source: GivenKeys) -> None:
    path = entry.get("path") or entry.get("id")
    files = entry.get("data_files")
    if isinstance(files, dict):
        files = files.get(str(entry.get("split") or "train"))
    if files:
        data_sets.paths += map(str, items(files))
        if path and path not in _FORMATS and not _is_local(str(path), source):
            data_sets.to_do.append(f"Download the data_files of {path!r}: only whole splits are read from the hub.")
    elif path:
        split = entry.get("split") or entry.get("train_on_split")
        data_sets.add(source, path, entry.get("name") or entry.get("config"), split)
    data_sets.add_format(format_of_entry(entry, source))


def by_registry(value: Any, source: GivenKeys, key: str = "train") -> Advice:
    """Advise on the names of LLaMA-Factory's data sets, which become this key of the task."""
    data_sets = _registered(value, source)
    if key == "train":
        data_sets.forms += filter(None, _registered(source.get("eval_dataset"), source).forms)
    return data_sets.advice(source, key)


def _registered(value: Any, source: GivenKeys) -> _DataSets:
    data_sets = _DataSets()
    folder, registry = _read_registry(source, data_sets) if source.trainer == LLAMA_FACTORY else (Path(), {})
    for name in map(str, items(value)):
        entry = mapping(registry.get(name))
        if entry.get("hf_hub_url"):
            data_sets.add(source, entry["hf_hub_url"], entry.get("subset"), entry.get("split"))
        elif entry.get("file_name"):
            data_sets.paths.append(str(folder / str(entry["file_name"])))
        else:
            data_sets.add(source, name)
        data_sets.add_format(format_in_registry(entry, source) if entry else RowFormat())
        if entry.get("num_samples") or entry.get("folder"):
            data_sets.changes.append(f"All rows of {name!r} are read.")
    return data_sets


def _read_registry(source: GivenKeys, data_sets: _DataSets) -> tuple[Path, Mapping[str, Any]]:
    """Return the folder of the data sets, and their descriptions. Example files lie some folders below it."""
    name = str(source.get("dataset_dir") or "data")
    for parent in (Path(), *source.path.absolute().parents):
        file = parent / name / _REGISTRY
        if os.path.isfile(file):
            try:
                return file.parent, mapping(json.loads(file.read_text("utf-8-sig")))
            except (OSError, ValueError, RecursionError) as error:
                data_sets.to_do.append(f"{file} cannot be read: {reason(error)}.")
                break
    return Path(name), {}


RULES: dict[str, Rule] = {
    "dataset_name": by_name,
    "dataset_mixer": by_shares,
    **dict.fromkeys(("datasets", "pretraining_dataset", "dataset_mixture"), by_entries),
    "test_datasets": partial(by_entries, key="eval"),
    "dataset": by_registry,
    "eval_dataset": partial(by_registry, key="eval"),
}


def has_held_out(source: GivenKeys) -> bool:
    """Return whether the run has held-out data once all advice is followed."""
    task = advised_task(source)
    share = task.get("eval_share") or source.get("val_size", "val_set_size", "test_split_size")
    has_share = isinstance(share, float) and 0 < share < 1
    return bool(task.get("eval") or has_share or source.get("validation_file", "sites"))


def advised_task(source: GivenKeys) -> dict[str, Any]:
    """Return the section `task` once the advice on data sets is followed."""
    task = source.implied_task | dict(source.task)
    for name, rule in RULES.items():
        if (value := source.get(name)) is not None:
            task |= {key.removeprefix("task."): new for key, new in rule(value, source).write.items()}
    return task
