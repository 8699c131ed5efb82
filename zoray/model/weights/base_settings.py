"""Gives an export the base model's own files, changed only where the run has changed something.

transformers saves settings in the spelling of its own version. Other readers of the base model, such as transformers 4,
would silently use defaults for `rope_parameters`, and do not know the class `TokenizersBackend`. It also saves no
processor, and none of the tensors that it has not loaded.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from zoray.errors import shorten
from zoray.model.weights.quiet import quiet
from zoray.model.weights.shards import save_in_shards
from zoray.model.weights.source import find, matching_files, model_file, read_config, tokenizer_keys, weight_files
from zoray.model.weights.stored_tensors import Places
from zoray.schema.replica_keys import ModelKeys
from zoray.system import presence

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

_TOKENIZER_CONFIG = "tokenizer_config.json"

_TOKENIZER_FILES = (
    _TOKENIZER_CONFIG,
    "tokenizer.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
)

_ORIGIN_KEYS = ("transformers_version", "_name_or_path")
"""Keys that tell how the base model's file was made. Readers choose workarounds by the version."""

_SAMPLE = " Hello,  wörld!\n\n1234 it's 世界"

_PROCESSOR_FILES = [
    "*processor_config.json",
    "audio_tokenizer_config.json",
    "chat_template.json",
    "tekken.json",
    "tokenizer.model.*",
    "*.model",
    "*.tiktoken",
    "*processing_*.py",
]


def save_model(config: ModelKeys, model: PreTrainedModel, folder: Path, shard_size: str) -> list[str]:
    """Save a model with its base model's config.json and generation_config.json. Return notes for the user.

    The model may lose its weights.
    """
    from transformers import GenerationConfig

    generation = model_file(find(config, weights=False), "generation_config.json") if model.can_generate() else None
    if generation is not None:
        # transformers refuses to save some that it loads.
        model.generation_config = GenerationConfig()  # type: ignore[no-untyped-call]
    save_in_shards(model, folder, shard_size)
    if generation is not None:
        shutil.copyfile(generation, folder / "generation_config.json")
    return _respell_config(config, folder)


def _respell_config(config: ModelKeys, folder: Path) -> list[str]:
    """Replace the saved config.json by the base model's with the run's changes, as far as that means the same."""
    from transformers import AutoConfig

    load_saved = partial(AutoConfig.from_pretrained, folder, trust_remote_code=config.trust_remote_code)
    path = folder / "config.json"
    saved = json.loads(path.read_bytes())
    wanted = load_saved()
    stored = read_config(config)
    base = AutoConfig.from_pretrained(**find(config, weights=False))
    if base.model_type != wanted.model_type:  # the run has only the language model of a multimodal one
        stored = {**stored.get("text_config", stored), "model_type": wanted.model_type}
        base = base.get_text_config()
    stored.pop("_name_or_path", None)
    _write_json(path, _with_changes(stored, base, wanted))
    differing = _differences(load_saved().to_dict(), wanted.to_dict())
    if not differing:
        return []
    _write_json(path, saved)
    return [f"the base model's config.json cannot express {shorten(differing)}: load the export with transformers 5"]


def _with_changes(stored: Mapping[str, Any], base: PreTrainedConfig, wanted: PreTrainedConfig) -> dict[str, Any]:
    """Return the JSON that `base` was loaded from, with the values in which `wanted` differs from it."""
    from transformers import PreTrainedConfig

    before = base.to_dict()
    after = wanted.to_dict()
    settings = {key: value for key, value in stored.items() if key in after or key not in before}
    for key, value in after.items():
        if key in _ORIGIN_KEYS or value == before.get(key):
            continue
        old_part = vars(base).get(key)
        new_part = vars(wanted).get(key)
        if isinstance(old_part, PreTrainedConfig) and isinstance(new_part, PreTrainedConfig):
            if isinstance(stored.get(key), dict):
                settings[key] = _with_changes(stored[key], old_part, new_part)
            elif key == "text_config":  # some files have its keys at the top
                settings = _with_changes(settings, old_part, new_part)
        elif key == "layer_types" and stored.get(key):
            settings[key] = stored[key][: len(value)]  # the types have other names in other versions
        elif key == "dtype":
            names = [name for name in ("dtype", "torch_dtype") if name in stored]
            settings |= dict.fromkeys(names or ("dtype", "torch_dtype"), value)
        else:
            aliases = [alias for alias, name in wanted.attribute_map.items() if name == key and alias in stored]
            settings |= dict.fromkeys([key, *aliases], value)
    if "num_labels" in settings:
        settings["num_labels"] = wanted.num_labels
    return settings


def _differences(first: Mapping[str, Any], second: Mapping[str, Any]) -> list[str]:
    """Return the keys in which two configurations compute differently. A reader chooses the dtype itself."""
    keys = []
    for key in sorted((first.keys() | second.keys()) - {*_ORIGIN_KEYS, "dtype"}, key=str):
        if isinstance(first.get(key), dict) and isinstance(second.get(key), dict):
            keys += [f"{key}.{inner}" for inner in _differences(first[key], second[key])]
        elif first.get(key) != second.get(key):
            keys.append(key)
    return keys


def save_tokenizer(config: ModelKeys, tokenizer: PreTrainedTokenizerBase, folder: Path) -> list[str]:
    """Save the base model's tokenizer files, with the tokenizer's present chat template. Return notes for the user."""
    tokenizer("")  # Removes the truncation and padding of earlier calls from the tokenizer's state.
    tokenizer.save_pretrained(folder)
    saved = json.loads((folder / _TOKENIZER_CONFIG).read_bytes())
    origin = tokenizer_keys(config)
    files = matching_files(origin, [*_TOKENIZER_FILES, *tokenizer.vocab_files_names.values()])
    settings_file = next((file for file in files if file.name == _TOKENIZER_CONFIG), None)
    stored: dict[str, Any] = {} if settings_file is None else json.loads(settings_file.read_bytes())
    template: Any = tokenizer.chat_template
    if template and ("chat_template" in stored or not matching_files(origin, ["chat_template.jinja"])):
        is_named = isinstance(template, dict)
        named = [{"name": name, "template": text} for name, text in template.items()] if is_named else None
        stored["chat_template"] = named or template
    # transformers may choose the class by the model's name or type, and an adapter's folder has neither.
    own_class = saved["tokenizer_class"].replace("TokenizersBackend", "PreTrainedTokenizerFast")
    candidates = [stored | {"tokenizer_class": own_class}]
    if "tokenizer_class" in stored or presence.exists(folder / "config.json"):
        candidates.insert(0, stored)
    with TemporaryDirectory() as temporary:
        trial = Path(temporary)
        shutil.copytree(folder, trial, ignore=shutil.ignore_patterns("*.safetensors"), dirs_exist_ok=True)
        for settings in candidates:
            _put_tokenizer(files, settings, trial)
            if _is_same_tokenizer(config, tokenizer, trial):
                _put_tokenizer(files, settings, folder)
                return []
    return ["the base model's tokenizer files give other tokens in this folder: load it with transformers 5"]


def _put_tokenizer(files: list[Path], settings: Mapping[str, Any], folder: Path) -> None:
    for file in files:
        shutil.copyfile(file, folder / file.name)
    _write_json(folder / _TOKENIZER_CONFIG, settings)


def _is_same_tokenizer(config: ModelKeys, tokenizer: PreTrainedTokenizerBase, folder: Path) -> bool:
    """Return whether a folder gives a tokenizer with the same tokens and the same chat template."""
    from transformers import AutoTokenizer

    def described(one: PreTrainedTokenizerBase) -> tuple[object, ...]:
        return one(_SAMPLE)["input_ids"], one.get_vocab(), one.special_tokens_map, one.chat_template

    try:
        with quiet():
            loaded = AutoTokenizer.from_pretrained(folder, trust_remote_code=config.trust_remote_code)
    except Exception:  # whatever a wrong class makes of the files
        return False
    return described(loaded) == described(tokenizer)


def _write_json(path: Path, settings: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(settings, indent=2) + "\n")


def copy_processor(config: ModelKeys, folder: Path) -> None:
    """Copy the processor's files, and the vocabularies that converters read. Files that are there already stay."""
    # A processor would prefer this file to the template that the run has named.
    outdated = {"chat_template.json"} if getattr(config.task, "chat_template", None) else set()
    kept = matching_files(tokenizer_keys(config), _PROCESSOR_FILES) if config.tokenizer_copy else []
    for file in (*kept, *matching_files(config, _PROCESSOR_FILES)):
        if file.name not in outdated and not presence.exists(folder / file.name):
            shutil.copyfile(file, folder / file.name)


def unloaded_names(config: ModelKeys, model: Any) -> list[str]:
    """Return the checkpoint's tensors for which a plain model has no place, such as those for speculative decoding.

    The report of `from_pretrained` would not do: it has other names, and lacks those that the class expects to skip.
    """
    from transformers.modeling_utils import load_state_dict

    places = Places(model, getattr(model, "_weight_conversions", None))
    stored = (name for file in weight_files(config) for name in load_state_dict(str(file), map_location="meta"))
    return [name for name in stored if places.find(name)[0] is None]


def copy_tensors(config: ModelKeys, names: Collection[str], folder: Path) -> None:
    """Add tensors of the checkpoint, as they are stored, to the last weight file of a saved model."""
    from transformers.modeling_utils import load_state_dict

    files = sorted(folder.glob("*.safetensors"))
    missing = set(names)
    for file in files:
        with safe_open(file, "pt") as saved:
            missing -= set(saved.keys())
    if not missing:
        return
    tensors: dict[str, torch.Tensor] = {}
    for file in weight_files(config):
        stored = load_state_dict(str(file))
        tensors |= {name: stored[name].clone(memory_format=torch.contiguous_format) for name in missing & stored.keys()}
    extended = files[-1].with_suffix(".new")
    save_file(load_file(files[-1]) | tensors, extended, {"format": "pt"})
    extended.replace(files[-1])
    index_file = folder / "model.safetensors.index.json"
    if presence.exists(index_file):
        index = json.loads(index_file.read_bytes())
        index["weight_map"] |= dict.fromkeys(tensors, files[-1].name)
        index["metadata"]["total_size"] += sum(tensor.nbytes for tensor in tensors.values())
        index_file.write_text(json.dumps(index, indent=2, sort_keys=True) + "\n")
