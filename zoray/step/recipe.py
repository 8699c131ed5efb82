"""Builds the five stages of a run's steps: the plan, the source, the estimator, the codec and the optimizer.

The keys `estimator`, `method`, `optimizer`, `loss`, `lower_blocks` and `privacy` choose the stages. The plan comes
with the configuration. The command line and the coordinator import this module, so it imports no torch.

A `Recipe` here is any such set of stages. The three recipes that users choose from are in
`zoray.run_file.recipe_choice`.
"""

from __future__ import annotations

import math
import os
from dataclasses import asdict, dataclass, replace
from typing import Any, Self

from zoray.errors import ConfigError
from zoray.ledger.header import Prepared
from zoray.model.forward.shared_prefixes import passes_share_prefixes
from zoray.plurals import counted
from zoray.schema import RunConfig
from zoray.schema.names import find_part
from zoray.schema.plan import DirectionPlan, ExamplePlan, GroupPlan, Plan
from zoray.schema.traits import Trait
from zoray.spsa.methods.descent import Mezo
from zoray.step.codecs.base import Codec
from zoray.step.codecs.scalars import ScalarCodec
from zoray.step.gradients import private
from zoray.step.gradients.backprop import Backprop
from zoray.step.gradients.base import Estimator
from zoray.step.gradients.dpo import Dpo
from zoray.step.gradients.groups import GroupCodec, GroupedSpsa
from zoray.step.gradients.hybrid import Hybrid, HybridCodec, HybridOptimizer
from zoray.step.gradients.losses import Likelihood, Loss
from zoray.step.gradients.policy_gradient import PolicyGradient
from zoray.step.gradients.spsa import Spsa
from zoray.step.optimizers.adamw import AdamW
from zoray.step.optimizers.base import GradientOptimizer, MethodOptimizer, Optimizer
from zoray.step.optimizers.muon import Muon
from zoray.step.rollouts.source import Examples, Source

OPTIMIZER_CLASSES: dict[str, type[GradientOptimizer[Any]]] = {"adamw": AdamW, "muon": Muon}
LOSS_CLASSES: dict[str, type[Loss[Any]]] = {"likelihood": Likelihood, "policy_gradient": PolicyGradient, "dpo": Dpo}
"""The classes of the entries of `OPTIMIZERS` and `LOSSES` in `zoray.schema.backprop`."""

# The stages are checked against each other where a recipe is made. Whoever only runs one may leave these out.


@dataclass(frozen=True)
class Recipe[Samples, Measured, Combined]:
    """The stages of a step, in their order, and a few words on it for the user. `zoray.step.step` runs them."""

    plan: Plan
    source: Source[Samples]
    estimator: Estimator[Samples, Measured]
    codec: Codec[Measured, Combined]
    optimizer: Optimizer[Combined]
    description: str = ""

    def for_ledger(self, header: Prepared) -> Self:
        """Return the stages with what was recorded when the run began. Passes and commits need that."""
        return replace(self, estimator=self.estimator.for_ledger(header), codec=self.codec.for_ledger(header))


def make_recipe(config: RunConfig) -> Recipe[Any, Any, Any]:
    """Return the stages of a run's steps.

    Raises:
        ConfigError: The run is private, and an added estimator is not.
    """
    recipe = _backprop_recipe(config) if config.recipe_rules.backpropagates else _spsa_recipe(config)
    if config.privacy and not isinstance(recipe.codec, private.PrivateCodec):
        advice = "Leave estimator out, and set optimizer to adamw."
        raise ConfigError(f"Estimator {config.estimator} adds no noise.", where="privacy", advice=advice)
    return recipe


def make_loss(config: RunConfig) -> Loss[Any]:
    """Return the loss of a run that backpropagates."""
    kind: type[Loss[Any]] = find_part(LOSS_CLASSES, config.loss, "loss", Loss, config.task)
    return kind.from_config(config)


def plain_recipe(optimizer: GradientOptimizer[Any] | None, passes: int, budget: int) -> Recipe[Any, Any, Any]:
    """Return the stages for a program that has no run file, and brings one batch for each pass."""
    if optimizer is None:
        return Recipe(DirectionPlan(passes), Examples(), Spsa(), ScalarCodec(passes), MethodOptimizer(Mezo()))
    loss = Likelihood()
    codec = optimizer.make_codec(budget, "mean", loss)
    estimator = Backprop(loss, optimizer.fast_passes)
    return Recipe(ExamplePlan(passes, 1), loss.source(), estimator, codec, optimizer)


def _backprop_recipe(config: RunConfig) -> Recipe[Any, Any, Any]:
    """Return the stages of the run's loss and optimizer, or their hybrid or private form."""
    loss = make_loss(config)
    kind = find_part(OPTIMIZER_CLASSES, config.optimizer, "optimizer", GradientOptimizer, config.task)
    optimizer: GradientOptimizer[Any] = kind.from_config(config)
    plan = config.plan
    source = loss.source()
    estimator = Backprop(
        loss,
        fused=optimizer.fast_passes or loss.shares_prompts,
        blocks=config.backprop_blocks,
        matrices_only=config.trainable == "full",
        checkpointing=bool(config.gradient_checkpointing),
        memory_share=memory_share(config),
        blocks_by_lists=Trait.LISTED_BLOCKS in config.traits,
        wants_tree=passes_share_prefixes(config),
        may_overlap=config.loss in ("likelihood", "dpo") and not config.memory.max_tokens,
    )
    codec = optimizer.make_codec(config.bytes_per_step, config.aggregation, loss)
    text = f"backprop on {_per_step(config, config.batch_size)}, {optimizer.describe(config.bytes_per_step)}"
    if config.privacy:
        noised = private.PrivateProbe if config.trainable_rule.is_linear_probe else private.PrivateBackprop
        in_parts = private.PrivateCodec(codec, config.privacy.parts)
        return Recipe(plan, source, noised(estimator, config), in_parts, optimizer, text)
    if config.lower_blocks == "spsa":
        hybrid = Hybrid(estimator, Spsa(config.epsilon, curvature=True))
        text += f", {counted(len(plan.passes), 'direction')} below the top {config.backprop_blocks} blocks"
        return Recipe(plan, source, hybrid, HybridCodec(codec), HybridOptimizer(optimizer, config.peak_rate), text)
    return Recipe(plan, source, estimator, codec, optimizer, text)


def _spsa_recipe(config: RunConfig) -> Recipe[Any, Any, Any]:
    """Return the stages of the run's method, or their private form."""
    plan = config.plan
    variant = config.method_rule.estimator
    estimator = Spsa(curvature=variant == "two_sided_with_curvature", one_sided=variant == "one_sided")
    if variant == "grouped":
        estimator = GroupedSpsa(fisher=config.find_rate)
    estimator = replace(estimator, epsilon=config.epsilon)
    codec = ScalarCodec(config.directions, config.assumed_noise_scale / plan.pass_width)
    optimizer = MethodOptimizer(config.method_rule)
    text = f"{counted(config.directions, 'direction')} × {_per_step(config, config.per_direction_batch_size)}"
    if config.privacy:
        in_parts = private.PrivateCodec(codec, config.privacy.parts)
        return Recipe(plan, Examples(), private.PrivateSpsa(estimator, config), in_parts, optimizer, text)
    estimator = replace(estimator, wanted_tree="all" if passes_share_prefixes(config) else "evaluations")
    if isinstance(plan, GroupPlan) and plan.passes_per_group > 1:
        sizes = {"pass_width": plan.pass_width, "passes_per_group": plan.passes_per_group}
        codec = GroupCodec(**asdict(codec), epsilon=config.epsilon, **sizes)
    return Recipe(plan, Examples(), estimator, codec, optimizer, text)


def _per_step(config: RunConfig, examples: int) -> str:
    return f"{counted(examples, 'example')} per step{'' if config.has_one_size else ' at first'}"


def memory_share(config: RunConfig) -> float:
    """Return `Backprop.memory_share`. Other replicas may see the same free memory at the same moment."""
    if config.gradient_checkpointing != "auto" or not config.memory.rules.is_whole:
        return 0.0
    if config.gpus_per_replica:
        return min(1.0, config.gpus_per_replica)  # a GPU that runs out raises an error, and the pass is repeated
    at_once = max(config.replicas, os.cpu_count() or 1)
    if config.has_one_size:
        at_once = min(at_once, math.ceil(config.batch_size / config.per_pass_batch_size))
    return 1 / (1 + at_once)
