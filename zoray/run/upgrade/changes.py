"""What the keys of a run from release 0.2.0 to 0.10.0 mean in today's keys.

Release 0.10.0 has format 10. The earlier ones recorded no `format`. They numbered their rules for data and for models,
and left some defaults out.

| release       | 0.2.0 | bdb4d72 | 0.3.0 | 0.4.0 | 0.5.0 | 0.6.0 | 0.7.0, 0.8.0 | 0.9.0 |
| `data_rules`  | none  | 2       | 3     | 4     | 5     | 6     | 6            | 7     |
| `model_rules` | none  | 2       | 3     | 3     | 4     | 5     | 6            | 7     |
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, get_args

from zoray.data.labels import label_key
from zoray.ledger.header import Header
from zoray.schema.prompt import MASK
from zoray.schema.tasks.base import Oddity
from zoray.schema.traits import Trait
from zoray.system.release import FORMAT

_RULES = ("data_rules", "model_rules")

MODEL_TRAITS = {
    1: (Trait.LIBRARY_INITIALIZATION, Trait.DECODER_ALONE, Trait.QUANTIZED_HEAD),
    2: (Trait.CAUSAL_CLASS, Trait.PEFT_TARGETS, Trait.TOWERS_BY_NAME, Trait.LISTED_BLOCKS),
    3: (Trait.PLAIN_EXPERTS, Trait.STORED_FORMAT),
    4: (Trait.LIBRARY_READING, Trait.ANY_LAYERS),
    5: (Trait.MISREAD_CHECKPOINT, Trait.UNRESIZED_EMBEDDINGS, Trait.DIGEST_BY_INDEX),
    6: (Trait.SEEDED_HEAD,),
}
"""The traits of runs, by the last `model_rules` that had them."""

_DATA_TRAITS = {
    1: (Trait.DOUBLE_BOS,),
    2: (Trait.UNRECORDED_CHATS, Trait.SEPARATE_CHOICES, Trait.STRIPPED_COMPLETIONS, Trait.SPACED_WORDS),
    3: (Trait.SPACED_ANSWERS, Trait.REPEATED_FRAMES, Trait.WHOLE_PRIVATE_HEAD),
    4: (Trait.REPEATED_PROMPT,),
    5: (Trait.UNWHITENED_PROBE, Trait.LINEAR_PROGRESS),
}
"""The traits of runs, by the last `data_rules` that had them."""

_FIRST_RULES_OF_TRAINABLE = {"head": 2, "calibrated": 4, "scales": 4}
"""The `model_rules` from which each of these values of `trainable` is a name, and no pattern."""

_MOST_DEFAULT_STEPS = 1000
"""The limit that the default of `max_steps` had."""

_UNWRITTEN = {
    "spsa": {"estimator": "spsa", "find_rate": False, "delay": 0},
    "backprop": {"optimizer": "muon", "loss": "likelihood", "warmup_steps": 0, "warmup_ratio": 0.0, "delay": 0},
}
"""The values that were left out of config.yaml and of the ledger, for each estimator."""


def upgrade(recorded: Mapping[str, Any], header: Header | None, stored_format: object = None) -> dict[str, Any]:
    """Return the keys that say in today's form what a stored run has done.

    Args:
        recorded: The run's keys. Like the result, they are flat, as in `task.max_length`.
        header: The header of its ledger, as it is stored.
    """
    changes = _to_format_10(recorded, header) if stored_format is None else {}
    keys = {**recorded, **changes}
    if keys.get("task.kind") in ("causal_lm", "generation"):
        changes["inherited.traits"] = [*(keys.get("inherited.traits") or ()), Trait.MERGED_ANSWERS.value]
        noise_keys = _noise_keys(header) if "privacy.epsilon" in keys and header else None
        changes["inherited.noise_keys"] = keys.get("inherited.noise_keys") or noise_keys
    elif keys.get("trainable") in ("head", "core") and "privacy.epsilon" not in keys:  # a header says "core"
        changes["inherited.traits"] = [*(keys.get("inherited.traits") or ()), Trait.RANDOM_PROBE_ROWS.value]
        changes["inherited.noise_keys"] = None
    return changes


def _to_format_10(recorded: Mapping[str, Any], header: Header | None) -> dict[str, Any]:
    data_rules, model_rules = (rules if type(rules := recorded.get(name)) is int else 1 for name in _RULES)
    unwritten = dict(_UNWRITTEN.get(str(recorded.get("estimator", "spsa")), {}))
    is_private = "privacy.epsilon" in recorded
    if is_private:
        unwritten["privacy.parts"] = 1
    if recorded.get("quantization.bits") == 4 and model_rules < 4:
        unwritten["quantization.type"] = "fp4"
    if recorded.get("task.eval_share") and data_rules < 7:
        unwritten["task.split_by"] = "row"
    if header and (classes := _classes_in_other_order(header, data_rules)) and "task.label_words" not in recorded:
        unwritten["task.labels"] = classes
    if "task.label_words" in recorded and not is_private and _had_default_examples(recorded, header, model_rules):
        unwritten["task.examples"] = 4
    changes = {name: value for name, value in unwritten.items() if recorded.get(name) is None}

    trainable = recorded.get("trainable")
    if isinstance(trainable, str) and model_rules < _FIRST_RULES_OF_TRAINABLE.get(trainable, 0):
        changes["trainable"] = f"(?:{trainable})"
    traits = [*_traits(MODEL_TRAITS, model_rules), *_traits(_DATA_TRAITS, data_rules)]
    if recorded.get("method") == "grouped" and recorded.get("directions_per_pass") in (1, 2, 4):
        traits.append(Trait.BATCH_FOR_EACH_PASS.value)
    noise_keys = _noise_keys(header) if is_private and header else None
    if traits or noise_keys:
        changes |= {"inherited.traits": traits, "inherited.noise_keys": noise_keys}
    return changes


def upgrade_config(keys: dict[str, Any], header: Header | None) -> None:
    """Apply `upgrade` to the unchecked content of a config.yaml."""
    stored_format = keys.get("format")
    sections = {name: section for name, section in keys.items() if isinstance(section, dict)}
    flat = {f"{name}.{key}": value for name, section in sections.items() for key, value in section.items()}
    for name, value in upgrade(keys | flat, header, stored_format).items():
        section, _, key = name.rpartition(".")
        if section:
            keys[section] = (keys.get(section) or {}) | {key: value}
        else:
            keys[key] = value
    keys["format"] = FORMAT
    if isinstance(task := keys.get("task"), dict):
        task["accept"] = list(get_args(Oddity))  # it has trained on them
    if stored_format is not None:
        return
    for name in _RULES:
        keys.pop(name, None)
    if isinstance(task := keys.get("task"), dict):
        task["score_trained_rows"] = True  # its evaluations have counted them
    if keys.get("num_train_epochs") is None and keys.get("max_steps") == _MOST_DEFAULT_STEPS:
        keys["expected_examples"] = None  # it is where counting stopped, and the run's length is no epoch
    keys.setdefault("load_best_model_at_end", False)


def upgraded_mathematics(header: Header) -> dict[str, Any]:
    """Apply `upgrade` to the keys in a ledger's header."""
    recorded = header["mathematics"]
    kept = {name: value for name, value in recorded.items() if name not in _RULES}
    return kept | upgrade(recorded, header, header.get("format"))


def _traits(table: Mapping[int, tuple[Trait, ...]], rules: int) -> list[str]:
    return [trait.value for last, traits in table.items() if rules <= last for trait in traits]


def _had_default_examples(recorded: Mapping[str, Any], header: Header | None, model_rules: int) -> bool:
    """Return whether the prompts of a run with label words began with a linear probe's few-shot examples."""
    if header and "prompt" in header:  # from release 0.7.0 on
        return True
    is_probe = recorded.get("trainable") in (("core", "head") if model_rules > 1 else ("core",))
    return is_probe and not MASK.search(str(recorded.get("task.prompt")))  # a masked model got none


def _classes_in_other_order(header: Header, data_rules: int) -> list[str] | None:
    """Return the classes of a run's head, if today's code may find others in its data, or order them otherwise."""
    labels = header["labels"]
    id2label = {int(number): name for number, name in (labels["id2label"] or {}).items()}
    names = [id2label.get(number, str(number)) for number in range(labels["num_labels"] or 0)]
    if data_rules == 1:  # each spelling was a class, and whole numbers were the numbers of classes
        return names
    is_sorted_by_spelling = names == sorted(names) != sorted(names, key=label_key)
    return names if data_rules < 7 and is_sorted_by_spelling else None


def _noise_keys(header: Header) -> str:
    """Return the text from which the stored run has derived the names of its sums, and so their noise."""
    keys = {name: value for name, value in header["mathematics"].items() if name != "privacy.parts"}
    if "model_rules" in keys:
        keys["model_rules"] = min(keys["model_rules"], 3)
    return json.dumps(keys, sort_keys=True)
