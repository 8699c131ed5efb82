"""Keeps a model that a site has not chosen from naming the site's files. transformers would open them."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from zoray.errors import ModelError
from zoray.model.weights.source import WEIGHTS, find, model_file
from zoray.schema import RunConfig
from zoray.schema.replica_keys import SourceKeys
from zoray.system.files import is_uri
from zoray.user_code.functions import short_name, with_models

_REDIRECTS = frozenset({"configuration_files", "transformers_weights", "fast_tokenizer_files", "gguf_file"})
"""Settings with which other files take the place of those that are checked here."""

_NEVER_OPENED = re.compile(r"\w*_tokens?|added_tokens_decoder|chat_template|_?name_or_path|special_tokens_map_file")
"""Settings of a tokenizer that are texts of the model, or notes of where it was saved from."""


def with_confined_models(config: RunConfig) -> RunConfig:
    """Return the configuration with this machine's checked copy in place of each model on an object store.

    So a later change in the store does not reach the replica. A local folder is the site's own choice, and is not
    checked.

    Raises:
        ModelError: A model cannot be found, or names a file that is not its own.
    """
    copies: dict[str, object] = {}
    models = {"model": config.model_keys, "teacher": config.teacher_keys, "from_adapter": config.adapter_keys}
    for key, model in models.items():
        if model is not None and (copy := _checked_copy(model, key)):
            copies[key] = copy
    if reward := with_models(config.task, _checked_reward_model):
        copies["task"] = config.task.model_copy(update=reward)
    return config.model_copy(update=copies) if copies else config


def _checked_reward_model(model: str) -> str:
    """Return a path of the checked copy that ends as the model's does: the ledger and the handshake have that part."""
    copy = _checked_copy(SourceKeys(model, None, False), "task.reward")
    if copy is None:
        return model
    link = Path(f"{copy}.names", short_name(model))
    link.parent.mkdir(exist_ok=True)
    with suppress(FileExistsError):
        link.symlink_to(Path("..", Path(copy).name))
    return f"{link}/"  # without the slash, a name with a colon would be a function's


def _checked_copy(model: SourceKeys, key: str) -> str | None:
    is_in_store = is_uri(model.model)
    source = find(model, weights=is_in_store)
    if not is_in_store and "revision" not in source:
        return None
    for name, setting in _outside_names(source, is_adapter=key == "from_adapter"):
        what = f"The {key}'s {name} names a file or code that may not be the {key}'s own, in {setting[:60]!r}."
        advice = f"remove that from the {key}. Or, if this site has read it, name a copy: {key}=FOLDER"
        raise ModelError(what, where=key, advice=advice).free_of_data()
    return str(source["pretrained_model_name_or_path"]) if is_in_store else None


def _outside_names(source: Mapping[str, Any], is_adapter: bool = False) -> Iterator[tuple[str, str]]:
    """Yield the file and the name of each setting that could lead out of a model's folder."""
    for name in (name for name in WEIGHTS if name.endswith(".json")):
        shards = _texts(_read(source, name).get("weight_map"))
        if any(os.path.basename(shard) != shard for _, shard in shards):
            yield name, "weight_map"
    if not is_adapter and _read(source, "adapter_config.json"):  # the base that `from_adapter` names is never opened
        yield "adapter_config.json", "base_model_name_or_path"
    for setting, text in _texts(_read(source, "config.json")):
        is_kernel = setting.endswith("_implementation") and "/" in text  # a repository of the hub
        if setting in _REDIRECTS or is_kernel:
            yield "config.json", setting
    for name in ("tokenizer_config.json", "special_tokens_map.json"):
        for setting, value in _read(source, name).items():
            texts = [] if _NEVER_OPENED.fullmatch(setting) else [text for _, text in _texts(value)]
            if any(setting in _REDIRECTS or _is_path(text) for text in texts):
                yield name, setting
    tables = _read(source, "tokenizer.json").get("model")
    for setting in ("vocab", "merges"):
        if isinstance(tables, dict) and isinstance(tables.get(setting), str):
            yield "tokenizer.json", setting


def _read(source: Mapping[str, Any], name: str) -> dict[str, Any]:
    path = model_file(source, name)
    try:
        return {} if path is None else dict(json.loads(path.read_bytes()))
    except (TypeError, ValueError, RecursionError) as error:
        advice = "Copy or download the model again."
        raise ModelError(f"The model's {name} is damaged.", where="model", advice=advice).free_of_data() from error


def _texts(value: object, key: str = "") -> Iterator[tuple[str, str]]:
    """Yield the texts at any depth of a JSON value, each with the nearest key above it."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _texts(inner, name if not key.endswith("_implementation") else key)
    elif isinstance(value, list):
        for inner in value:
            yield from _texts(inner, key)
    elif isinstance(value, str):
        yield key, value


def _is_path(text: str) -> bool:
    """Return whether opening a text could find a file. A relative path would begin in the working directory."""
    return text.startswith(("/", "~")) or ".." in text.split("/") or is_uri(text) or os.path.isfile(text)
