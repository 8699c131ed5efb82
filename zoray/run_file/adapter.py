"""Fills in the keys of a run that continues an adapter: its base model, and its form.

So `model` is always a base model in a run's config.yaml. Replicas and guests never follow the name in the adapter.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from zoray.errors import ConfigError, ModelError, shorten
from zoray.model.weights.adapter_source import AdapterSettings, adapter_settings, foreign_keys, is_adapter
from zoray.model.weights.source import find, is_path
from zoray.run_file.uploads import as_submitted
from zoray.run_file.yaml12 import Document
from zoray.schema.replica_keys import AdapterKeys
from zoray.system.files import is_uri, shown

_log = logging.getLogger(__name__)


def follow_adapter(document: Document, folders: Sequence[Path]) -> None:
    """Complete a new run whose `model` or `from_adapter` names an adapter. Relative paths begin in the folders.

    Raises:
        ConfigError: Its base model is not here, or the run file gives it another form.
        ModelError: It cannot be continued.
    """
    data = document.data
    keys = _named(document, "from_adapter", "from_adapter_revision")
    if keys is None:
        keys = _named(document, "model", "revision")
        if keys is None or data.get("from_adapter") is not None or not is_adapter(keys):
            return
        keys = replace(keys, revision=data.get("from_adapter_revision") or keys.revision)
        data.update(from_adapter=keys.model, from_adapter_revision=keys.revision, model=None, revision=None)
    if data.get("trainable") in (None, "lora"):
        data["trainable"] = {"lora": {}}
    try:
        find(keys, weights=False)
    except ModelError:
        if data.get("model") is None:
            raise
        return  # only the cluster may have it; otherwise the run reports it
    settings = adapter_settings(keys)
    _fill_in_base(document, settings, folders)
    if isinstance(data["trainable"], dict) and isinstance(data["trainable"].get("lora"), dict):
        _fill_in_form(document, settings)
    names = (keys.model, str(data["model"]))
    _log.warning("the run continues the adapter %s, on %s", *(shown(as_submitted(name)) for name in names))
    if foreign := foreign_keys(keys):
        _log.warning("these settings of the adapter are not peft's, and are ignored: %s", shorten(foreign))
    if settings.lora_dropout:
        _log.warning("the adapter's lora_dropout of %g is not used: passes have no dropout", settings.lora_dropout)


def _named(document: Document, key: str, revision_key: str) -> AdapterKeys | None:
    name = document.data.get(key)
    revision = document.data.get(revision_key)
    if not isinstance(revision, str | None):
        revision = document.spellings.get((revision_key,), str(revision))
    return AdapterKeys(name, revision, trust_remote_code=False) if name and isinstance(name, str) else None


def _fill_in_base(document: Document, settings: AdapterSettings, folders: Sequence[Path]) -> None:
    data = document.data
    base = settings.base_model_name_or_path
    if data.get("model") is None:
        places = (folder / os.path.expanduser(base) for folder in folders)
        local = next((os.path.abspath(place) for place in places if os.path.isdir(place)), None)
        if not base or (is_path(base) and not is_uri(base) and local is None):
            what = f"The adapter's base model {base!r} is not here." if base else "The adapter names no base model."
            advice = f"Name both: model=BASE from_adapter={data['from_adapter']}."
            raise ConfigError(what, where=document.where(("model",)), advice=advice)
        data["model"] = local or base
    elif base and Path(base).name != Path(str(data["model"])).name:
        _log.warning("the adapter was trained on %r; on a model with other weights it gives other outputs", base)
    if data["model"] == base and data.get("revision") is None:
        data["revision"] = settings.revision


def _fill_in_form(document: Document, settings: AdapterSettings) -> None:
    """Describe the adapter in `trainable.lora`, for estimates and limits. Its own settings make the layers."""
    lora: dict[str, Any] = document.data["trainable"]["lora"]
    largest_rank = max([settings.r, *settings.rank_pattern.values()])
    for name, value in {"r": largest_rank, "lora_alpha": max(1, round(settings.lora_alpha))}.items():
        if lora.get(name) not in (None, value, getattr(settings, name)):
            what = f"trainable.lora.{name} is {lora[name]!r}, and the adapter that the run continues has {value}."
            advice = f"Set it to {value}. For a new adapter, merge this one into its base model, and name that."
            raise ConfigError(what, where=document.where(("trainable", "lora", name)), advice=advice)
        lora[name] = value
    targets = settings.target_modules
    if not isinstance(targets, str):
        targets = sorted([*(targets or ()), *(settings.target_parameters or ())]) or None
    if lora.get("target_modules") not in (None, targets):
        _log.warning("trainable.lora.target_modules has no effect: the adapter keeps its layers, %r", targets)
    lora["target_modules"] = targets
