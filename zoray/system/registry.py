"""The tasks, trainables, scorers and other parts of a run, by name. docs/design.md shows how to add one.

The classes are named by text, as entry points are, and imported on use. So `zoray.schema` can ask them for their
defaults and checks, although they are built on it. SPSA's methods need no such detour: `zoray.spsa.methods.METHODS`.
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
    causal_lm="zoray.schema.tasks:CausalLMTask",
    classification="zoray.schema.tasks:ClassificationTask",
    prompted="zoray.schema.tasks:LabelWordsTask",
    multiple_choice="zoray.schema.tasks:MultipleChoiceTask",
    generation="zoray.schema.tasks:GenerationTask",
    reward="zoray.schema.tasks:RewardTask",
)
"""Values of `task.kind`. `prompted` is no kind of its own: it stands for a classification with a prompt."""

TRAINABLES = Registry(
    full="zoray.step.trainables.weights:Weights",
    lora="zoray.step.trainables.lora:Lora",
    calibrated="zoray.step.trainables.calibrated:Calibrated",
    head="zoray.step.trainables.head:Head",
    subspace="zoray.step.trainables.subspace:Subspace",
    scales="zoray.step.trainables.scales:Scales",
)
"""Values of `trainable`. Any other text selects weights, as `full` does."""

ESTIMATORS = Registry(
    spsa="zoray.step.recipe:SpsaRecipes",
    backprop="zoray.step.recipe:BackpropRecipes",
)
"""Values of `estimator`."""

ESTIMATOR_VARIANTS = Registry(
    two_sided="zoray.step.recipe:TwoSidedRecipes",
    two_sided_with_curvature="zoray.step.recipe:CurvatureRecipes",
    one_sided="zoray.step.recipe:OneSidedRecipes",
    grouped="zoray.step.recipe:GroupedRecipes",
)
"""Values of `Method.estimator`."""

OPTIMIZERS = Registry(
    adamw="zoray.step.optimizers.adamw:AdamW",
    muon="zoray.step.optimizers.muon:Muon",
)
"""Values of `optimizer`, which may also name a class of the user's."""

LOSSES = Registry(
    likelihood="zoray.step.gradients.losses:Likelihood",
    policy_gradient="zoray.step.gradients.policy_gradient:PolicyGradient",
    dpo="zoray.step.gradients.dpo:Dpo",
)
"""Values of `loss`, which may also name a class of the user's."""

SCORERS = Registry(
    reward="zoray.step.rollouts.reward_function:RewardFunction",
    reward_model="zoray.step.rollouts.reward_model:RewardModel",
    environment="zoray.step.rollouts.reward_function:EnvironmentReward",
    judge="zoray.step.rollouts.judge:Judge",
    teacher="zoray.step.rollouts.teacher:Teacher",
)
"""The kinds of scorers. Each is asked for those that a reward task has."""

ENGINES = Registry(
    transformers="zoray.step.engines.base:Engine",
    vllm="zoray.step.engines.vllm:Vllm",
)
"""Values of `task.engine`."""

MEMORY_KINDS = Registry(
    resident="zoray.step.loading.kinds.resident:ResidentKind",
    zero3="zoray.step.loading.kinds.zero3:Zero3Kind",
    streamed="zoray.step.loading.kinds.streamed:StreamedKind",
    pipeline="zoray.step.loading.kinds.pipeline:PipelineKind",
)
"""Values of `memory.kind`."""
