"""The settings in a base model's generation_config.json that a run has not generated with.

`do_sample=False` does not turn these off. So with them, an export would write other completions than were scored.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from zoray.data.prompting import base_generation
from zoray.generation.settings import ALWAYS_OFF, FORCED_END, OFF_IN_SAMPLERS, OFF_WITH_ENCODER
from zoray.ledger.header import Header
from zoray.model.weights.seq2seq import is_seq2seq
from zoray.model.weights.source import find, model_file, read_config
from zoray.schema import RunConfig
from zoray.system import presence

_FILE = "generation_config.json"

_OF_BEAMS = ("num_return_sequences", "length_penalty", "early_stopping", "num_beam_groups", "diversity_penalty")
"""Settings that transformers refuses, or warns of, without beams."""


def turned_off(config: RunConfig, header: Header) -> dict[str, Any]:
    """Return the arguments of `generate` that undo what the base model sets, and the run does not use."""
    off = ALWAYS_OFF | (OFF_WITH_ENCODER if is_seq2seq(config.model_keys) else {})
    return _of_base(config, off) | off_in_sampler(config, header)


def off_in_sampler(config: RunConfig, header: Header) -> dict[str, Any]:
    """Return those that only a run on rewards needs, if it samples with vLLM or with Zoray's own decoder."""
    has_sampler = config.task.engine_name == "vllm" or (config.reward_names and header.get("packed"))
    return _of_base(config, OFF_IN_SAMPLERS) if has_sampler else {}


def has_own_settings(config: RunConfig, header: Header) -> bool:
    """Return whether the run has generated with settings that change a greedy completion."""
    used = _of_base(config, OFF_IN_SAMPLERS).keys() - turned_off(config, header).keys()
    return bool(used - {FORCED_END})


def _of_base(config: RunConfig, off: Mapping[str, Any]) -> dict[str, Any]:
    has_file = model_file(find(config.model_keys, weights=False), _FILE) is not None
    base = base_generation(config) if has_file else read_config(config.model_keys)
    return {name: value for name, value in off.items() if base.get(name) not in (None, value, [])}


def generation_note(config: RunConfig, header: Header) -> str:
    """Return the sentence that names these arguments, or an empty text if there are none."""
    arguments = ", ".join(f"{name}={value}" for name, value in turned_off(config, header).items())
    what = f"The base model's {_FILE} has settings that Zoray generates without. For the same completions and scores"
    return arguments and f"{what}, give `generate` the arguments `do_sample=False, {arguments}`."


def remove_unused(config: RunConfig, header: Header, folder: Path) -> list[str]:
    """Take these settings out of the export of a run that is scored by its completions. Return a line about that."""
    path = folder / _FILE
    names = list(turned_off(config, header)) if config.task.generates and presence.exists(path) else []
    if not names:
        return []
    # With `_from_model_config`, transformers may go back to the values of config.json.
    removed = {*names, *_OF_BEAMS, "_from_model_config"}
    settings = {name: value for name, value in json.loads(path.read_bytes()).items() if name not in removed}
    path.write_text(json.dumps(settings, indent=2) + "\n")
    return [f"the export's {_FILE} lacks the base model's {', '.join(names)}, which the run has not used"]
