"""Builds the five stages of a run's steps: the plan, the source, the estimator, the codec and the optimizer.

The keys `estimator`, `method`, `optimizer`, `loss`, `lower_blocks` and `privacy` choose the stages. Other modules also
read these keys, for defaults, checks and reports. The command line and the coordinator import this module, so it
imports no torch.

A `Recipe` here is any such set of stages. The three recipes that users choose from are in
`zoray.run_file.recipe_choice`.
"""

from __future__ import annotations

import math
import os
from abc import abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self, cast

from typing_extensions import TypeVar

from zoray.errors import ConfigError
from zoray.ledger.header import Prepared
from zoray.model.forward.shared_prefixes import passes_share_prefixes
from zoray.schema import RunConfig
from zoray.schema.names import find_part
from zoray.schema.pass_size import divides_groups
from zoray.schema.privacy import private_probe_defaults, with_private_backprop_defaults
from zoray.schema.rules import RecipeRules
from zoray.schema.section import invalid
from zoray.schema.spsa import CRITICAL_DIRECTIONS, GROUP, found_rate_defaults, rate_warnings
from zoray.schema.tasks import section_of
from zoray.schema.traits import Trait
from zoray.spsa.methods.descent import Mezo
from zoray.step.codecs.base import Codec
from zoray.step.codecs.scalars import ScalarCodec
from zoray.step.engines import make_engine
from zoray.step.gradients import private
from zoray.step.gradients.backprop import Backprop
from zoray.step.gradients.base import Estimator
from zoray.step.gradients.groups import GroupCodec, GroupedSpsa, GroupPlan
from zoray.step.gradients.hybrid import Hybrid, HybridCodec, HybridOptimizer, HybridPlan
from zoray.step.gradients.losses import Likelihood, Loss
from zoray.step.gradients.spsa import Spsa
from zoray.step.optimizers.base import GradientOptimizer, MethodOptimizer, Optimizer
from zoray.step.plan import DirectionPlan, ExamplePlan, Plan, SharedBatchPlan
from zoray.step.rollouts.source import Examples, Source
from zoray.system.registry import ESTIMATOR_VARIANTS, LOSSES, OPTIMIZERS, SCORERS

if TYPE_CHECKING:
    from zoray.data.tasks.reward import Reward
    from zoray.model.forward.objective import Objective

# The stages are checked against each other where a recipe is made. Whoever only runs one may leave these out.
_Samples = TypeVar("_Samples", default=Any)
_Measured = TypeVar("_Measured", default=Any)
_Combined = TypeVar("_Combined", default=Any)

_LOWEST_PROBE_RATE = 0.02
"""A tenth of a private probe's default, and several times any default of LoRA."""


@dataclass(frozen=True)
class Recipe(Generic[_Samples, _Measured, _Combined]):
    """The stages of a step, in their order, and a few words on it for the user. `zoray.step.step` runs them."""

    plan: Plan
    source: Source[_Samples]
    estimator: Estimator[_Samples, _Measured]
    codec: Codec[_Measured, _Combined]
    optimizer: Optimizer[_Combined]
    description: str = ""

    def for_ledger(self, header: Prepared) -> Self:
        """Return the stages with what was recorded when the run began. Passes and commits need that."""
        return replace(self, estimator=self.estimator.for_ledger(header), codec=self.codec.for_ledger(header))


class Recipes(RecipeRules[RunConfig]):
    """Makes the recipes of one value of `estimator`."""

    @classmethod
    @abstractmethod
    def plan(cls, config: RunConfig) -> Plan:
        """Return the plan of a run's steps."""

    @classmethod
    @abstractmethod
    def recipe(cls, config: RunConfig) -> Recipe:
        """Return the stages of a run's steps."""

    @classmethod
    def reward_objective(cls, config: RunConfig, task: Reward) -> Objective:
        """Return the player and the scorers of a reward task, and start the processes of the user's code.

        Raises:
            ConfigError: The user's code cannot be imported or called, or nothing scores the episodes.
            ModelError: The teacher is missing, or has another vocabulary.
        """
        from zoray.step.rollouts.player import Player
        from zoray.step.rollouts.reading import TurnReader
        from zoray.step.rollouts.rewards import Rewarded
        from zoray.step.rollouts.scoring import Scoring
        from zoray.step.rollouts.tool_loop import Tools

        keys = task.settings
        tools = Tools(config, task) if keys.has_turns else None
        scorers = [scorer for kind in SCORERS.values() for scorer in kind.of(config, task)]
        if not scorers:
            what = f"Nothing scores the episodes: {keys.environment} has no method get_reward."
            raise ConfigError(what, where="task.environment", advice="add one, or name a function in task.reward")
        scoring = Scoring(scorers, config.reward_names, keys.temperature, config.has_adapter)
        player = Player(task.generator, tools, make_engine(config).make_sampler(), TurnReader(config, task))
        return Rewarded(player, scoring)


def make_recipe(config: RunConfig) -> Recipe:
    """Return the stages of a run's steps.

    Raises:
        ConfigError: The run is private, and an added estimator is not.
    """
    recipe = cast(type[Recipes], config.recipe_rules).recipe(config)
    if config.privacy and not isinstance(recipe.codec, private.PrivateCodec):
        advice = "Leave estimator out, and set optimizer to adamw."
        raise ConfigError(f"Estimator {config.estimator} adds no noise.", where="privacy", advice=advice)
    return recipe


def plain_recipe(optimizer: GradientOptimizer[Any] | None, passes: int, budget: int) -> Recipe:
    """Return the stages for a program that has no run file, and brings one batch for each pass."""
    if optimizer is None:
        return Recipe(DirectionPlan(passes), Examples(), Spsa(), ScalarCodec(passes), MethodOptimizer(Mezo()))
    loss = Likelihood()
    codec = optimizer.make_codec(budget, "mean", loss)
    estimator = Backprop(loss, optimizer.fast_passes)
    return Recipe(ExamplePlan(passes, 1), loss.source(), estimator, codec, optimizer)


class BackpropRecipes(Recipes):
    """`estimator: backprop`, with any loss and any optimizer."""

    backpropagates = True
    implied_by = ("optimizer", "loss")
    keys: ClassVar[Mapping[str, str | None]] = {
        "batch_size": "per_direction_batch_size",
        "per_pass_batch_size": "directions_per_pass",
        "bytes_per_step": "directions",
        "aggregation": None,
        "backprop_blocks": None,
        "lower_blocks": None,
        "gradient_checkpointing": None,
        "optimizer": "method",
        "loss": "objective",
        "warmup_steps": None,
        "warmup_ratio": None,
        "slope_bits": None,
        "max_grad_norm": None,
        "adam_beta1": None,
        "adam_beta2": None,
        "adam_epsilon": None,
        "beta": None,
        "scale_rewards": None,
        "mask_truncated_completions": None,
    }

    @classmethod
    def plan(cls, config: RunConfig) -> Plan:
        kind: type[ExamplePlan] = HybridPlan if config.lower_blocks == "spsa" else ExamplePlan
        balanced = optimizer_class(vars(config)).fast_passes and config.task.architecture == "causal"
        plan = kind(config.batch_size, config.per_pass_batch_size, config.seed, balanced)
        return private.private_plan(plan, config) if config.privacy else plan

    @classmethod
    def recipe(cls, config: RunConfig) -> Recipe:
        """Return the stages of the run's loss and optimizer, or their hybrid or private form."""
        loss = loss_class(vars(config)).from_config(config)
        optimizer = optimizer_class(vars(config)).from_config(config)
        plan = cls.plan(config)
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
        text = f"backprop on {config.batch_size} examples {_per_step(config)}"
        text += f", {optimizer.describe(config.bytes_per_step)}"
        if config.privacy:
            noised = private.PrivateProbe if config.trainable_rule.is_linear_probe else private.PrivateBackprop
            in_parts = private.PrivateCodec(codec, config.privacy.parts)
            return Recipe(plan, source, noised(estimator, config), in_parts, optimizer, text)
        if config.lower_blocks == "spsa":
            hybrid = Hybrid(estimator, Spsa(config.epsilon, curvature=True))
            text += f", {len(plan.passes)} directions below the top {config.backprop_blocks} blocks"
            return Recipe(plan, source, hybrid, HybridCodec(codec), HybridOptimizer(optimizer, config.peak_rate), text)
        return Recipe(plan, source, estimator, codec, optimizer, text)

    @classmethod
    def objective(cls, config: RunConfig) -> Objective | None:
        return loss_class(vars(config)).from_config(config).objective()

    @classmethod
    def with_early_defaults(cls, given: dict[str, Any]) -> dict[str, Any]:
        """Add the optimizer, the defaults of the task, and those of privacy."""
        given = section_of(given.get("task")).for_backprop(given | {"optimizer": optimizer_name(given)})
        allows_probe = given.get("optimizer") == "adamw" and given.get("loss") in (None, "likelihood")
        return with_private_backprop_defaults(given, allows_probe)

    @classmethod
    def loss_for_pairs(cls, given: Mapping[str, Any]) -> str | None:
        """Return DPO for AdamW, unless a loss is given."""
        return "dpo" if optimizer_name(given) == "adamw" and given.get("loss") is None else None

    @classmethod
    def used_keys(cls, given: Mapping[str, Any]) -> set[str]:
        """Leave out the keys of other optimizers and losses. The hybrid reads `epsilon` too."""
        of_parts = {key for part in (*OPTIMIZERS.values(), *LOSSES.values()) for key in part.keys}
        used = cls.keys.keys() - of_parts | {*optimizer_class(given).keys, *loss_class(given).keys}
        return used | {"epsilon"} if given.get("lower_blocks") == "spsa" else used

    @classmethod
    def trainable(cls, given: Mapping[str, Any]) -> Any:
        return optimizer_class(given).trainable(given.get("trainable"))

    @classmethod
    def defaults(cls, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the loss, and the learning rate, which is None if it depends on the model."""
        return {"loss": loss_name(given), "learning_rate": default_rate(given)} | private_probe_defaults(given)

    @classmethod
    def rate_for_model(cls, config: RunConfig, hidden_size: Callable[[], int]) -> float | None:
        return default_rate(vars(config), hidden_size())

    @classmethod
    def defaults_after_probe(cls, config: RunConfig) -> dict[str, Any]:
        return optimizer_class(vars(config)).defaults_after_probe(config)

    @classmethod
    def warnings(cls, config: RunConfig) -> list[str]:
        """Warn of a learning rate that was probably chosen for another optimizer or trainable."""
        if config.privacy and config.trainable_rule.is_linear_probe and config.peak_rate < _LOWEST_PROBE_RATE:
            return [
                f"a private linear probe hardly learns at learning_rate {config.peak_rate:g}: leave that key out, or "
                "set trainable to lora, which such a rate suits"
            ]
        return optimizer_class(vars(config)).warnings(config)

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse what the loss or the optimizer cannot train, and a robust mean of too few passes."""
        loss_class(vars(config)).check(config)
        optimizer_class(vars(config)).check(config)
        if config.aggregation != "mean" and len(config.passes) < 3:
            what = f"aggregation {config.aggregation} needs 3 passes or more, and a step has {len(config.passes)}."
            raise invalid("aggregation", what, "Raise batch_size, or lower per_pass_batch_size.")
        if config.aggregation != "mean":
            _check_later_passes(config)


class SpsaRecipes(Recipes):
    """`estimator: spsa`. The run's method says which variant measures its slopes."""

    implied_by = ("method", "find_rate")
    keys: ClassVar[Mapping[str, str | None]] = {
        "method": None,
        "find_rate": None,
        "epsilon": None,
        "directions": "bytes_per_step",
        "per_direction_batch_size": "batch_size",
        "directions_per_pass": "per_pass_batch_size",
    }

    @classmethod
    def plan(cls, config: RunConfig) -> Plan:
        return _variant(config).plan(config)

    @classmethod
    def recipe(cls, config: RunConfig) -> Recipe:
        return _variant(config).recipe(config)

    @classmethod
    def with_early_defaults(cls, given: dict[str, Any]) -> dict[str, Any]:
        """Add the recipe of a run that finds its learning rate. A null in one of SPSA's keys stands for its default."""
        given = {key: value for key, value in given.items() if value is not None or key not in SpsaRecipes.keys}
        return given | {key: value for key, value in found_rate_defaults(given).items() if given.get(key) is None}

    @classmethod
    def compiles(cls, config: RunConfig) -> bool:
        """Return True, except for a subclass that is registered under another name."""
        return config.estimator == "spsa"

    @classmethod
    def warnings(cls, config: RunConfig) -> list[str]:
        """Warn of a learning rate that was probably chosen for another method, and of a poor choice of keys."""
        if config.find_rate and config.method != "grouped":
            return [f"find_rate has no effect with method {config.method}: it is for method grouped"]
        trains_all = config.trainable == "full"
        warnings = rate_warnings(config.method, config.peak_rate, trains_all=trains_all)
        if not warnings and trains_all and config.method == "curvature":
            return [
                "method curvature learns slowly on all weights. In a new run, leave method and learning_rate out, and "
                "write `trainable: calibrated`; or, to train all weights, `find_rate: true`"
            ]
        return warnings

    @classmethod
    def assumed_noise_scale(cls, config: RunConfig) -> float:
        if config.privacy:
            return math.inf  # the added noise outweighs that of the directions
        if config.trainable_rule.is_linear_probe:
            return 0.0  # curvature limits its steps, so one of any size counts as one
        return math.inf if Trait.LINEAR_PROGRESS in config.traits else CRITICAL_DIRECTIONS

    @classmethod
    def check(cls, config: RunConfig) -> None:
        """Refuse a method that lacks something it needs."""
        method = config.method_rule
        if config.learning_rate is None and method.default_learning_rate is None:
            what = f"The best learning rate of method {config.method} depends on the model, and none is given."
            advice = "Give one; `zoray tune` finds it."
            if config.privacy:
                advice = "Give one that `zoray tune` has found on public data. Or set optimizer to adamw."
            raise invalid("learning_rate", what, advice)
        for step, directions in ((0, config.directions), *config.later_sizes):
            if directions < method.min_directions:
                what = f"Method {config.method} compares the directions of a step."
                raise invalid(f"directions.{step}", what, f"Use at least {method.min_directions} directions.")


class TwoSidedRecipes(SpsaRecipes):
    """Two losses for each direction, on a batch of its own."""

    plan_class: ClassVar[type[DirectionPlan]] = DirectionPlan
    spsa: ClassVar[Spsa] = Spsa()

    @classmethod
    def plan(cls, config: RunConfig) -> Plan:
        sizes = config.directions, config.directions_per_pass, config.per_direction_batch_size
        plan = cls.plan_class(*sizes, config.seed, cls.spsa.curvature)
        return private.private_plan(plan, config) if config.privacy else plan

    @classmethod
    def estimator(cls, config: RunConfig) -> Spsa:
        """Return the stage that measures the slopes."""
        return replace(cls.spsa, epsilon=config.epsilon, compiled=config.compiled)

    @classmethod
    def recipe(cls, config: RunConfig) -> Recipe:
        """Return the stages of the run's method, or their private form."""
        plan = cls.plan(config)
        estimator = cls.estimator(config)
        if not config.privacy:
            estimator = replace(estimator, wanted_tree="all" if passes_share_prefixes(config) else "evaluations")
        codec = ScalarCodec(config.directions, cls.assumed_noise_scale(config) / plan.pass_width)
        optimizer = MethodOptimizer(config.method_rule)
        text = f"{config.directions} directions × {config.per_direction_batch_size} examples {_per_step(config)}"
        if config.privacy:
            in_parts = private.PrivateCodec(codec, config.privacy.parts)
            return Recipe(plan, Examples(), private.PrivateSpsa(estimator, config), in_parts, optimizer, text)
        return Recipe(plan, Examples(), estimator, codec, optimizer, text)


class CurvatureRecipes(TwoSidedRecipes):
    """One more loss in each step, for the methods that need the curvature."""

    spsa = Spsa(curvature=True)


class OneSidedRecipes(TwoSidedRecipes):
    """One loss for each direction and one that they share, all on one batch."""

    plan_class = SharedBatchPlan
    spsa = Spsa(one_sided=True)


class GroupedRecipes(TwoSidedRecipes):
    """One loss for each direction, on the batch of its group."""

    plan_class = GroupPlan

    @classmethod
    def plan(cls, config: RunConfig) -> Plan:
        plan = super().plan(config)
        if not (isinstance(plan, GroupPlan) and divides_groups(config)) or GROUP % config.directions_per_pass:
            return plan
        return replace(plan, passes_per_group=math.ceil(min(GROUP, config.directions) / config.directions_per_pass))

    @classmethod
    def recipe(cls, config: RunConfig) -> Recipe:
        recipe = super().recipe(config)
        plan = recipe.plan
        if not isinstance(plan, GroupPlan) or plan.passes_per_group == 1:
            return recipe
        sizes = {"pass_width": plan.pass_width, "passes_per_group": plan.passes_per_group}
        return replace(
            recipe, codec=GroupCodec(**asdict(cast(ScalarCodec, recipe.codec)), epsilon=config.epsilon, **sizes)
        )

    @classmethod
    def estimator(cls, config: RunConfig) -> Spsa:
        return GroupedSpsa(config.epsilon, compiled=config.compiled, fisher=config.find_rate)


def _per_step(config: RunConfig) -> str:
    return "per step" if config.has_one_size else "per step at first"


def _check_later_passes(config: RunConfig) -> None:
    """Refuse an entry of the schedule with too few passes for a robust mean, unless it is the rest of the epochs."""
    plan = config.plan
    *earlier, last = config.spans()
    for span in earlier if config.counts_examples and last.steps == 1 else [*earlier, last]:
        if (passes := len(plan.resized(span.size).passes)) < 3:
            what = f"aggregation {config.aggregation} needs 3 passes or more, and step {span.first} has {passes}."
            advice = f"Raise its batch_size to {2 * plan.pass_width + 1} or more, or lower per_pass_batch_size."
            raise invalid(f"batch_size.{span.first}", what, advice)


def _variant(config: RunConfig) -> type[Recipes]:
    variant: type[Recipes] = ESTIMATOR_VARIANTS[config.method_rule.estimator]
    return variant


def optimizer_name(given: Mapping[str, Any]) -> Any:
    """Return the key `optimizer`, or its default."""
    return "adamw" if given.get("optimizer") is None else given["optimizer"]


def optimizer_class(given: Mapping[str, Any]) -> type[GradientOptimizer[Any]]:
    """Return the class of the optimizer, from keys that need not be checked yet."""
    optimizer: type[GradientOptimizer[Any]] = find_part(
        OPTIMIZERS, optimizer_name(given), "optimizer", GradientOptimizer, given.get("task")
    )
    return optimizer


def loss_name(given: Mapping[str, Any]) -> Any:
    """Return the key `loss`, or the task's default."""
    return section_of(given.get("task")).default_loss(given) if given.get("loss") is None else given["loss"]


def loss_class(given: Mapping[str, Any]) -> type[Loss[Any]]:
    """Return the class of the loss that the given keys select."""
    loss: type[Loss[Any]] = find_part(LOSSES, loss_name(given), "loss", Loss, given.get("task"))
    return loss


def default_rate(given: Mapping[str, Any], hidden_size: int | None = None) -> float | None:
    """Return the optimizer's default learning rate for this loss, or None if it needs the model's hidden size."""
    rate = optimizer_class(given).default_rate(given, hidden_size)
    factor = loss_class(given).rate_factor
    return rate if rate is None or factor == 1 else float(f"{rate * factor:.2g}")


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
