"""The files of the `peft` adapter that a run continues, and whether it is one that can be continued.

Importing this module needs neither torch nor peft.
"""

from __future__ import annotations

import filecmp
import json
import logging
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import fields
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field, PositiveInt, ValidationError

from zoray.errors import ModelError, reason
from zoray.model.weights.bucket import ADAPTER_CONFIG
from zoray.model.weights.source import WEIGHTS, about, digest_of, find, model_file, needs_download, weight_files
from zoray.schema.replica_keys import AdapterKeys, ModelKeys, SourceKeys
from zoray.system.files import shown

_log = logging.getLogger(__name__)

MERGE = "Merge it into its base model (peft's merge_and_unload), save that with its tokenizer, and name it as model."

_WEIGHT_FILES = ("adapter_model.safetensors", "adapter_model.bin")

_WITHOUT_EFFECT = (
    "auto_mapping eva_config fan_in_fan_out inference_mode megatron_core peft_version qalora_group_size "
    "runtime_config task_type"
)
"""Settings that do not change what a saved adapter computes. Any other one of peft's must be off."""

_PLAIN_VALUES: dict[str, tuple[object, ...]] = {
    "peft_type": ("LORA",),
    "bias": ("none",),
    "init_lora_weights": (True, "gaussian", "eva", "orthogonal"),  # the others change the base weights
}

_METHODS = {"use_dora": "DoRA", "use_qalora": "QA-LoRA", "alora_invocation_tokens": "aLoRA"}


class AdapterSettings(BaseModel):
    """The keys of adapter_config.json that a run follows. A dump has those that make the layers."""

    r: PositiveInt = 8
    lora_alpha: int | float = Field(8, gt=0, lt=float("inf"))
    use_rslora: bool = False
    rank_pattern: dict[str, PositiveInt] = {}
    alpha_pattern: dict[str, int | float] = {}
    target_modules: str | list[str] | None = None
    target_parameters: list[str] | None = None
    exclude_modules: str | list[str] | None = None
    layers_to_transform: int | list[int] | None = None
    layers_pattern: str | list[str] | None = None
    ensure_weight_tying: bool = False
    modules_to_save: list[str] = Field([], exclude=True)
    trainable_token_indices: list[int] | dict[str, list[int]] = Field([], exclude=True)
    lora_dropout: float = Field(0.0, exclude=True)
    base_model_name_or_path: str = Field("", exclude=True)
    revision: str | None = Field(None, exclude=True)


def is_adapter(keys: SourceKeys) -> bool:
    """Return whether a folder has only an adapter, or a repository of the hub has one.

    Of such a repository, transformers too loads the adapter's base, and no weights that lie beside the adapter.
    """
    if not needs_download(keys):
        folder = Path(keys.model).expanduser()
        return os.path.exists(folder / ADAPTER_CONFIG) and not any(os.path.exists(folder / name) for name in WEIGHTS)
    from huggingface_hub import HfApi, try_to_load_from_cache

    is_cached = False
    try:
        is_cached = isinstance(try_to_load_from_cache(keys.model, ADAPTER_CONFIG, revision=keys.revision), str)
        files = HfApi().model_info(keys.model, revision=keys.revision, timeout=5).siblings
    except Exception:  # perhaps only the cluster reaches the hub; if not, loading the model says why
        return is_cached
    return any(file.rfilename == ADAPTER_CONFIG for file in files or ())


def leaves_adapter_out(keys: ModelKeys) -> bool:
    """Return whether an adapter lies beside the base model's weights, and the run loads only those."""
    from zoray.model.weights.schemes import corrects_library

    source = find(keys, weights=False)
    return corrects_library(keys) and all(model_file(source, name) for name in (ADAPTER_CONFIG, "config.json"))


def require_no_adapter(keys: ModelKeys) -> None:
    """Warn of an adapter beside the base model's weights, and refuse it if they are known to lack its training."""
    if keys.adapter_keys or not leaves_adapter_out(keys):
        return
    name = shown(keys.model)
    if _has_weights_of_adapters_base(keys):
        what = f"{name} has an adapter, and the weights of that adapter's base model: they are not merged."
        advice = f"To continue the adapter, add from_adapter={name}. To do without it, rename its {ADAPTER_CONFIG}."
        raise ModelError(what, where="model", advice=advice)
    text = "the adapter in %s is not used, only the weights beside it. If they are not merged, add from_adapter=%s"
    _log.warning(text, name, name)


def _has_weights_of_adapters_base(keys: ModelKeys) -> bool:
    """Return whether a local folder's adapter names a local base model with the same weight files."""
    folder = Path(keys.model).expanduser()
    try:
        base = Path(json.loads((folder / ADAPTER_CONFIG).read_bytes())["base_model_name_or_path"])
        return all(filecmp.cmp(file, base / file.name, shallow=False) for file in weight_files(keys))
    except (OSError, KeyError, TypeError, ValueError):
        return False


@contextmanager
def only_whole_weights(keys: ModelKeys) -> Iterator[None]:
    """Keep transformers from loading an adapter beside the base model during the block. It has no argument for that."""
    with ExitStack() as stack:
        if leaves_adapter_out(keys):
            from transformers.integrations import peft
            from transformers.models.auto import auto_factory

            name = "find_adapter_config_file"
            for module in (auto_factory, peft):
                stack.callback(setattr, module, name, getattr(module, name))
                setattr(module, name, lambda *_, **__: None)
        yield


def adapter_file(keys: AdapterKeys, name: str) -> Path | None:
    """Return the local path of one of the adapter's files, or None if it has no such file."""
    with about("from_adapter"):
        return model_file(find(keys), name)


def read_json(keys: AdapterKeys, name: str) -> dict[str, Any]:
    """Return one of the adapter's JSON files, or nothing if it has no such file."""
    path = adapter_file(keys, name)
    try:
        return {} if path is None else dict(json.loads(path.read_bytes()))
    except (TypeError, ValueError, RecursionError) as error:
        raise refusal(keys, f"its {name} is damaged: {reason(error)}", "Copy or download it again.") from error


def adapter_settings(keys: AdapterKeys) -> AdapterSettings:
    """Return an adapter's settings.

    Raises:
        ModelError: It is missing or damaged, or is not plain LoRA.
    """
    stored = {name: value for name, value in read_json(keys, ADAPTER_CONFIG).items() if value is not None}
    if not stored.get("peft_type"):
        raise refusal(keys, f"it has no {ADAPTER_CONFIG} with a peft_type", "Name an adapter that peft has saved.")
    foreign = foreign_keys(keys)
    for name in _unusual_keys(stored):
        if name not in foreign:
            setting = json.dumps({name: stored[name]})[1:-1]
            raise refusal(keys, f"it is {_METHODS.get(name, 'not plain LoRA')} ({setting:.80})", _way_out(stored))
    try:
        return AdapterSettings.model_validate(stored)
    except ValidationError as error:
        fault = error.errors()[0]
        raise refusal(keys, f"{fault['loc'][0]} in its {ADAPTER_CONFIG} is wrong", f"{fault['msg']}.") from error


def foreign_keys(keys: AdapterKeys) -> list[str]:
    """Return the settings that another trainer has added to an adapter's. peft ignores them.

    Raises:
        ModelError: A newer peft has saved the adapter, so a setting may be that of a new method.
    """
    stored = read_json(keys, ADAPTER_CONFIG)
    unusual = _unusual_keys(stored)
    if not unusual or "peft_type" in unusual:
        return []
    import peft

    known = {field.name for field in fields(peft.LoraConfig)}
    foreign = [name for name in unusual if name not in known]
    version = str(stored.get("peft_version"))
    doubtful = next((name for name in foreign if not name.startswith("unsloth")), None)
    if doubtful and _release(version) > _release(peft.__version__):
        fault = f"peft {version} has saved it with the setting {doubtful}, which peft {peft.__version__} does not know"
        advice = f"If that changes no output, delete it from {ADAPTER_CONFIG}. Otherwise, with that peft: {MERGE}"
        raise refusal(keys, fault, advice)
    return foreign


def _unusual_keys(stored: dict[str, Any]) -> list[str]:
    """Return the settings that a run does not follow, and whose values are not those of plain LoRA."""
    others = stored.keys() - {"peft_type", *AdapterSettings.model_fields, *_WITHOUT_EFFECT.split()}
    names = ("peft_type", *sorted(others))
    return [name for name in names if stored.get(name) and stored[name] not in _PLAIN_VALUES.get(name, ())]


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d{1,9}", version)[:2]]


def _way_out(stored: dict[str, Any]) -> str:
    """Return the advice for an adapter that is not plain LoRA. One that adds or awaits tokens cannot be merged."""
    if any(map(stored.get, ("num_virtual_tokens", "adapter_len", "alora_invocation_tokens", "arrow_config"))):
        return "peft cannot merge it either. Name its base model as model, without from_adapter, for a new adapter."
    return MERGE


def weight_file(keys: AdapterKeys) -> Path:
    """Return the file with the adapter's weights, or raise ModelError."""
    for name in _WEIGHT_FILES:
        if path := adapter_file(keys, name):
            return path
    raise refusal(keys, f"it has no {_WEIGHT_FILES[0]}", "Copy or download it again.")


def adapter_digest(keys: AdapterKeys | None) -> str:
    """Return a digest (hex) of the bytes of an adapter's two files, or an empty text for a run without one."""
    if keys is None:
        return ""
    return f"{digest_of(filter(None, [adapter_file(keys, ADAPTER_CONFIG), weight_file(keys)])):016x}"


def refusal(keys: AdapterKeys, fault: str, advice: str) -> ModelError:
    """Return the error for an adapter. It names no key, because `model` or `from_adapter` may have named it."""
    return ModelError(f"The adapter cannot be continued: {fault}.", where=keys.model, advice=advice).free_of_data()
