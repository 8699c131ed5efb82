"""The one table of what does not combine in a run. Validation, the dry run and the manual's matrix come from it.

`zoray.run_file.conflict_advice` adds the user's keys to a message, and the advice that works in the user's run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from pydantic_core import PydanticCustomError

from zoray.errors import ConfigError
from zoray.schema import features as has


class Conflict(NamedTuple):
    """Two features that no run may have together. `instead` replaces the `Feature.instead` of both."""

    first: has.Feature
    second: has.Feature
    reason: str
    instead: Mapping[str, object] | str | None = None

    @property
    def sentence(self) -> str:
        subject = self.first.name[0].upper() + self.first.name[1:]
        verb = "needs" if isinstance(self.second, has.Lack) else "does not work with"
        return f"{subject} {verb} {self.second.name}: {self.reason}."


_NAME_PROMPTS = "Set task.kind to reward, and name the prompts in task.prompts."
_NO_REWARDS = "Write the wanted answers into the rows, and train on those in place of a reward."
_NAME_PAIRS = "Name the columns chosen and rejected, and give the task only its files (docs/tasks.md)."
_SCORE_BY_F1 = "Name a decoder-only model. Or compare with answers: task.kind generation, with objective f1."
_MORE_LAYERS = "Raise layers, so that they include an attention layer: see layer_types in the model's config.json."
_SCHEDULE = "Replicas share a step without grow. For a larger batch, replace it by a schedule (docs/scaling.md)."
_REPEAT_ROWS = "Leave task.class_weight out. To give a rare label more weight, repeat its rows in the training data."
_THRESHOLD = (
    "Leave task.class_weight out. To find more of a rare class, accept it at a lower probability in the export."
)
_ADAMW_ON_LORA = "Set trainable to lora and optimizer to adamw."
_QUANTIZE_IN_VLLM = "Leave quantization out, and name a quantized model or give --quantization in task.engine_args."

# A run is told of its first conflict. So a feature comes before those that its defaults bring.
CONFLICTS = (
    Conflict(has.CONTINUED, has.OTHER_FOR_SPSA, "only calibrated adapters go on top of it"),
    Conflict(has.CONTINUED, has.NO_LORA, "the run trains that adapter's own weights, or those on top of it"),
    Conflict(has.CONTINUED, has.FIRST_LAYERS, "it belongs to the whole model"),
    Conflict(has.TEACHER, has.NO_SAMPLES, "it scores the run's own samples", _NAME_PROMPTS),
    Conflict(has.TEACHER, has.SPSA, "its term needs a backward pass"),
    Conflict(has.HIDDEN_DATA, has.MADE_FROM_DATA, "the run would store features of rows"),
    Conflict(has.PRIVACY, has.NO_TARGETS, "reward functions and their statistics see the rows", _NO_REWARDS),
    Conflict(has.PRIVACY, has.PRIVATE_EVAL, "scores of held-out data are exact"),
    Conflict(has.PRIVACY, has.EVAL_ON_TRAIN, "their exact loss is not private"),
    Conflict(has.PRIVACY, has.CHECKS, "a private sum is computed once, so it cannot be checked"),
    Conflict(has.PRIVACY, has.ROBUST_MEAN, "no clip bounds a row's effect on it"),
    Conflict(has.PRIVACY, has.MUON, "only AdamW and SPSA have a private form"),
    Conflict(has.PRIVACY, has.READS_LOSSES, "it needs exact losses, which are not private"),
    Conflict(has.PRIVACY, has.GROWTH, "the noise is chosen for sizes that are known beforehand", _SCHEDULE),
    Conflict(has.PRIVACY, has.DELAY, "a step is noised for the weights that it runs at, so it cannot begin early"),
    Conflict(has.CLASS_WEIGHTS, has.PRIVACY, "clipping each example's gradient would undo its weight", _THRESHOLD),
    Conflict(has.CLASS_WEIGHTS, has.MULTI_LABEL, "such a row has no single class to take a weight from", _REPEAT_ROWS),
    Conflict(has.CLASS_WEIGHTS, has.OTHER_LOSS, "that loss decides what each example weighs"),
    Conflict(has.BALANCING, has.SITES, "the counts of classes stay at each site"),
    Conflict(has.SITES, has.ROBUST_MEAN, "it would drop the passes of a site whose data differ from the others'"),
    Conflict(has.SITES, has.SPSA_BELOW, "their slopes are not weighted by site"),
    Conflict(has.VLLM, has.NO_SMALL_LORA, "it gets what is trained as such adapters"),
    Conflict(has.VLLM, has.CALIBRATED_ON_SAVED, "it gets only what is trained, and would lack that adapter"),
    Conflict(has.VLLM, has.FROZEN_FACTOR, "it gets only what is trained, and needs both factors"),
    Conflict(has.VLLM, has.TOKENS, "its adapters have no rows of embeddings"),
    Conflict(has.VLLM, has.NOT_RESIDENT, "vLLM places the weights itself"),
    Conflict(has.VLLM, has.FLOAT32_ON_GPUS, "its adapters have 16 bits there"),
    Conflict(has.VLLM, has.QUANTIZATION, "vLLM has the weights, and quantizes them itself", _QUANTIZE_IN_VLLM),
    Conflict(has.PLAIN_PROBE, has.BACKPROP, "it is made for SPSA, which needs few trained parameters"),
    Conflict(has.PRIVATE_PROBE, has.NO_NEW_HEAD, "it has no form for label words"),
    Conflict(has.PRIVATE_PROBE, has.SPSA, "it learns from clipped gradients"),
    Conflict(has.PRIVATE_PROBE, has.OTHER_LOSS, "it learns from the likelihood alone"),
    Conflict(has.PRIVATE_PROBE, has.TOP_BLOCKS, "it trains no blocks"),
    Conflict(has.PRIVATE_PROBE, has.NOT_RESIDENT, "it needs all weights in one process"),
    Conflict(has.UNWHITENED_PROBE, has.NOT_RESIDENT, "it needs all weights in one process"),
    Conflict(has.PROBE, has.OTHER_OBJECTIVE, "it learns from the loss alone"),
    Conflict(has.PROBE, has.GROWTH, "its steps take milliseconds, and it needs as many of them at any size"),
    Conflict(has.PROBE, has.DELAY, "its passes take milliseconds, so it would gain nothing"),
    Conflict(has.PROBE, has.EPOCHS, "each of its steps has the same examples"),
    Conflict(has.SUBSPACE, has.BACKPROP, "it is made for SPSA, which needs few trained parameters"),
    Conflict(has.SUBSPACE, has.NOT_RESIDENT, "it needs all weights in one process"),
    Conflict(has.SUBSPACE, has.NEW_HEAD, "it trains no new head, only label words", {"trainable": "head"}),
    Conflict(has.SCALES, has.EIGHT_BITS, "it is for the blocks of 4-bit weights"),
    Conflict(has.SCALES, has.SHARDS, "it needs each layer's codes and scales in one process"),
    Conflict(has.PIPELINE, has.NO_SMALL_TRAINABLE, "every shard holds all that is trained"),
    Conflict(has.PIPELINE, has.CONTINUED, "that needs the weights of all its layers"),
    Conflict(has.PIPELINE, has.PRIVACY, "no shard has the whole gradient of an example, to clip it"),
    Conflict(has.PIPELINE, has.SPSA_BELOW, "its shards run either SPSA or a backward pass"),
    Conflict(has.PIPELINE, has.MUON, "its sketches are scaled by the weights of all layers"),
    Conflict(has.PIPELINE, has.EPISODES, "every shard would call the tools"),
    Conflict(has.PIPELINE, has.TEACHER, "one shard would hold all of it"),
    Conflict(has.EVAL_SHARE, has.HIDDEN_DATA, "only their owner decides which rows are evaluated"),
    Conflict(has.TOKENS, has.NO_TOKEN_ROWS, "the other trainables have no rows of embeddings"),
    Conflict(has.QUANTIZATION, has.NO_ADAPTER, "quantized weights cannot be trained"),
    Conflict(has.DELAY, has.NO_ADAPTER, "replicas keep several copies of what is trained, too much for base weights"),
    Conflict(has.STREAMED, has.NO_CHECKPOINTING, "without it a pass keeps all weights"),
    Conflict(has.EPISODES, has.SPSA, "episodes are trained by policy gradients"),
    Conflict(has.JUDGED_EVAL, has.NO_ADAPTER, "the judge compares with the model without its adapter"),
    Conflict(has.REWARDS, has.OTHER_OBJECTIVE, "its objective is its reward", "Leave objective out."),
    Conflict(has.REWARDS, has.READS_LOSSES, "that method needs a loss", {"method": "evolution"}),
    Conflict(has.CURVATURE, has.OTHER_OBJECTIVE, "it needs the curvature of the loss"),
    Conflict(has.BOLD_DRIVER, has.NO_PROBE, "it compares steps that have the same examples"),
    Conflict(has.SPSA_BELOW, has.NO_TOP_BLOCKS, "without one the backward pass goes through all blocks"),
    Conflict(has.HIDDEN_DATA, has.FEW_SHOT, "they cannot be taken from the data"),
    Conflict(has.HIDDEN_DATA, has.NO_CLASSES, "they cannot be taken from the data"),
    Conflict(has.ADAMW, has.ALL_WEIGHTS, "it sends a slope for each trained weight, so it is for adapters"),
    Conflict(has.LOSS_ON_TARGETS, has.NO_TARGETS, "a reward has no targets", {"loss": "policy_gradient"}),
    Conflict(has.LOSS_ON_TARGETS, has.OTHER_OBJECTIVE, "that has no gradient, so only SPSA can train on it"),
    Conflict(has.DPO, has.NO_PAIRS, "it compares two columns of answers", _NAME_PAIRS),
    Conflict(has.DPO, has.NO_ADAPTER, "its reference shares the frozen base weights"),
    Conflict(has.DPO, has.NO_BETA, "at 0 it has no gradient"),
    Conflict(has.DPO, has.SPSA_BELOW, "that measures only the likelihood"),
    Conflict(has.POLICY_GRADIENT, has.NO_REWARDS, "it learns from scored completions"),
    Conflict(has.POLICY_GRADIENT, has.NO_GROUPS, "it compares the completions' rewards"),
    Conflict(has.POLICY_GRADIENT, has.SPSA_BELOW, "that needs a loss, not a reward"),
    Conflict(has.DISTILLATION, has.GREEDY, "a teacher scores sampled tokens"),
    Conflict(has.DISTILLATION, has.BATCH_SCALING, "that would scale the teacher's term too"),
    Conflict(has.KL_TERM, has.NO_ADAPTER, "its reference shares the frozen base weights"),
    Conflict(has.KL_TERM, has.BATCH_SCALING, "that would scale the KL term too"),
    Conflict(has.ENCODER_DECODER, has.NO_TARGETS, "only a decoder-only model is sampled for rewards", _SCORE_BY_F1),
    Conflict(has.ENCODER_DECODER, has.FOR_DECODERS, "they are made for one stack of layers", _ADAMW_ON_LORA),
    Conflict(has.ENCODER_DECODER, has.FIRST_LAYERS, "it has two stacks of them", "To use all layers, leave it out."),
    Conflict(has.LATE_ATTENTION, has.FIRST_LAYERS, "transformers cannot run it without attention", _MORE_LAYERS),
    Conflict(has.LINKED_BLOCKS, has.PIPELINE, "nothing else goes from shard to shard", "Set memory.kind to zero3."),
)


def check_conflicts(config: Any, part: has.Feature | None = None) -> None:
    """Raise a validator's error for the first conflict of a `RunConfig`.

    Args:
        part: A feature whose conflicts alone are checked. A loss or an optimizer passes its own from its `check`, so a
            user's subclass inherits those conflicts, and can lift them.
    """
    if conflict := _first_conflict(config, part):
        context = {"message": conflict.sentence, "index": CONFLICTS.index(conflict), "update_rule": config.update_rule}
        raise PydanticCustomError("conflict", "{message}", context)


def check_model_conflicts(keys: Any, feature: has.Feature, sign: str = "") -> None:
    """Raise `ConfigError` if a run's `ModelKeys` conflict with a feature that only the model's files show.

    Args:
        sign: What has shown the feature, as in "its blocks share weights".
    """
    if conflict := _first_conflict(keys, feature):
        what = f"{conflict.sentence} The model is {keys.model}{sign and f', and {sign}'}."
        raise ConfigError(what, where=conflict.second.keys.split()[0], advice=str(conflict.instead))


def _first_conflict(config: Any, part: has.Feature | None) -> Conflict | None:
    def applies(feature: has.Feature) -> bool:
        return bool(feature.applies and feature.applies(config))

    candidates = (row for row in CONFLICTS if (row.first is part if part else applies(row.first)))
    return next((row for row in candidates if applies(row.second)), None)
