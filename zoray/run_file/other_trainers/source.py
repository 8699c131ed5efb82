"""A run file with keys of another trainer: whose they are, what they train, and the form of advice for one of them."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, NamedTuple

from zoray.run_file.recognize import from_keys
from zoray.run_file.yaml12 import Keys, in_yaml
from zoray.schema.backprop import OPTIMIZERS
from zoray.schema.reward_keys import SCORING_KEYS
from zoray.schema.tasks import section_of
from zoray.schema.tasks.base import TaskSection
from zoray.schema.templates import TEMPLATES
from zoray.schema.unused_keys import has_spsa_trainable, unused_keys

Effect = Literal["same", "differs", "to do", "refused"]
"""Whether the run learns the same, learns something else, needs more from the user, or cannot be had at all."""


@dataclass(frozen=True)
class Advice:
    """What to write in place of a key.

    Attributes:
        write: Our keys, as `task.max_length`, with their values. If it is empty, the key is left out.
        note: Whole sentences on what changes, or on why nothing does.
        replaces: Whether `write` is meant to change values that the file has.
        condition: What must hold, beyond the file's keys, if the key is to be left out without a change.
    """

    write: Mapping[str, Any] = field(default_factory=dict)
    note: str = ""
    effect: Effect = "same"
    replaces: bool = False
    condition: str = ""

    def words(self, value: object) -> str:
        """Return the advice of an error about a key that has this value."""
        if list(self.write.values()) == [value] and type(*self.write.values()) is type(value):
            action = f"Did you mean {next(iter(self.write))}?"
        elif self.write:
            action = "Write " + " and ".join(f"`{name}: {in_yaml(new)}`" for name, new in self.write.items()) + "."
        elif self.effect == "refused":
            action = ""
        elif self.condition:
            action = f"If {self.condition}, leave it out."
        else:
            action = "Leave it out." if self.effect == "same" else "It has no counterpart: the run differs without it."
        return f"{action} {self.note}".strip()


class Trainer(NamedTuple):
    """A trainer and its defaults. A `lora_alpha` of None means twice the rank."""

    name: str
    rows_per_device: int
    epochs: int
    lr_scheduler_type: str
    lora_rank: int
    lora_alpha: int | None


TRL = Trainer("TRL", 8, 3, "linear", 16, 32)
AXOLOTL = Trainer("Axolotl", 1, 1, "cosine", 8, 16)
LLAMA_FACTORY = Trainer("LLaMA-Factory", 8, 3, "linear", 8, None)


class Method(NamedTuple):
    """What a file trains.

    Attributes:
        kind, loss: Our `task.kind`, and the `loss` that must be named.
        names: Values of Axolotl's `rl` and LLaMA-Factory's `stage` that mean it.
        variants: Values that we replace by it. `caveat` says what then differs.
        signs: Keys that give it away in a file of TRL.
        generates, has_pairs: Whether it samples completions of prompts, or reads preference pairs.
    """

    name: str
    kind: str
    names: tuple[str, ...]
    loss: str | None = None
    variants: tuple[str, ...] = ()
    caveat: str = ""
    signs: tuple[str, ...] = ()
    generates: bool = False
    has_pairs: bool = False


SFT = Method("SFT", "causal_lm", names=("sft", "pt"))
DPO = Method(
    "DPO",
    "multiple_choice",
    names=("dpo",),
    loss="dpo",
    variants=("ipo", "orpo", "simpo", "sppo_hard", "nca_pair"),
    caveat="The pairs are trained with DPO's sigmoid loss, and not with {}.",
    signs=("beta", "max_prompt_length", "precompute_ref_log_probs", "ref_model", "rpo_alpha", "f_divergence_type"),
    has_pairs=True,
)
GRPO = Method(
    "GRPO",
    "reward",
    names=("grpo",),
    variants=("gdpo",),
    caveat="Rewards are added up before they are compared within a group, as in GRPO.",
    signs=("reward_funcs", "reward_model_name_or_path", "num_generations", "max_completion_length", "use_vllm"),
    generates=True,
)
METHODS = {name: method for method in (SFT, DPO, GRPO) for name in (*method.names, *method.variants)}


class Optimizer(NamedTuple):
    """One of our optimizers. SPSA has no name.

    Attributes:
        is_usual: Whether it is the one that other trainers take for granted.
        on_adapters: Whether it trains LoRA adapters if `trainable` is left out.
        caveat: What differs from any optimizer of other trainers.
    """

    name: str | None
    is_usual: bool = False
    on_adapters: bool = False
    caveat: str = ""


_SPSA = Optimizer(None, caveat="This run uses SPSA, whose update is chosen by the key method.")
_ADAMW = Optimizer("adamw", is_usual=True, on_adapters=True)
_MUON = Optimizer(
    "muon", caveat="adamw is for adapters. The learning_rate of muon is relative to the weights: leave that out too."
)

THEIR_SECTIONS = ("trl", "peft_config", "model_init_kwargs")
"""Sections of other trainers whose keys mean what they mean at the top."""

ZEROTH_ORDER = re.compile(r"(me|q|f)?zoo?([-_]\w+)?|spsa|eggroll")
"""Pattern of the names of zeroth-order trainers and optimizers, such as `zo_sgd`."""

FIRST_ORDER = ("regular", "standard")
"""Values of MeZO's `trainer` that mean backpropagation."""

_OF_LLAMA_FACTORY = {"stage", "finetuning_type", "cutoff_len", "lora_rank", "lora_target", "dataset_dir"}
_OF_SPSA = {"method", "directions", "directions_per_pass", "per_direction_batch_size", "objective", "zo_eps"}
_NAMING_SPSA = ("trainer", "optimizer", "optim", "noiser")
_OF_MEZO = {"zo_eps", "zero_order_eps", "increment_time", "min_num_machines"}
_OF_EVOLUTION = {"sigma", "population_size", "lr_scale"}
_BETAS = ("rl_beta", "dpo_beta", "pref_beta")


@dataclass(frozen=True)
class GivenKeys:
    """The keys of a file, none of which has been checked. They may be ours, another trainer's, or both.

    Attributes:
        is_converted: Whether the user has said that the file is another trainer's.
    """

    data: Mapping[str, Any]
    path: Path
    is_converted: bool = False

    @cached_property
    def values(self) -> dict[Keys, Any]:
        """Return the value of each key, also of those in the task, in `trainable.lora` and in their sections."""
        values: dict[Keys, Any] = {}
        for name, value in self.data.items():
            if name in (*THEIR_SECTIONS, "task") and isinstance(value, dict) and value:
                values |= {(name, inner): of_inner for inner, of_inner in value.items()}
            elif name == "trainable" and isinstance(value, dict) and list(value) == ["lora"] and mapping(value["lora"]):
                values |= {(name, "lora", inner): of_inner for inner, of_inner in value["lora"].items()}
            else:
                values[name,] = value
        return values

    def get(self, *names: str) -> Any:
        """Return the value of the first of these keys that the file sets, in any section."""
        given = (value for name in names for keys, value in self.values.items() if keys[-1] == name)
        return next((value for value in given if value is not None), None)

    def count(self, *names: str) -> int | None:
        """Return `get` if it is a positive whole number."""
        value = self.get(*names)
        return int(value) if is_number(value) and value >= 1 and value == int(value) else None

    @property
    def task(self) -> Mapping[str, Any]:
        """Return our section `task`, which is empty if the file has none."""
        return mapping(self.data.get("task"))

    @property
    def is_foreign(self) -> bool:
        """Return whether the file is wholly another trainer's, so that their defaults apply to it."""
        is_theirs = self.is_converted or self.get("model_name_or_path", "base_model") is not None
        return is_theirs and not (self.task or self.spsa_method or self.implied_task)

    @cached_property
    def spsa_method(self) -> str | None:
        """Return our `method` for the published zeroth-order method that the file is for, if it is for one."""
        method, *names = (str(self.data.get(name)).lower() for name in ("method", *_NAMING_SPSA))
        is_said = any(map(ZEROTH_ORDER.fullmatch, names)) or is_on(self.get("zero_order_optim", "dpzero"))
        has_optimizer = any(name in OPTIMIZERS or name in FIRST_ORDER or ":" in name for name in names)
        if not is_said and (has_optimizer or self.data.get("loss") or self.data.get("estimator") == "backprop"):
            return None
        is_said |= "sgd" in names and self.data.get("epsilon") is not None and not self.get(*GRPO.signs)
        if "fzoo" in (method, *names):
            return "fzoo"
        if {method, *names} & {"evolution", "eggroll"} or self.data.keys() & _OF_EVOLUTION:
            return "evolution"
        return "mezo" if is_said or ZEROTH_ORDER.fullmatch(method) or self.data.keys() & _OF_MEZO else None

    @property
    def implied_task(self) -> dict[str, Any]:
        """Return keys that stand for the task that MeZO's arguments describe."""
        if self.get("few_shot_type") == "finetune":
            return {"kind": "classification"}
        if any(is_starred(self.get(name)) for name in ("template", "prompt")) or self.get("mapping", "verbalizer"):
            return {"kind": "classification", "template": None, "label_words": {}}
        name = plain_name(self.get("task_name") or self.data.get("template"))
        return {"template": name} if name in TEMPLATES else {}

    @property
    def trainer(self) -> Trainer:
        """Return the trainer that the keys belong to."""
        if self.data.keys() & {"base_model", "micro_batch_size", "sequence_len"}:
            return AXOLOTL
        return LLAMA_FACTORY if self.data.keys() & _OF_LLAMA_FACTORY else TRL

    @cached_property
    def method(self) -> Method:
        """Return what is trained. A file of TRL does not say it, because each method has a script of its own."""
        named = METHODS.get(str(self.get("rl", "stage")))
        kind = self.task.get("kind")
        is_scored = self.task.keys() & SCORING_KEYS or self.data.get("teacher")
        if named is GRPO or kind == GRPO.kind or is_scored or (kind is None and self.get("reward_funcs")):
            return GRPO
        if named is DPO or self.data.get("loss") == DPO.loss:
            return DPO
        if not self.is_foreign:
            return DPO if kind in (None, DPO.kind) and self.get(*_BETAS) is not None else SFT
        if self.trainer != TRL:
            return SFT
        words = set() if "sft" in self.words_of_name else self.words_of_name
        for method in (GRPO, DPO):
            if any(is_on(self.data.get(name)) for name in method.signs) or words.intersection(method.names):
                return method
        return DPO if "sigmoid" in str(self.get("loss_type")) else SFT

    @property
    def words_of_name(self) -> set[str]:
        """Return the words in the names of the file and of its output."""
        return set(re.findall("[a-z]+", f"{self.path.stem} {self.data.get('output_dir')}".lower()))

    @property
    def optimizer(self) -> Optimizer:
        """Return our optimizer once all advice is followed."""
        named = self.data.get("optimizer")
        estimator = self.data.get("estimator")
        trainable = self.data.get("trainable")
        is_asked = self.get("optimizer", "optim", "rl", "stage", *_BETAS) is not None or self.is_foreign
        is_first_order = self.data.get("trainer") in FIRST_ORDER or self.data.get("zero_order_optim") is False
        is_asked |= is_first_order
        is_open = not is_first_order and estimator != "backprop" and named is None and self.data.get("loss") is None
        suits_spsa = self.data.keys() & _OF_SPSA or trainable in ("head", "core", "subspace")
        suits_spsa = suits_spsa or (not is_asked and (self.data.get("find_rate") or has_spsa_trainable(self.data)))
        if estimator == "spsa" or self.spsa_method or (is_open and suits_spsa):
            return _SPSA
        if isinstance(named, str) and (named in OPTIMIZERS or ":" in named) and not self.is_foreign:
            return next((known for known in (_ADAMW, _MUON) if known.name == named), Optimizer(named))
        return _MUON if trainable == "full" else _ADAMW

    @property
    def asks_for_lora(self) -> bool:
        """Return whether the other trainer would train LoRA adapters, and not the model's own weights."""
        kind = self.get("finetuning_type", "adapter")
        if kind is not None:
            return kind in ("lora", "qlora")
        is_switched_on = is_on(self.get("use_peft", "lora", "apply_lora", "use_lora"))
        return is_switched_on or "peft_config" in self.data or self.trainer == LLAMA_FACTORY

    @property
    def is_quantized(self) -> bool:
        switches = (self.get(name) for name in ("load_in_4bit", "load_in_8bit", "quantization_bit"))
        return any(map(is_on, switches)) or "bits" in mapping(self.data.get("quantization"))

    @property
    def continued_adapter(self) -> str | None:
        """Return the adapter that the other trainer would go on training. It merges any before the last."""
        names = items(self.get("lora_model_dir", "adapter_name_or_path"))
        is_single = len(names) == 1 and isinstance(names[0], str) and is_on(names[0])
        return names[0] if is_single and not is_on(self.get("create_new_adapter")) else None

    @property
    def lora_rank(self) -> int:
        return self.count("r", "lora_r", "lora_rank") or self.trainer.lora_rank

    @property
    def lora_alpha(self) -> int:
        """Return the `lora_alpha` that scales adapters as the file does. Rank-stabilized LoRA divides by √r, not r."""
        alpha = self.count("lora_alpha") or self.trainer.lora_alpha or 2 * self.lora_rank
        is_stabilized = is_on(self.get("use_rslora", "peft_use_rslora"))
        return round(alpha * math.sqrt(self.lora_rank)) if is_stabilized else alpha

    @property
    def epochs(self) -> float:
        epochs = self.get("num_train_epochs", "num_epochs", "epochs")
        if is_number(epochs) and epochs > 0:
            return float(epochs)
        return self.trainer.epochs if self.is_foreign else 1

    def accepts(self, name: str) -> bool:
        """Return whether one of our keys, such as `task.samples`, applies to this run once all advice is followed."""
        task = self.implied_task | {name: value for name, value in self.task.items() if not is_starred(value)}
        if task.get("kind") is None and "template" not in task:
            task["kind"] = from_keys(task).get("kind", self.method.kind)
        section, _, inner = name.partition(".")
        with suppress(ValueError):  # a wrong name of a task, an optimizer or a loss has an error of its own
            if section == "task" and inner:
                of_kind = section_of(task)
                return of_kind is TaskSection or inner in of_kind.model_fields
            optimizer = self.optimizer.name
            run = {**self.data, "task": task, "estimator": "backprop" if optimizer else "spsa", "optimizer": optimizer}
            run["loss"] = self.data.get("loss") or self.method.loss
            return section not in unused_keys(run)
        return True


Rule = Callable[[Any, GivenKeys], Advice]
"""A function from a key's value, which is not null, and its file to the advice."""


def is_on(value: object) -> bool:
    """Return whether a value switches something on. Other trainers read YAML 1.1, in which `no` is false."""
    return bool(value) and str(value).lower() not in ("no", "off", "false", "none")


def is_starred(value: object) -> bool:
    """Return whether a value is a template of LM-BFF, which has the first text of a row as `*sent_0*`."""
    return isinstance(value, str) and "{" not in value and bool(re.search(r"\*\+?sent[lu]?-?_0\*", value))


def plain_name(value: object) -> str:
    """Return the name of a data set as our templates spell it: `sst2` for `SST-2`."""
    return re.sub(r"[-_]", "", str(value).lower())


def is_number(value: object) -> bool:
    """Return whether a value is a finite number, and not a boolean."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 2**63


def mapping(value: object) -> Mapping[str, Any]:
    """Return the value if it is a mapping, or else an empty one."""
    return value if isinstance(value, dict) else {}


def items(value: object) -> list[Any]:
    """Return the items of a list or of a text with commas, or the value as the only item."""
    if isinstance(value, str):
        return [part.strip() for part in value.split(",") if part.strip()]
    if value is None:
        return []
    return value if isinstance(value, list) else [value]
