"""What a run may have or lack, in the terms of the table in `zoray.schema.conflicts`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from zoray.schema.sites import AT_SITES
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import ClassificationTask, LabelWordsTask, MultipleChoiceTask
from zoray.schema.trainables import TrainableLora
from zoray.schema.traits import Trait


@dataclass(frozen=True, eq=False)
class Feature:
    """Something that a run has.

    Attributes:
        name: Its name in messages and in the manual.
        keys: The keys that can cause it, separated by spaces. A message names the first that the user wrote.
        applies: Whether a `RunConfig` has it. None if the code that knows passes the feature to the check.
        instead: The keys that replace it, where None removes a key; or advice in words. None if the feature is the
            purpose of a run, which no advice may give up.
    """

    name: str
    keys: str
    applies: Callable[[Any], object] | None
    instead: Mapping[str, object] | str | None = None


class Lack(Feature):
    """Something that a run lacks. It `applies` if what `name` says is missing."""


def _method_measures(run: Any) -> str | None:
    return run.method_rule.estimator if "method" in run.recipe_rules.keys else None


def _stores_features(run: Any) -> bool:
    trainable = run.trainable_rule
    is_private_probe = trainable.is_linear_probe and run.privacy  # its file comes from no row
    return bool(trainable.has_file and not trainable.files and not is_private_probe)


def _lacks_pairs(run: Any) -> bool:
    task = run.task
    return not isinstance(task, MultipleChoiceTask) or isinstance(task.choices, str) or len(task.choices) != 2


def _class_weight(run: Any) -> object:
    return run.task.class_weight if isinstance(run.task, ClassificationTask | LabelWordsTask) else None


def _has_rewards(run: Any) -> bool:
    return isinstance(run.task, RewardTask)


def _is_probe(run: Any) -> bool:
    return bool(run.trainable_rule.is_linear_probe)


def _cannot_continue(run: Any) -> bool:
    is_stacked = run.trainable_name == "calibrated" and not run.recipe_rules.backpropagates
    return run.trainable_name != "lora" and not is_stacked


def _switch(name: str, key: str, off: object = None) -> Feature:
    """Return the feature that a run has unless a top-level key is `off`."""
    return Feature(name, key, lambda run: getattr(run, key) != off, {key: off})


_LORA = {"trainable": "lora"}
_ADAMW = {"estimator": None, "optimizer": "adamw"}
_MEZO = {"method": "mezo"}
_REWARD_KEYS = "task.reward task.judge task.environment task.tools teacher task.kind"

# The model

ENCODER_DECODER = Feature("an encoder-decoder model", "model", None)
LATE_ATTENTION = Feature("a hybrid model whose attention comes later", "model", None)
LINKED_BLOCKS = Feature("a model whose blocks share more than their hidden states", "model", None)
FIRST_LAYERS = _switch("using only the first layers", "layers")
FOR_DECODERS = Feature("probes and subspace adapters", "trainable", lambda run: not run.trainable_rule.takes_seq2seq)

# What is trained

ALL_WEIGHTS = Feature("training all weights", "trainable", lambda run: run.trainable == "full", _LORA)
NO_ADAPTER = Lack("an adapter", "trainable", lambda run: not run.has_adapter, _LORA)
PROBE = Feature("a linear probe", "trainable", _is_probe, _LORA)
PLAIN_PROBE = Feature("a probe without privacy", "trainable", lambda run: _is_probe(run) and not run.privacy, _LORA)
PRIVATE_PROBE = Feature("a private linear probe", "trainable", lambda run: _is_probe(run) and run.privacy, _LORA)
UNWHITENED_PROBE = Feature(
    "a probe without whitening", "trainable", lambda run: _is_probe(run) and Trait.UNWHITENED_PROBE in run.traits, _LORA
)
NO_PROBE = Lack("a linear probe", "trainable", lambda run: not _is_probe(run))
SUBSPACE = Feature("a subspace adapter", "trainable", lambda run: run.trainable_name == "subspace", _LORA)
SCALES = Feature("training the scales", "trainable", lambda run: run.trainable_rule.trains_scales, _LORA)
MADE_FROM_DATA = Feature("an adapter or probe that is made from the data", "trainable", _stores_features, _LORA)
NO_SMALL_LORA = Lack(
    "LoRA adapters of rank 512 at most",
    "trainable",
    lambda run: not 0 < (run.trainable_rule.lora_rank or 0) <= 512,
    _LORA,
)
FROZEN_FACTOR = Feature(
    "a frozen factor A",
    "trainable.lora.freeze_a",
    lambda run: isinstance(run.trainable, TrainableLora) and run.trainable.lora.freeze_a,
    {"trainable.lora.freeze_a": False},
)
TOKENS = Feature("training tokens", "trainable_tokens", lambda run: run.trainable_tokens, {"trainable_tokens": None})
NO_TOKEN_ROWS = Lack("plain LoRA or base weights", "trainable", lambda run: not run.trainable_rule.trains_tokens, _LORA)
CONTINUED = Feature(
    "continuing an adapter",
    "from_adapter from_run model",
    lambda run: run.from_adapter,
    "Keep these keys, and begin from the merged model: `zoray export RUN --to DIR` or peft's merge_and_unload writes "
    "it. Then give only model=DIR.",
)
OTHER_FOR_SPSA = Feature(
    "a linear probe or a subspace adapter",
    "trainable",
    lambda run: run.trainable_rule.chooses_spsa and not run.recipe_rules.backpropagates and _cannot_continue(run),
    {"trainable": "calibrated"},
)
NO_LORA = Lack("plain LoRA, or calibrated adapters with SPSA", "trainable", _cannot_continue, _LORA)
CALIBRATED_ON_SAVED = Feature(
    "calibrated adapters on top of another adapter",
    "trainable",
    lambda run: run.from_adapter and run.trainable_name == "calibrated",
    CONTINUED.instead,
)
NO_SMALL_TRAINABLE = Lack(
    "LoRA, calibrated adapters or a linear probe",
    "trainable",
    lambda run: run.trainable_name not in ("lora", "calibrated") and not _is_probe(run),
)

# How it is trained

SPSA = Feature("SPSA", "estimator method", lambda run: not run.recipe_rules.backpropagates, _ADAMW)
BACKPROP = Feature(
    "backprop", "optimizer estimator loss", lambda run: run.recipe_rules.backpropagates, {"estimator": "spsa"}
)
ADAMW = Feature("an elementwise optimizer such as AdamW", "optimizer", None, {"optimizer": "muon"})
MUON = Feature(
    "Muon", "optimizer estimator", lambda run: run.recipe_rules.backpropagates and run.optimizer == "muon", _ADAMW
)
READS_LOSSES = Feature(
    "an SPSA method that reads more than two-sided slopes",
    "method",
    lambda run: _method_measures(run) not in (None, "two_sided"),
    _MEZO,
)
CURVATURE = Feature(
    "SPSA scaled by the curvature", "method", lambda run: _method_measures(run) == "two_sided_with_curvature", _MEZO
)
BOLD_DRIVER = Feature(
    "the bold driver", "method", lambda run: _method_measures(run) and run.method_rule.repeats_batches, {"method": None}
)
OTHER_OBJECTIVE = _switch("an objective other than the loss", "objective", "loss")
OTHER_LOSS = _switch("a loss other than the likelihood", "loss", "likelihood")
LOSS_ON_TARGETS = Feature("backprop on targets", "loss optimizer estimator", None, {"estimator": "spsa"} | _MEZO)
DPO = Feature("DPO", "loss beta task.beta", None)
POLICY_GRADIENT = Feature("a policy gradient", "loss", None, {"loss": "likelihood"})
DISTILLATION = Feature("distillation", "teacher", None)
KL_TERM = Feature("a KL term", "beta task.beta", None, "Set beta to 0, to train without a KL term.")
NO_BETA = Lack("a beta above 0", "beta task.beta", lambda run: run.beta == 0, "Set beta to 0.1, the usual value.")
BATCH_SCALING = Feature(
    "scaling rewards by the batch",
    "scale_rewards task.scale_rewards",
    lambda run: run.scale_rewards == "batch",
    "Set scale_rewards to group or none.",
)
TOP_BLOCKS = _switch("a limit on the trained blocks", "backprop_blocks")
SPSA_BELOW = _switch("SPSA in the lower blocks", "lower_blocks", "frozen")
NO_TOP_BLOCKS = Lack(
    "a number of top blocks", "backprop_blocks", lambda run: not run.backprop_blocks, "Give it in backprop_blocks."
)
ROBUST_MEAN = _switch("a trimmed mean or median", "aggregation", "mean")
EPOCHS = Feature("a length in epochs", "num_train_epochs", lambda run: run.num_train_epochs, "Use max_steps instead.")

# The task

REWARDS = Feature("a reward task", _REWARD_KEYS, _has_rewards)
NO_REWARDS = Lack("rewards", "task.kind", lambda run: not _has_rewards(run), "Name a function in task.reward.")
NO_TARGETS = Lack("labels, texts or preferences", _REWARD_KEYS, lambda run: not run.task.has_targets)
NO_PAIRS = Lack("preference pairs", "task.choices task.kind", _lacks_pairs)
NO_SAMPLES = Lack("sampled completions", "task.kind", lambda run: not run.task.sampled_tokens)
TEACHER = Feature("a teacher", "teacher", lambda run: run.teacher)
EPISODES = Feature("an episode", "task.tools task.environment", lambda run: _has_rewards(run) and run.task.has_turns)
JUDGED_EVAL = Feature(
    "evaluation by a judge", "task.judge", lambda run: _has_rewards(run) and run.task.judge and run.task.held_out
)
GREEDY = Feature(
    "greedy decoding",
    "task.temperature temperature",
    lambda run: _has_rewards(run) and not run.task.temperature,
    "Set the temperature to 1.",
)
NO_GROUPS = Lack(
    "several completions of a prompt",
    "task.samples task.num_generations num_generations",
    lambda run: run.task.samples < 2 and (run.task.reward_names or not run.teacher),
    "Set task.samples to 8 (its other name is num_generations), at a temperature above 0.",
)
NEW_HEAD = Feature("a classification head", "task.kind", lambda run: run.task.architecture == "classifier")
NO_NEW_HEAD = Lack("a classification head", "task.label_words", lambda run: run.task.architecture != "classifier")
FEW_SHOT = Feature(
    "few-shot examples",
    "task.examples",
    lambda run: isinstance(run.task, LabelWordsTask) and run.task.examples,
    "Write public examples into task.prompt, and set task.examples to 0.",
)
NO_CLASSES = Lack(
    "a list of the classes",
    "task.labels",
    lambda run: isinstance(run.task, ClassificationTask) and run.task.labels is None,
    "List them in task.labels: [negative, positive].",
)
MULTI_LABEL = Feature(
    "several labels in a row",
    "task.multi_label task.label_separator",
    lambda run: isinstance(run.task, ClassificationTask) and run.task.multi_label,
)
CLASS_WEIGHTS = Feature("weighting classes", "task.class_weight", _class_weight, {"task.class_weight": None})
BALANCING = Feature(
    "balancing classes",
    "task.class_weight",
    lambda run: _class_weight(run) == "balanced",
    "Write the weights in task.class_weight yourself, by label: {rare: 10, common: 1}.",
)

# Who sees the data

PRIVACY = Feature("privacy", "privacy", lambda run: run.privacy)
SITES = Feature("training at sites", "sites", lambda run: run.sites)
HIDDEN_DATA = Feature("a run that hides its data", "sites privacy", lambda run: run.hides_data)
EVAL_SHARE = Feature(
    "holding out a share of the rows", "task.eval_share", lambda run: run.task.eval_share, {"task.eval_share": None}
)
PRIVATE_EVAL = Feature(
    "evaluating on private data",
    "task.eval sites",
    lambda run: run.privacy and run.task.eval is not None and not run.privacy.public_eval,
    "Train without held-out data, and score them on your machine with `zoray eval RUN task.eval=PATH`; at a site, "
    "with `site=NAME sites.NAME.eval=PATH`. Set privacy.public_eval only if they are public.",
)
EVAL_ON_TRAIN = Feature(
    "evaluating on the training data",
    "task.eval sites",
    lambda run: run.task.eval == run.task.train != AT_SITES,
    "Name other held-out data, or none.",
)

# Where it runs

QUANTIZATION = _switch("quantization", "quantization")
EIGHT_BITS = Feature(
    "8 bits", "quantization.bits", lambda run: run.quantization and run.quantization.bits == 8, {"quantization.bits": 4}
)
NOT_RESIDENT = Feature(
    "shards or streaming", "memory.kind", lambda run: not run.memory.rules.is_whole, {"memory": None}
)
SHARDS = Feature("shards", "memory.kind", lambda run: run.memory.is_sharded, {"memory": {"kind": "streamed"}})
PIPELINE = Feature("a pipeline", "memory.kind", lambda run: run.memory.rules.runs_jointly, {"memory.kind": "zero3"})
STREAMED = Feature("streaming the weights", "memory.kind", lambda run: run.memory.rules.is_streamed)
NO_CHECKPOINTING = Lack(
    "gradient checkpointing",
    "gradient_checkpointing",
    lambda run: not run.gradient_checkpointing,
    {"gradient_checkpointing": True},
)
VLLM = Feature(
    "the engine vLLM", "task.engine", lambda run: run.task.engine_name == "vllm", {"task.engine": "transformers"}
)
FLOAT32_ON_GPUS = Feature(
    "float32 on GPUs", "dtype", lambda run: run.gpus_per_replica and run.dtype == "float32", {"dtype": "bfloat16"}
)
DELAY = _switch("a delay", "delay", 0)
GROWTH = _switch("a growing batch", "grow")
CHECKS = Feature("repeating passes", "check_share", lambda run: run.check_share, {"check_share": 0})
