"""Finds the keys of a run file that Zoray does not have, with what to write in their place."""

from __future__ import annotations

import re
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel

from zoray._core.config.other_trainers.source import THEIR_SECTIONS, Advice, Source
from zoray._core.config.other_trainers.table import RULES, VALUE_RULES, advise, rule_for
from zoray._core.config.yaml12 import Document, Keys
from zoray._core.registry import OPTIMIZERS, TRAINABLES
from zoray._core.schema.defaults import GRPO_RUN_KEYS, GRPO_TASK_KEYS
from zoray._core.schema.memory import MemoryConfig, QuantizationConfig
from zoray._core.schema.names import meant
from zoray._core.schema.privacy import PrivacyConfig
from zoray._core.schema.run import RunConfig
from zoray._core.schema.sites import SiteConfig
from zoray._core.schema.tasks import TASKS, section_of, task_tag
from zoray._core.schema.trainables import CORE, LoraConfig, SubspaceConfig

REMOVED_KEYS = {
    "attn_implementation": "Leave it out: `transformers` chooses the attention.",
    "digest_every": "Leave it out: replicas spend 1 % of the time on comparing their weights.",
    "direction": "Leave it out: all directions are random signs.",
    "directions_per_batch": "Set method to fzoo: all directions of a step then share one batch.",
    "eval_on_start": "Leave it out: a run is evaluated at its start.",
    "head": "Leave it out: the faster way that is right for the model is found at the start.",
    "logging_steps": "Leave it out: every tenth step is logged.",
    "max_projected_gradient": "Leave it out: the default method limits its steps by itself.",
    "max_skipped_steps": "Leave it out: five steps in a row without a finite loss end a run.",
    "microbatches": "Raise per_direction_batch_size.",
    "per_device_eval_batch_size": "Leave it out: the batches of an evaluation follow from those of training.",
    "save_total_limit": "Leave it out: `zoray export --step` gives the weights of any step.",
    "signs": "Leave it out: the faster way that is right for the model is found at the start.",
    "split_signs": "Give a step as many passes as there are replicas: directions / directions_per_pass.",
    "start_timeout": "Leave it out: a run waits for machines as long as the cluster may still grow.",
    "estimator=one_sided": "Leave it out, and set method to fzoo for one-sided losses.",
    "memory.offload=nvme": "Leave it out: memory.nvme_path says it.",
    "task.answers": "It is called task.answer.",
    "task.dev_samples": "Name held-out data in task.eval.",
    "task.eval_samples": "Set max_eval_samples.",
    "task.k_shot": "Choose the rows in the data file.",
    "task.loss": "Leave it out: each kind of task has the loss that MeZO uses for it.",
    "task.num_labels": "Leave it out: it is found in the training data.",
    "task.prompt_column": "Write the column in braces: task.prompt='{column}'.",
    "task.sample_seed": "Choose the rows in the data file.",
    "task.train_samples": "Choose the rows in the data file.",
    "trainable.blocks": "Use full, bias_and_norm, a regular expression for names, or lora.",
    "trainable.core.r": "Give trainable.core.numbers: each layer gets a rank of its own.",
    "trainable.subspace.r": "Give trainable.subspace.numbers: each layer gets a rank of its own.",
    "trainable.prefix": "Use lora.",
    "trainable.sparse": "Use full, bias_and_norm, a regular expression for names, or lora.",
    "trainable.lora.bias": "Leave it out: only the adapters are trained.",
    "trainable.lora.init_lora_weights": "Leave it out.",
}
"""Advice for each `key` or `key=value` that only earlier releases had."""


class WrongKey(NamedTuple):
    """A key that must go.

    Attributes:
        what: The error.
        words: The advice, for the user.
        advice: The same advice, for finding the errors that remain when it is followed.
    """

    what: str
    words: str
    advice: Advice


def source_of(document: Document) -> Source:
    """Return the keys of a document, as the advice looks at them."""
    return Source(document.data, Path(document.source))


def is_ours(keys: Keys, source: Source) -> bool:
    """Return whether a key of `Source.values` may be right. Keys of a task of any kind count, until it is known."""
    *section, name = keys
    kind = source.task.get("kind")
    if not section:
        # A misspelled kind may be meant as `reward`.
        may_have_rewards = source.method == "GRPO" or (kind is not None and str(kind) not in TASKS)
        return name in RunConfig.model_fields or (name in GRPO_TASK_KEYS and may_have_rewards and bool(source.task))
    if section == ["task"]:
        of_any_task = {"prompts", *GRPO_TASK_KEYS, *GRPO_RUN_KEYS}.union(
            *(task.model_fields for task in TASKS.values())
        )
        return name in of_any_task or ":" in str(kind)
    return section == ["trainable", "lora"] and name in LoraConfig.model_fields


def wrong_keys(document: Document) -> dict[Keys, WrongKey]:
    """Return the unknown keys, and an optimizer that only other trainers have. This needs no other key to be right."""
    source = source_of(document)
    unknown = [keys for keys in source.values if not is_ours(keys, source)]
    rules = {keys: rule for keys in unknown if _is_foreign(keys, source) and (rule := rule_for(keys[-1]))}
    optimizer = document.data.get("optimizer")
    if isinstance(optimizer, str) and re.fullmatch(r"\w+", optimizer) and not meant(optimizer, OPTIMIZERS):
        rules["optimizer",] = VALUE_RULES["optimizer"]
    advised = advise(source, rules, document.overrides)

    wrong: dict[Keys, WrongKey] = {}
    for keys, value in source.values.items():
        what = f"There is no key {'.'.join(keys)}."
        if keys == ("optimizer",) and keys in advised:
            wrong[keys] = WrongKey(f"There is no optimizer {value!r}.", value_advice(keys, source) or "", advised[keys])
        elif keys in advised:
            wrong[keys] = WrongKey(what, advised[keys].words(value), advised[keys])
        elif keys in unknown:
            ours = None if ".".join(keys) in REMOVED_KEYS else _meant_key(keys, source)
            wrong[keys] = WrongKey(what, key_advice(keys, source), Advice({ours: value} if ours else {}))
    return wrong


def _is_foreign(keys: Keys, source: Source) -> bool:
    """Return whether the table is to advise on a key. A pattern of the table may also match a typo of one of ours."""
    return ".".join(keys) not in REMOVED_KEYS and (keys[-1] in RULES or not _meant_key(keys, source))


def value_advice(keys: Keys, source: Source) -> str | None:
    """Return the advice for a wrong value of one of our keys, if other trainers have that key too."""
    value = source.data.get(keys[0])
    if keys[0] not in VALUE_RULES or value is None:
        return None
    advice = VALUE_RULES[keys[0]](value, source)
    ours = advice.write.get(keys[0])
    if isinstance(ours, str) and advice.effect == "same":
        return f"Did you mean {ours}?"
    return advice.words(None)


def key_advice(keys: Keys, source: Source) -> str:
    """Return the advice for an unknown key that the table lacks: its right section, its right spelling, or a list."""
    *section, wrong = keys
    here = _keys_of(section, source)
    if advice := REMOVED_KEYS.get(".".join(keys)):
        return advice
    if wrong == "text_column" and "prompt" in here:
        return "Write the column in braces in task.prompt, as in '{text} It was'."
    if section == ["trainable"] and wrong in here:
        return f"Give only one of {', '.join(here)}."
    if section == ["trainable"] and wrong in TRAINABLES:
        return f"It has no settings: write `trainable: {wrong}`."
    if ours := _meant_key(keys, source):
        return f"Did you mean {ours}?"
    if not section:
        here = [name for name in here if source.accepts(name)]
    return f"Leave it out. The keys here are {', '.join(here)}." if here else "Leave it out."


def _meant_key(keys: Keys, source: Source) -> str | None:
    """Return the key that has this name in another section, or the one here of which it is a misspelling."""
    *section, wrong = keys
    if section and section[0] in THEIR_SECTIONS:
        section = []
    places: list[list[str]] = [[], ["task"], ["memory"]]
    if isinstance(trainable := source.data.get("trainable"), dict):
        places += [["trainable", name] for name in trainable]
    # `kind`, `epsilon` and others mean one thing in each section.
    elsewhere = [place for place in places if wrong in _keys_of(place, source) and (not section or not place)]
    if elsewhere and section[:1] not in (["privacy"], ["sites"]):
        return ".".join([*elsewhere[0], wrong])
    spelled = meant(wrong, _keys_of(section, source))
    return ".".join([*section, spelled]) if spelled else None


def _keys_of(section: list[str], source: Source) -> list[str]:
    """Return the keys that a section may have."""
    if not section:
        return list(RunConfig.model_fields)
    if section == ["task"]:
        return _keys_of_task(source)
    with_settings = {name: kind.section for name, kind in TRAINABLES.items() if kind.section}
    if section == ["trainable"]:
        return list(with_settings)
    models: dict[str, type[BaseModel]] = {
        "memory": MemoryConfig,
        "privacy": PrivacyConfig,
        "quantization": QuantizationConfig,
        "sites.*": SiteConfig,
        f"trainable.{CORE}": SubspaceConfig,
    }
    models |= {f"trainable.{name}": outer.model_fields[name].annotation for name, outer in with_settings.items()}
    model = next((model for pattern, model in models.items() if fnmatchcase(".".join(section), pattern)), None)
    return list(model.model_fields) if model else []


def _keys_of_task(source: Source) -> list[str]:
    task = dict(source.task)
    if task_tag(task) is not None or "template" in task:
        with suppress(ValueError):  # a wrong kind or template has an error of its own
            return list(section_of(task).model_fields)
    return list(dict.fromkeys(name for section in TASKS.values() for name in section.model_fields))
