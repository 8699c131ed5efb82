"""The tasks, trainables, scorers and other parts of a run, by name. docs/internals.md shows how to add one.

The classes are named by text, as entry points are, and imported on use. So `zoray._core.schema` can ask them for their
defaults and checks, although they are built on it. SPSA's methods need no such detour: `zoray._core.methods.METHODS`.
"""

from __future__ import annotations

from collections import UserDict
from pkgutil import resolve_name
from typing import Any


class Registry(UserDict[str, Any]):
    """Maps the names in a run file to parts. An entry `package.module:Class` is imported when it is looked up."""

    def __getitem__(self, name: str) -> Any:
        entry = self.data[name]
        return resolve_name(entry) if isinstance(entry, str) else entry


TASKS = Registry(
    causal_lm="zoray._core.schema.tasks:CausalLMTask",
    classification="zoray._core.schema.tasks:ClassificationTask",
    prompted="zoray._core.schema.tasks:LabelWordsTask",
    multiple_choice="zoray._core.schema.tasks:MultipleChoiceTask",
    generation="zoray._core.schema.tasks:GenerationTask",
    reward="zoray._core.schema.tasks:RewardTask",
)
"""Values of `task.kind`. `prompted` is no kind of its own: it stands for a classification with a prompt."""

TRAINABLES = Registry(
    full="zoray._core.trainables.weights:Weights",
    lora="zoray._core.trainables.lora:Lora",
    calibrated="zoray._core.trainables.calibrated:Calibrated",
    head="zoray._core.trainables.head:Head",
    subspace="zoray._core.trainables.subspace:Subspace",
    scales="zoray._core.trainables.scales:Scales",
)
"""Values of `trainable`. Any other text selects weights, as `full` does."""

ESTIMATORS = Registry(
    spsa="zoray._core.recipe:SpsaRecipes",
    backprop="zoray._core.recipe:BackpropRecipes",
)
"""Values of `estimator`."""

ESTIMATOR_VARIANTS = Registry(
    two_sided="zoray._core.recipe:TwoSidedRecipes",
    two_sided_with_curvature="zoray._core.recipe:CurvatureRecipes",
    one_sided="zoray._core.recipe:OneSidedRecipes",
    grouped="zoray._core.recipe:GroupedRecipes",
)
"""Values of `Method.estimator`."""

OPTIMIZERS = Registry(
    adamw="zoray._core.optimizers.adamw:AdamW",
    muon="zoray._core.optimizers.muon:Muon",
)
"""Values of `optimizer`, which may also name a class of the user's."""

LOSSES = Registry(
    likelihood="zoray._core.gradients.losses:Likelihood",
    policy_gradient="zoray._core.gradients.policy_gradient:PolicyGradient",
    dpo="zoray._core.gradients.dpo:Dpo",
)
"""Values of `loss`, which may also name a class of the user's."""

SCORERS = Registry(
    reward="zoray._core.rollouts.reward_function:RewardFunction",
    reward_model="zoray._core.rollouts.reward_model:RewardModel",
    environment="zoray._core.rollouts.reward_function:EnvironmentReward",
    judge="zoray._core.rollouts.judge:Judge",
    teacher="zoray._core.rollouts.teacher:Teacher",
)
"""The kinds of scorers. Each is asked for those that a reward task has."""

ENGINES = Registry(
    transformers="zoray._core.engines.base:Engine",
    vllm="zoray._core.engines.vllm:Vllm",
)
"""Values of `task.engine`."""

MEMORY_KINDS = Registry(
    resident="zoray._core.loading.kinds.resident:ResidentKind",
    zero3="zoray._core.loading.kinds.zero3:Zero3Kind",
    streamed="zoray._core.loading.kinds.streamed:StreamedKind",
    pipeline="zoray._core.loading.kinds.pipeline:PipelineKind",
)
"""Values of `memory.kind`."""
