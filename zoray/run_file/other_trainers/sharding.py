"""What the settings of DeepSpeed and FSDP become: sharded weights, which may be offloaded."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from zoray.run_file.other_trainers.source import Advice, GivenKeys, is_on, mapping

_WHOLE = "Each replica has all weights. The key memory shards them, if they do not fit (docs/shards.md)."

_OFFLOADING = ("offload_params", "cpu_offload")


def deepspeed(value: Any, source: GivenKeys) -> Advice:
    """Advise on a configuration of DeepSpeed, of which only the third stage shards the weights."""
    if not is_on(value):
        return Advice()
    if (settings := _settings(value, source)) is not None:
        zero = mapping(settings.get("zero_optimization"))
        is_offloaded = is_on(mapping(zero.get("offload_param")).get("device"))
        return _sharded(source, is_offloaded) if str(zero.get("stage")) == "3" else Advice(note=_WHOLE)
    name = str(value).lower()
    stages = re.findall(r"(?:z|zero|stage|ds)[-_]?([0-3])", name)
    if not stages:
        return Advice({}, f"The file cannot be read, and may ask for ZeRO-3. {_WHOLE}", "to do")
    return _sharded(source, "offload" in name) if stages[-1] == "3" else Advice(note=_WHOLE)


def fsdp(value: Any, source: GivenKeys) -> Advice:
    """Advise on `fsdp` and `fsdp_config`, which together say what is sharded."""
    if not is_on(value):
        return Advice()
    given = {**source.data, **(_settings(source.get("fsdp_config"), source) or {})}
    settings = {str(name).removeprefix("fsdp_"): setting for name, setting in given.items()}
    words = " ".join(str(settings.get(name)) for name in ("fsdp", "sharding_strategy")).lower()
    if "no_shard" in words and "full_shard" not in words:
        return Advice(note=_WHOLE)
    return _sharded(source, "offload" in words or any(is_on(settings.get(name)) for name in _OFFLOADING))


def is_sharded(source: GivenKeys) -> bool:
    """Return whether the run gets `memory.kind: zero3`, by a key of ours or of theirs."""
    if kind := mapping(source.data.get("memory")).get("kind"):
        return bool(kind == "zero3")
    advised = [
        deepspeed(source.get("deepspeed"), source),
        fsdp(source.get("fsdp") or source.get("fsdp_config"), source),
    ]
    return any(advice.write for advice in advised)


def _settings(value: object, source: GivenKeys) -> Mapping[str, Any] | None:
    """Return settings that are written out, or in a JSON file here or beside the run file; None if there are none."""
    for folder in (Path(), source.path.parent) if isinstance(value, str) else ():
        with suppress(OSError, ValueError):
            return mapping(json.loads((folder / str(value)).read_bytes()))
    return value if isinstance(value, dict) else None


def _sharded(source: GivenKeys, is_offloaded: bool) -> Advice:
    memory = mapping(source.data.get("memory"))
    has_vllm = is_on(source.get("use_vllm")) and source.method.generates and not source.is_quantized
    if memory.get("kind"):
        return Advice({}, f"By the key memory, the replicas are of the kind {memory['kind']}.", "to do")
    if has_vllm or source.task.get("engine") == "vllm":
        what = "The weights are not sharded, because vLLM places them itself. `zoray plan` says whether they fit."
        return Advice({}, f"{what} For shards, leave vLLM out, and set memory.kind to zero3.", "to do")
    if source.data.get("trainable") == "scales" or source.get("trainer") == "qzo":
        return Advice({}, "Trained scales cannot be sharded. If they do not fit, set memory.kind to streamed.", "to do")
    write = {"memory.kind": "zero3", "memory.shards": memory.get("shards") or 2}
    offload = {"memory.offload": "cpu"} if is_offloaded else {}
    return Advice(write | offload, "`zoray plan` says how many shards the model needs.", "to do")
