"""The tasks, trainables, estimators and engines that a run file can name. docs/extending.md shows how to add one.

The classes are named by text, as entry points are, and imported when a run uses them. So `zoray.schema` can ask them
for their defaults and checks, although they are built on it. Methods depend on nothing: see `zoray.methods.METHODS`.
"""

from __future__ import annotations

from collections import UserDict
from pkgutil import resolve_name
from typing import Any


class Registry(UserDict[str, Any]):
    """Maps the names in a run file to parts. An entry `package.module:Class` is imported when it is looked up."""

    @property
    def paths(self) -> dict[str, Any]:
        """Return the entries as they were registered. Reading them imports nothing."""
        return self.data

    def __getitem__(self, name: str) -> Any:
        entry = self.data[name]
        return resolve_name(entry) if isinstance(entry, str) else entry


TASKS = Registry(
    causal_lm="zoray.schema.tasks.causal:CausalLMTask",
    classification="zoray.schema.tasks.classification:ClassificationTask",
    prompted="zoray.schema.tasks.classification:LabelWordsTask",
    multiple_choice="zoray.schema.tasks.multiple_choice:MultipleChoiceTask",
    generation="zoray.schema.tasks.generation:GenerationTask",
    reward="zoray.schema.tasks.reward:RewardTask",
)
"""`task.kind` names one of these. `prompted` is no kind of its own: it stands for a classification with a prompt."""

TRAINABLES = Registry(
    full="zoray.trainables.weights:Weights",
    lora="zoray.trainables.lora:Lora",
    head="zoray.trainables.head:Head",
    subspace="zoray.trainables.subspace:Subspace",
)
"""`trainable` names one of these. Any other text selects weights, as `full` does."""

ESTIMATORS = Registry(
    spsa="zoray.estimators.spsa:Spsa",
    backprop="zoray.estimators.backprop:Backprop",
)
"""`estimator` names one of these."""

ESTIMATOR_VARIANTS = Registry(
    two_sided="zoray.estimators.two_sided:TwoSided",
    two_sided_with_curvature="zoray.estimators.two_sided:TwoSidedWithCurvature",
    one_sided="zoray.estimators.one_sided:OneSided",
    hybrid="zoray.estimators.hybrid:Hybrid",
    private_backprop="zoray.estimators._private:PrivateBackprop",
    private_probe="zoray.estimators._private:PrivateProbe",
    private_spsa="zoray.estimators._private:PrivateSpsa",
)
"""Other keys choose these: `Method.estimator` for SPSA, `lower_blocks` for backprop, and `privacy`."""

OPTIMIZERS = Registry(
    adamw="zoray.optimizers.adamw:AdamW",
    muon="zoray.optimizers.muon:Muon",
)
"""The key `optimizer` names one of these, or a class of the user's."""

LOSSES = Registry(
    likelihood="zoray.losses.likelihood:Likelihood",
    policy_gradient="zoray.losses.policy_gradient:PolicyGradient",
    dpo="zoray.losses.dpo:Dpo",
)
"""The key `loss` names one of these, or a class of the user's."""

ENGINES = Registry(
    transformers="zoray.engines.base:Engine",
    vllm="zoray.engines.vllm:Vllm",
)
"""`task.engine` names one of these."""
