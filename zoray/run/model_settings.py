"""The settings in a base model's config.json that change its outputs, such as `rope_theta`. No weight tells them.

A ledger records a digest of how the file spells them, and the values that transformers makes of that. The same spelling
passes with any version of transformers, and another one if it gives the same values. Comparing needs no transformers,
whose import would stall the coordinator.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from zoray.model.weights.quiet import quiet
from zoray.model.weights.source import read_config
from zoray.schema.replica_keys import SourceKeys

_UNRECORDED = re.compile(
    r"""
    _.* | .*name_or_path | (transformers|unsloth).* | auto_map  # where the file came from
    | (torch_)?dtype | use_cache | return_dict | output_(attentions|hidden_states|router_logits)  # the run sets these
    | id2label | label2id | num_labels | problem_type | (bos|eos)_token_id | task_specific_params
    | .*(dropout|pdrop|layerdrop).* | initializer_range | gradient_checkpointing  # unused in evaluation mode
    | architectures | tie_word_embeddings | ignore | modules_to_not_convert | llm_int8_skip_modules  # the weights tell
    """,
    re.VERBOSE,
)

_UNDECLARED = {"is_causal", "sliding_window", "attention_chunk_size"}
"""Settings that transformers follows also if the model's class has no default for them."""


def read_settings(config: SourceKeys) -> str:
    """Return the model's settings as JSON. They stay text, because some are infinite, and a header cannot be."""
    spelled = json.dumps(_recorded(read_config(config)), sort_keys=True)
    try:
        values = _with_defaults(spelled)
    except Exception:  # the model has code of its own
        values = json.loads(spelled)
    settings = {"spelling": hashlib.sha256(spelled.encode()).hexdigest()[:16], "values": values}
    return json.dumps(settings, sort_keys=True, separators=(",", ":"))


def changed_settings(before: str, now: str) -> list[str]:
    """Describe each difference between two results of `read_settings`. An empty one is unknown, and has none."""
    if not before or not now:
        return []
    try:
        old = json.loads(before)
        new = json.loads(now)
        return [] if old["spelling"] == new["spelling"] else list(_differences(old["values"], new["values"]))
    except (AttributeError, KeyError, TypeError, ValueError):  # a guest may send anything
        return ["the record of the settings is malformed"]


def _recorded(settings: Mapping[Any, Any]) -> dict[str, Any]:
    return {
        str(key): _recorded(value) if isinstance(value, dict) else value
        for key, value in settings.items()
        if not _UNRECORDED.fullmatch(str(key))
    }


def _with_defaults(text: str) -> dict[str, Any]:
    """Return all settings, as the installed transformers would write them."""
    from transformers import CONFIG_MAPPING

    settings = json.loads(text, object_hook=lambda part: float(part["__float__"]) if "__float__" in part else part)
    with quiet():
        loaded = CONFIG_MAPPING[settings["model_type"]].from_dict(settings)
    return _recorded(json.loads(loaded.to_json_string(use_diff=False)))


def _differences(old: Mapping[str, Any], new: Mapping[str, Any], path: str = "") -> Iterator[str]:
    """Yield the differences. A key that only one side has is some tool's remark, unless transformers looks for it."""
    keys = (old.keys() & new.keys()) | _UNDECLARED
    if "rope_type" in keys:
        keys = (old.keys() | new.keys()) - {"type"}  # the earlier name of rope_type
    for key in sorted(keys):
        was = old.get(key)
        value = new.get(key)
        if key == "pad_token_id" and None in (was, value):
            continue  # models that compute with it, as RoBERTa does, always have one
        if isinstance(was, dict) and isinstance(value, dict):
            yield from _differences(was, value, f"{path}{key}.")
        elif was != value:
            yield f"{path}{key} is {value!r}, not {was!r}"
