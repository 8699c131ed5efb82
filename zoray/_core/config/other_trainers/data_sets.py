"""How other trainers name data sets and their columns, as `task.train`, `task.eval` and the task's other keys."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from zoray._core.config.column_forms import identifier
from zoray._core.config.other_trainers.source import AXOLOTL, LLAMA_FACTORY, Advice, Rule, Source, is_on, items, mapping
from zoray.errors import reason

_REGISTRY = "dataset_info.json"
"""The file in which LLaMA-Factory describes its data sets."""

_HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*")
_FILE = re.compile(r".*\.(jsonl?|ndjson|csv|tsv|parquet|arrow|txt|xlsx)(\.(gz|bz2|zst))?")
_FORMATS = ("json", "csv", "parquet", "arrow", "text")

_KNOWN_FORMATS = (None, "chat_template", "chat_template.default", "completion", "pretrain", "sharegpt")
"""Values of Axolotl's `type` with which rows are trained on as they are."""

_READ = {"path", "id", "name", "config", "split", "train_on_split", "data_files", "ds_type", "type", "field"}
_READ |= {"field_messages", "field_prompt", "field_chosen", "field_rejected", "text_column", "columns"}
"""The keys of an entry of `datasets` that are converted, or that only say what Zoray finds by itself."""

_USUAL_FIELDS = {"role", "content", "from", "value"}
_USUAL_VALUES = {"weight": 1, "roles_to_train": ["assistant"], "train_on_eos": "turn"}


@dataclass
class _DataSets:
    """The data sets that one key of a file names.

    Attributes:
        columns: For each data set, its columns by their part: `text`, `prompt`, `input`, `chosen`, `rejected`.
        changes, to_do: Sentences for the user.
    """

    paths: list[str] = field(default_factory=list)
    columns: list[dict[str, str]] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    to_do: list[str] = field(default_factory=list)

    def add(self, source: Source, name: object, subset: object = None, split: object = None) -> None:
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

    def advice(self, source: Source, key: str, **others: list[str]) -> Advice:
        """Return the advice to write the data sets as this key of the task, and the paths of `others` as theirs."""
        write: dict[str, Any] = {}
        for name, paths in ({key: self.paths} | others).items():
            if distinct := list(dict.fromkeys(paths)):
                write[f"task.{name}"] = distinct if len(distinct) > 1 else distinct[0]
        if key == "train" and any(self.columns):
            if all(columns == self.columns[0] for columns in self.columns):
                write |= _column_keys(self.columns[0], source)
            else:
                self.changes.append("Columns are recognized by their names; name others in task.other_forms.")
        note = " ".join(dict.fromkeys([*self.to_do, *self.changes]))
        if self.to_do:
            return Advice(write, note, "to do")
        return Advice(write, note, "differs" if note else "same")


def _is_local(path: str, source: Source) -> bool:
    is_here = any(os.path.exists(folder / path) for folder in (Path(), source.path.parent))
    return is_here or bool(_FILE.fullmatch(path)) or path.startswith(("/", ".", "~")) or "://" in path


def _column_keys(columns: Mapping[str, str], source: Source) -> dict[str, Any]:
    """Return the keys of a task with these columns. If they tell too little, the data will tell."""
    prompt = None
    if "prompt" in columns:
        prompt = f"{{{identifier(columns['prompt'])}}}"
        if "input" in columns:
            extra = identifier(columns["input"])
            prompt += f"{{% if {extra} %}}\n\n{{{extra}}}{{% endif %}}"
    keys: dict[str, Any] = {}
    if source.method.generates:
        keys = {"prompt": prompt} if prompt else {}
    elif source.method.has_pairs:
        choices = [identifier(columns.get(name, name)) for name in ("chosen", "rejected")]
        if prompt or choices != ["chosen", "rejected"]:
            keys = {"kind": "multiple_choice", "prompt": prompt, "choices": choices, "answer": choices[0], "chat": True}
    elif "text" in columns:
        keys = {"kind": "causal_lm", "text_column": columns["text"]}
        keys |= {"prompt": prompt, "chat": True} if prompt else {}
    return {f"task.{name}": value for name, value in keys.items()}


def _named(**columns: object) -> dict[str, str]:
    return {part: name for part, name in columns.items() if isinstance(name, str) and name}


def by_name(value: Any, source: Source) -> Advice:
    """Advise on TRL's `dataset_name`, with its subset and its splits."""
    subsets = items(source.get("dataset_config", "dataset_config_name", "dataset_configs"))
    training = _DataSets()
    held_out = _DataSets()
    for subset in subsets or [None]:
        training.add(source, value, subset, source.get("dataset_train_split"))
        if _evaluates(source) and _HUB_NAME.fullmatch(str(value)) and not _is_local(str(value), source):
            held_out.add(source, value, subset, source.get("dataset_test_split") or "test")
    return training.advice(source, "train", eval=held_out.paths)


def _evaluates(source: Source) -> bool:
    strategy = source.get("eval_strategy", "evaluation_strategy")
    return is_on(source.get("do_eval") if strategy is None else strategy)


def by_shares(value: Any, source: Source) -> Advice:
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


def by_entries(value: Any, source: Source, key: str = "train") -> Advice:
    """Advise on a list of data sets of Axolotl or TRL, which becomes this key of the task."""
    data_sets = _DataSets()
    for entry in items(mapping(value).get("datasets", value)):
        _add_entry(data_sets, entry if isinstance(entry, dict) else {"path": entry}, source)
    if mapping(value).get("test_split_size"):
        data_sets.changes.append("No rows are split off for evaluation: name held-out data in task.eval.")
    return data_sets.advice(source, key)


def _add_entry(data_sets: _DataSets, entry: Mapping[str, Any], source: Source) -> None:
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
    data_sets.columns.append(_columns_of_entry(entry, source))

    kind = entry.get("type")
    if kind == "alpaca" or isinstance(kind, dict):
        data_sets.changes.append("Prompts get the model's chat template, and not the format of `type`.")
    elif kind not in _KNOWN_FORMATS:
        data_sets.to_do.append(f"The type {kind!r} is not applied: see with `zoray preview` how the rows are read.")
    if unread := [name for name, value in entry.items() if name not in _READ and not _is_usual(name, value)]:
        data_sets.changes.append(f"These keys of a data set are left out: {', '.join(map(repr, unread))}.")


def _is_usual(name: str, value: Any) -> bool:
    """Return whether a key of an entry asks for what Zoray does anyway."""
    if name in ("message_property_mappings", "message_field_role", "message_field_content"):
        fields: Iterable[object] = value.values() if isinstance(value, dict) else [value]
        return set(map(str, fields)) <= _USUAL_FIELDS
    if name == "roles":
        return all(spellings == [role] for role, spellings in mapping(value).items())
    return value in (None, _USUAL_VALUES.get(name))


def _columns_of_entry(entry: Mapping[str, Any], source: Source) -> dict[str, str]:
    kind = entry.get("type")
    fields = {**entry, **mapping(kind)}
    if source.method.has_pairs:
        prompt = fields.get("field_prompt") or fields.get("field_messages")
        return _named(prompt=prompt, chosen=fields.get("field_chosen"), rejected=fields.get("field_rejected"))
    if isinstance(kind, dict):
        prompt = kind.get("field_instruction", "instruction")
        return _named(prompt=prompt, input=kind.get("field_input"), text=kind.get("field_output", "output"))
    if kind in ("completion", "pretrain") and source.trainer == AXOLOTL:
        return _named(text=entry.get("field") or entry.get("text_column") or "text")
    return _named(text=entry.get("field_messages"))


def by_registry(value: Any, source: Source, key: str = "train") -> Advice:
    """Advise on the names of LLaMA-Factory's data sets, which become this key of the task."""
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
        data_sets.columns.append(_columns_in_registry(entry, source) if entry else {})
        if mapping(entry.get("columns")).keys() & {"images", "videos", "audios"}:
            data_sets.changes.append(f"Only the text of {name!r} is read.")
        if entry.get("num_samples") or entry.get("folder"):
            data_sets.changes.append(f"All rows of {name!r} are read.")
    return data_sets.advice(source, key)


def _read_registry(source: Source, data_sets: _DataSets) -> tuple[Path, Mapping[str, Any]]:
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


def _columns_in_registry(entry: Mapping[str, Any], source: Source) -> dict[str, str]:
    columns = mapping(entry.get("columns"))
    pair = _named(chosen=columns.get("chosen"), rejected=columns.get("rejected"))
    if entry.get("formatting") in ("sharegpt", "openai"):
        chat = columns.get("messages", "conversations")
        return _named(prompt=chat) | pair if source.method.has_pairs else _named(text=chat)
    if source.get("stage") == "pt":
        return _named(text=columns.get("prompt", "instruction"))
    if not columns:
        return _named(prompt="instruction", input="input", text="output")
    prompt = columns.get("prompt", "instruction")
    return _named(prompt=prompt, input=columns.get("query"), text=columns.get("response", "output")) | pair


RULES: dict[str, Rule] = {
    "dataset_name": by_name,
    "dataset_mixer": by_shares,
    "datasets pretraining_dataset dataset_mixture": by_entries,
    "test_datasets": partial(by_entries, key="eval"),
    "dataset": by_registry,
    "eval_dataset": partial(by_registry, key="eval"),
}


def has_held_out(source: Source) -> bool:
    """Return whether the run has held-out data once all advice is followed."""
    given = ((rule, source.get(*names.split())) for names, rule in RULES.items())
    is_written = any("task.eval" in rule(value, source).write for rule, value in given if value is not None)
    return is_written or bool(source.task.get("eval") or source.get("validation_file", "sites"))
