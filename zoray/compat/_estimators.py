"""The estimators of the releases up to 0.3.0, each of which was all five stages of a step.

It works both ways. The built-in estimators are made of today's stages. And a program's own estimator runs as a
`Recipe` whose stages call its methods.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self
from weakref import WeakKeyDictionary

from typing_extensions import TypeVar

from zoray._core.codecs.base import Aggregation, Codec, Shapes, Weighted, share_weights
from zoray._core.codecs.scalars import ScalarCodec, mean_pass
from zoray._core.gradients import backprop, base, spsa
from zoray._core.ledger.commits import Ranks
from zoray._core.ledger.header import Header, recorded_ranks
from zoray._core.lookup.old_names import old_signature
from zoray._core.methods.base import Method, State
from zoray._core.methods.descent import Mezo
from zoray._core.methods.probes import ProbeResult, StepUpdate, decide_commit
from zoray._core.optimizers.base import Optimizer as OptimizerStage
from zoray._core.plan import DirectionPlan, ExamplePlan, Plan
from zoray._core.protocol.state import Settings
from zoray._core.recipe import (
    BackpropRecipes,
    Recipe,
    Recipes,
    SpsaRecipes,
    TwoSidedRecipes,
    loss_class,
    make_recipe,
    memory_share,
    optimizer_class,
)
from zoray._core.records import Decoder, PassResult, Step, Work
from zoray._core.rollouts.source import Examples, Source
from zoray._core.run import coordination
from zoray._core.schema import RunConfig
from zoray._core.step import Committer, Worker
from zoray.compat import _hybrid as hybrid
from zoray.compat import _losses, _optimizers
from zoray.compat._losses import as_core, as_released
from zoray.compat._registries import ESTIMATOR_VARIANTS, ESTIMATORS, LOSSES, OPTIMIZERS
from zoray.errors import ConfigError, RunError

if TYPE_CHECKING:
    from torch import nn

    from zoray._core.batches import Batches
    from zoray._core.data.base import Task
    from zoray._core.forward.batch import Batch
    from zoray._core.forward.loss import RowLosses
    from zoray._core.memory.base import WeightStore
    from zoray._core.replica import Replica

_Config = TypeVar("_Config", default=Any)


class EstimatorRules(Recipes, ABC, Generic[_Config]):
    """The keys of an estimator, and the shape of its steps."""

    more_passes: ClassVar[str]

    @classmethod
    @abstractmethod
    def from_config(cls, config: Any) -> Any:
        """Make the estimator of a run."""

    @classmethod
    def plan(cls, config: RunConfig) -> Plan:
        """Return the shape of the run's estimator as a plan."""
        private = cls._private_recipes(config)
        return private.plan(config) if private else _ItsPlan(cls.from_config(config))

    @classmethod
    def recipe(cls, config: RunConfig) -> Recipe:
        """Return stages that call the run's estimator."""
        private = cls._private_recipes(config)
        return private.recipe(config) if private else as_recipe(cls.from_config(config))

    @classmethod
    def _private_recipes(cls, config: RunConfig) -> type[Recipes] | None:
        """Return the private stages, which those releases ran in place of a subclass of `Backprop` or a variant."""
        if not config.privacy:
            return None
        return BackpropRecipes if issubclass(cls, Backprop) else TwoSidedRecipes if config.estimator == "spsa" else None

    @property
    @abstractmethod
    def passes(self) -> list[range]:
        """Return what each pass of a step has: numbers of directions, or of examples."""

    @property
    @abstractmethod
    def examples(self) -> int:
        """Return how many examples a step reads. One that several directions share counts for each."""

    @property
    @abstractmethod
    def rows(self) -> int:
        """Return the number of examples in one batch."""

    @property
    @abstractmethod
    def pass_sizes(self) -> dict[str, int]:
        """Return the keys that make a pass smaller, with their values; the one to lower first comes first."""

    @property
    @abstractmethod
    def commit_bytes(self) -> int:
        """Return about how many bytes a step adds to the ledger."""

    def commit_bytes_for(self, weights: int) -> int:
        """Return `commit_bytes` for a number of trained weights."""
        return self.commit_bytes

    def optimizer_bytes(self, weights: int) -> int:
        """Return about how much memory the optimizer takes in each process, for a number of trained weights."""
        return 0

    @abstractmethod
    def describe(self) -> str:
        """Describe a step in a few words, for the user."""

    @property
    def distinct_examples(self) -> int:
        """Return by how many examples a step advances in the data."""
        return self.examples


class Estimator(EstimatorRules[RunConfig]):
    """Everything about a step that depends on how slopes are measured. It is immutable."""

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass takes another number of forwards than the others."""
        return False

    @property
    def slope_bits(self) -> int | None:
        """Return the bits of a slope if passes send them in blocks, and None otherwise."""
        return None

    def make_state(self, memory: WeightStore) -> Any:
        """Return what a replica keeps besides its weights, at step 0, or None if commits hold the update itself."""
        return None

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze what `trainable` has selected and this estimator does not train."""

    @abstractmethod
    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the batches of a pass. A batch that is used several times is the same object."""

    def first_batch(self, task: Task) -> Batch:
        """Return the batch for `prepare`."""
        return self.batches(task, 0, 0)[0]

    @abstractmethod
    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        """Make a replica at step 0 ready for passes. Return what the ledger's header must record for `for_ledger`."""

    @abstractmethod
    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        """Run a pass at the replica's weights, which are only read."""

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of a batch of held-out examples."""
        return replica.evaluate(batch)

    def for_ledger(self, header: Any) -> Self:
        """Return the estimator with what `prepare` has recorded in a ledger's header."""
        return self

    @abstractmethod
    def decide(
        self,
        step: int,
        results: Sequence[Any],
        *,
        learning_rate: float,
        previous: bytes,
        weight_decay: float = 0.0,
        state: State = (),
    ) -> StepUpdate:
        """Return the commit of a step, from the results of its passes in their order."""

    def commit(self, step: Step, results: Sequence[Any]) -> StepUpdate:
        """Call `decide`, for the state machine."""
        keywords = {name: getattr(step, name) for name in ("learning_rate", "weight_decay", "previous", "state")}
        return self.decide(step.number, results, **keywords)

    def of_step(self, task: Task, seed: int, step: int) -> Any:
        """Return the indices of a step's examples, as a plan does."""
        return task.of_step(seed, step, self.distinct_examples)

    def at(self, extent: object) -> Self:
        """Refuse a step of another size. The configuration of a run with this estimator has refused it before."""
        raise RunError("The batch of an Estimator cannot change.", advice="Use zoray.train_steps, or `zoray train`.")

    adds_early: ClassVar[bool] = False

    def add_early(self, results: Sequence[Any]) -> None:
        """Do nothing: `decide` gets all results at once."""

    def defect(self, part: int, result: PassResult) -> str | None:
        """Describe what is malformed in a result, or return None. A program's own `decide` may expect anything."""
        return None

    def _plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        return spsa.Spsa(one_sided=isinstance(self, OneSided)).plain_pass(replica, batches)


@dataclass(frozen=True)
class Spsa(Estimator, SpsaRecipes):
    """Slopes from differences of losses."""

    directions: int
    directions_per_pass: int = 1
    method: Method = field(default_factory=Mezo)
    batch_size: int = 1
    epsilon: float = 1e-3
    seed: int = 0
    compiled: bool = False

    more_passes = DirectionPlan.more_passes

    @classmethod
    def from_config(cls, config: RunConfig) -> Any:
        """Return this subclass; for `Spsa` itself, the variant that the run's method goes with."""
        if config.privacy and cls is Spsa:
            return _Private.from_config(config)
        if config.method_rule.estimator == "grouped" and cls is Spsa:
            what = f"Method {config.method} has no Estimator."
            raise ConfigError(what, where="method", advice="Use `zoray train` or zoray.train, or another method.")
        variant: type[Spsa] = ESTIMATOR_VARIANTS[config.method_rule.estimator] if cls is Spsa else cls
        return variant(
            method=config.method_rule,
            directions=config.directions,
            directions_per_pass=config.directions_per_pass,
            batch_size=config.per_direction_batch_size,
            epsilon=config.epsilon,
            seed=config.seed,
            compiled=config.compiled,
        )

    @abstractmethod
    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction, on its batch."""

    @property
    def _plan(self) -> DirectionPlan:
        return DirectionPlan(self.directions, self.directions_per_pass, self.batch_size, self.seed)

    @property
    def passes(self) -> list[range]:
        """Return the directions of each pass."""
        return self._plan.passes

    @property
    def examples(self) -> int:
        """Return the number of examples in a step."""
        return self._plan.examples

    @property
    def rows(self) -> int:
        """Return the number of examples for one direction."""
        return self.batch_size

    @property
    def pass_sizes(self) -> dict[str, int]:
        """Return the keys that make a pass smaller."""
        return self._plan.pass_sizes

    @property
    def commit_bytes(self) -> int:
        """Return the size of a commit."""
        return ScalarCodec(self.directions).commit_bytes(0)

    def describe(self) -> str:
        """Say how many directions and examples a step has."""
        return f"{self.directions} directions × {self.batch_size} examples per step"

    def runs_alone(self, part: int) -> bool:
        """Return whether this is a last pass with fewer directions."""
        return self._plan.runs_alone(part)

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        """Find the fastest right way to run perturbed forwards."""
        replica.run_self_check(batch, self.compiled)
        return {}

    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        """Return the slopes of the pass's directions, one byte each."""
        return PassResult.of(self.probes(replica, step, self.passes[part], batches))

    def decide(
        self,
        step: int,
        results: Sequence[Any],
        *,
        learning_rate: float,
        previous: bytes,
        weight_decay: float = 0.0,
        state: State = (),
    ) -> StepUpdate:
        """Let the method turn the step's slopes into a commit."""
        return decide_commit(
            step,
            ScalarCodec(self.directions).combine(step, results),
            directions=self.directions,
            learning_rate=learning_rate,
            previous=previous,
            weight_decay=weight_decay,
            method=self.method,
            state=state,
        )

    def defect(self, part: int, result: PassResult) -> str | None:
        """Check what `decide` reads, unless a subclass has its own."""
        is_ours = type(self).decide is Spsa.decide
        return ScalarCodec(self.directions).defect(result, self.passes[part]) if is_ours else None


@dataclass(frozen=True)
class TwoSided(Spsa):
    """Two losses for each direction."""

    curvature: bool = False

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass must run alone. The one that measures the curvature takes one more forward."""
        return (self.curvature and part == 0) or super().runs_alone(part)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return a batch for each direction."""
        return DirectionPlan.batches(self, task, step, part)  # type: ignore[arg-type]

    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction, and the curvature along direction 0."""
        return spsa.Spsa(self.epsilon, curvature=self.curvature).probes(replica, step, directions, batches)


@dataclass(frozen=True)
class TwoSidedWithCurvature(TwoSided):
    """`TwoSided` for the methods that need the curvature."""

    curvature: bool = True


@dataclass(frozen=True)
class OneSided(Spsa):
    """One loss for each direction, and one that they share."""

    @property
    def distinct_examples(self) -> int:
        """Return the size of the step's one batch."""
        return self.batch_size

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return the step's one batch, for each direction."""
        return [task.divisible_batch(task.of_step(self.seed, step, self.batch_size), step)] * len(self.passes[part])

    def probes(
        self, replica: Replica, step: int, directions: Sequence[int], batches: Sequence[Batch]
    ) -> list[ProbeResult]:
        """Return the slope along each direction."""
        return replica.run_pass(step, directions, batches, self.epsilon, one_sided=True)


@dataclass(frozen=True)
class _Given:
    """The data of a worker whose caller has the batches."""

    batches: Sequence[Batch]

    def first(self) -> Batch:
        return self.batches[0]

    def of_pass(self, step: int, number: int, extent: object = None) -> list[Batch]:
        return list(self.batches)


class _OfStages(Estimator):
    """An estimator that today's stages implement."""

    @property
    @abstractmethod
    def _stages(self) -> Recipe: ...

    @property
    def passes(self) -> list[range]:
        """Return the members of each pass."""
        return self._stages.plan.passes

    @property
    def examples(self) -> int:
        """Return the number of examples in a step."""
        return self._stages.plan.examples

    @property
    def rows(self) -> int:
        """Return the number of examples in one batch."""
        return self._stages.plan.rows

    @property
    def pass_sizes(self) -> dict[str, int]:
        """Return the keys that make a pass smaller, with their values."""
        return self._stages.plan.pass_sizes

    def commit_bytes_for(self, weights: int) -> int:
        """Return the size of a commit, for a number of trained weights."""
        return self._stages.codec.commit_bytes(weights)

    def optimizer_bytes(self, weights: int) -> int:
        """Return the memory of the optimizer, for a number of trained weights."""
        return self._stages.optimizer.memory_bytes(weights)

    def runs_alone(self, part: int) -> bool:
        """Return whether a pass takes another number of forwards than the others."""
        return self._stages.plan.runs_alone(part)

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        """Freeze what is not trained."""
        self._stages.estimator.narrow(model, new)

    def first_batch(self, task: Task) -> Batch:
        """Return the batch for `prepare`."""
        return self._stages.plan.first_batch(task)

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        """Return the losses of held-out examples."""
        return self._stages.estimator.evaluate(replica, batch)

    def decide(
        self,
        step: int,
        results: Sequence[Any],
        *,
        learning_rate: float,
        previous: bytes,
        weight_decay: float = 0.0,
        state: State = (),
    ) -> StepUpdate:
        """Return the commit of a step."""
        known = Step(step, learning_rate, weight_decay, previous, state)
        return Committer(self._stages).commit(known, list(map(as_core, results)))

    def defect(self, part: int, result: PassResult) -> str | None:
        """Check what `decide` reads, unless a subclass has its own."""
        is_ours = type(self).decide is _OfStages.decide
        return self._stages.codec.defect(as_core(result), self.passes[part]) if is_ours else None

    def _plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        return self._stages.estimator.plain_pass(replica, batches)


@dataclass(frozen=True)
class Backprop(_OfStages, BackpropRecipes):
    """Runs one backward pass for each few examples."""

    batch_size: int
    pass_size: int
    bytes_per_step: int
    blocks: int | None = None
    matrices_only: bool = True
    checkpointing: bool = True
    seed: int = 0
    ranks: tuple[Ranks, ...] = ()
    units: tuple[float, ...] = ()
    aggregation: Aggregation = "mean"
    _: KW_ONLY  # the fields of `Hybrid` follow here in positional calls
    optimizer: Any = field(default_factory=_optimizers.Muon)
    loss: Any = field(default_factory=_losses.Likelihood)
    memory_share: float = 0.0
    packed: bool = False
    balanced: bool = False
    model_rules: int = 3

    more_passes = ExamplePlan.more_passes

    @classmethod
    def from_config(cls, config: RunConfig) -> Any:
        """Return this class, or the variant that `lower_blocks` or `privacy` asks for."""
        return _Private.from_config(config) if config.privacy else cls._without_privacy(config)

    @classmethod
    def _without_privacy(cls, config: RunConfig) -> Any:
        keys = vars(config)
        optimizer = (OPTIMIZERS.get(config.optimizer) or optimizer_class(keys)).from_config(config)
        settings: dict[str, Any] = {
            "batch_size": config.batch_size,
            "pass_size": config.per_pass_batch_size,
            "bytes_per_step": config.bytes_per_step,
            "blocks": config.backprop_blocks,
            "model_rules": config.model_rules,
            "matrices_only": config.trainable == "full",
            "checkpointing": bool(config.gradient_checkpointing),
            "aggregation": config.aggregation,
            "seed": config.seed,
            "optimizer": optimizer,
            "balanced": optimizer.fast_passes and config.task.architecture == "causal",
            "loss": (LOSSES.get(config.loss) or loss_class(keys)).from_config(config),
            "memory_share": memory_share(config),
        }
        if config.lower_blocks == "frozen":
            return cls(**settings)
        return ESTIMATOR_VARIANTS["hybrid"](**settings, epsilon=config.epsilon, first_rate=config.peak_rate)

    @property
    def _stages(self) -> Recipe:
        estimator = backprop.Backprop(
            self.loss,
            fused=self.optimizer.fast_passes or self.loss.shares_prompts,
            blocks=self.blocks,
            matrices_only=self.matrices_only,
            checkpointing=self.checkpointing,
            memory_share=self.memory_share,
            model_rules=self.model_rules,
            ranks=self.ranks,
            packed=self.packed,
        )
        codec = self.optimizer.make_codec(self.bytes_per_step, self.aggregation, self.loss)
        plan = ExamplePlan(self.batch_size, self.pass_size, self.seed, self.balanced)
        shaped = replace(codec, shapes=Shapes(self.ranks, self.units))
        return Recipe(plan, self.loss.source(), estimator, shaped, self.optimizer)

    @property
    def commit_bytes(self) -> int:
        """Return the size of a commit. If it depends on the trained weights, it is known after `for_ledger`."""
        return self.commit_bytes_for(sum(rows * cols for rows, cols in self.ranks))

    @property
    def slope_bits(self) -> int | None:
        """Return the bits of a slope if passes send them in blocks."""
        return getattr(self.optimizer, "slope_bits", getattr(self.optimizer, "bits", None))

    def describe(self) -> str:
        """Name the examples of a step, and what it sends."""
        return f"backprop on {self.batch_size} examples per step, {self.optimizer.describe(self.bytes_per_step)}"

    def make_state(self, memory: WeightStore) -> Any:
        """Return the optimizer's state."""
        return self.optimizer.make_state(memory)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        """Return one batch."""
        return ExamplePlan.batches(self, task, step, part)  # type: ignore[arg-type]

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        """Plan what passes measure, find out whether rows can be packed, and try a backward pass."""
        return dict(Worker(self._stages, replica, _Given([batch])).prepare())

    def for_ledger(self, header: Any) -> Self:
        """Return the estimator with the plan and the packing that the run began with."""
        units = tuple(unit for *_, unit in header["sketches"])
        return replace(self, ranks=recorded_ranks(header), units=units, packed=header.get("packed", False))

    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        """Backpropagate the batch's loss."""
        stages = self._stages
        replica.backward_runner(batches[0])
        measured = stages.estimator.measure(replica, Work(step, part, range(0), batches), stages.source)
        return as_released(stages.codec.encode(replica, step, measured))


@dataclass(frozen=True)
class Hybrid(Backprop):
    """`Backprop` in the top blocks, and `TwoSided` with the method `curvature` below them."""

    epsilon: float = 1e-3
    first_rate: float = 1.0

    @property
    def _stages(self) -> Recipe:
        upper: Any = super()._stages
        return Recipe(
            hybrid.HybridPlan(self.batch_size, self.pass_size, self.seed, self.balanced),
            upper.source,
            hybrid.Hybrid(upper.estimator, spsa.Spsa(self.epsilon, curvature=True)),
            hybrid.HybridCodec(upper.codec),
            hybrid.HybridOptimizer(upper.optimizer, self.first_rate),
        )

    def describe(self) -> str:
        """Describe the backward pass and the SPSA part of a step."""
        return f"{super().describe()}, {len(self.passes)} directions below the top {self.blocks} blocks"


class _Secret(dict[str, Any]):
    """What a private pass was given in place of its batch."""

    def __init__(self, data: Batches) -> None:
        self.data = data


class _Later:
    """The data of a private worker: `prepare` gets one batch, and only `measure` all examples."""

    batches: Batches

    def __init__(self, first: Batch) -> None:
        self.first = lambda: first

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["batches"], name)


_PRIVATE_WORKERS: WeakKeyDictionary[Replica, tuple[Recipe, Any]] = WeakKeyDictionary()
"""The stages that `prepare` has used on each replica, with their data. Programs make an estimator anew after it."""


@dataclass(frozen=True)
class _Private(_OfStages):
    """The estimator of a private run. Its settings are those of the plain one."""

    config: RunConfig
    header: Any = None

    @classmethod
    def from_config(cls, config: RunConfig) -> _Private:
        return cls(config)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._plain, name)

    @property
    def _plain(self) -> Any:
        config = self.config
        plain = (
            Backprop._without_privacy(config) if config.recipe_rules.backpropagates else TwoSided.from_config(config)
        )
        return plain if self.header is None else plain.for_ledger(self.header)

    @property
    def _stages(self) -> Recipe:
        recipe = make_recipe(self.config)
        return recipe if self.header is None else recipe.for_ledger(self.header)

    more_passes = property(lambda self: self._stages.plan.more_passes)
    distinct_examples = property(lambda self: self._stages.plan.distinct_examples)
    commit_bytes = property(lambda self: self._plain.commit_bytes)
    slope_bits = property(lambda self: self._plain.slope_bits)

    @classmethod
    def warnings(cls, config: RunConfig) -> list[str]:
        return config.recipe_rules.warnings(config)

    def describe(self) -> str:
        return self._stages.description

    def make_state(self, memory: WeightStore) -> Any:
        return self._plain.make_state(memory)

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        return []

    def prepare(self, replica: Replica, batch: Batch) -> dict[str, Any]:
        recipe, data = _PRIVATE_WORKERS[replica] = make_recipe(self.config), _Later(batch)
        return dict(Worker(recipe, replica, data).prepare())

    def for_ledger(self, header: Any) -> Self:
        return replace(self, header=header)

    def measure(self, replica: Replica, step: int, part: int, batches: Sequence[Batch]) -> PassResult:
        if replica not in _PRIVATE_WORKERS or not (batches and isinstance(batches[0], _Secret)):
            raise RunError("A private pass needs `prepare`, and the batches of zoray.loading.make_batches.")
        recipe, data = _PRIVATE_WORKERS[replica]
        data.batches = batches[0].data
        followed = recipe if self.header is None else recipe.for_ledger(self.header)
        return as_released(Worker(followed, replica, data).run_pass(step, part))


@dataclass(frozen=True)
class _ItsPlan(Plan):
    estimator: Estimator

    more_passes = property(lambda self: self.estimator.more_passes)
    passes = property(lambda self: self.estimator.passes)
    examples = property(lambda self: self.estimator.examples)
    distinct_examples = property(lambda self: self.estimator.distinct_examples)
    rows = property(lambda self: self.estimator.rows)
    pass_sizes = property(lambda self: self.estimator.pass_sizes)

    @property
    def perturbed_forwards(self) -> int:
        if isinstance(self.estimator, _OfStages):
            return self.estimator._stages.plan.perturbed_forwards
        return 2 * len(self.passes[0]) + getattr(self.estimator, "curvature", 0)

    @property
    def first_rows(self) -> int:
        return self.estimator._stages.plan.first_rows if isinstance(self.estimator, _OfStages) else self.rows

    def batches(self, task: Task, step: int, part: int) -> list[Batch]:
        return self.estimator.batches(task, step, part)

    def first_batch(self, task: Task) -> Batch:
        return self.estimator.first_batch(task)

    def runs_alone(self, part: int) -> bool:
        return self.estimator.runs_alone(part)


@dataclass(frozen=True)
class _ItsPasses(base.Estimator[Any, PassResult]):
    estimator: Estimator

    def narrow(self, model: nn.Module, new: Sequence[str]) -> None:
        self.estimator.narrow(model, new)

    def prepare(self, replica: Replica, data: base.Data, header: Any) -> Any:
        return self.estimator.prepare(replica, data.first())

    def for_ledger(self, header: Any) -> Self:
        return replace(self, estimator=self.estimator.for_ledger(header))

    def measure(self, replica: Replica, work: Work, source: Source[Any]) -> PassResult:
        return self.estimator.measure(replica, work.step, work.part, work.batches)

    def evaluate(self, replica: Replica, batch: Batch) -> RowLosses:
        return self.estimator.evaluate(replica, batch)

    @property
    def has_own_evaluation(self) -> bool:
        return isinstance(self.estimator, Backprop) and self.estimator.loss.has_own_evaluation

    def plain_pass(self, replica: Replica, batches: Sequence[Batch]) -> str:
        return self.estimator._plain_pass(replica, batches)


@dataclass(frozen=True)
class _ItsResults(Codec[PassResult, tuple[Estimator, Sequence[PassResult]]]):
    estimator: Estimator

    def for_ledger(self, header: Any) -> Self:
        return replace(self, estimator=self.estimator.for_ledger(header))

    def encode(self, replica: Replica, step: int, measured: PassResult) -> PassResult:
        return measured

    def defect(self, result: PassResult, members: range) -> str | None:
        return self.estimator.defect(self.estimator.passes.index(members), result)

    def combine(
        self, step: int, results: Sequence[PassResult], shares: Sequence[float] = ()
    ) -> tuple[Estimator, Sequence[PassResult]]:
        estimator = self.estimator
        passes = len(estimator.passes)
        if shares and estimator.backpropagates:
            pairs = zip(results, share_weights(shares, len(results)), strict=True)
            weighted = [Weighted(result, result.sketches, weight) for result, weight in pairs if result.sketches]
            results = [_optimizers.weighed(result, estimator.slope_bits) for result in weighted]
        elif shares:
            results = [mean_pass(results[part::passes], shares) for part in range(passes)]
        return estimator, results

    def commit_bytes(self, weights: int) -> int:
        return self.estimator.commit_bytes or self.estimator.commit_bytes_for(weights)

    @property
    def decoder(self) -> Decoder | None:
        return self.estimator._stages.codec.decoder if isinstance(self.estimator, _OfStages) else None


@dataclass(frozen=True)
class _ItsCommits(OptimizerStage[tuple[Estimator, Sequence[PassResult]]]):
    estimator: Estimator

    def commit(self, step: Step, combined: tuple[Estimator, Sequence[PassResult]]) -> StepUpdate:
        estimator, results = combined
        return estimator.commit(step, results)

    def make_state(self, memory: WeightStore) -> Any:
        return self.estimator.make_state(memory)

    def memory_bytes(self, weights: int) -> int:
        return self.estimator.optimizer_bytes(weights)


def as_recipe(estimator: Estimator) -> Recipe:
    """Return stages that call the methods of an estimator."""
    stages = _ItsPasses(estimator), _ItsResults(estimator), _ItsCommits(estimator)
    return Recipe(_ItsPlan(estimator), Examples(), *stages, estimator.describe())


def make_estimator(config: RunConfig) -> Estimator:
    """Return the estimator of a run."""
    estimator: Estimator = ESTIMATORS[config.estimator].from_config(config)
    return estimator


def make_batches(config: RunConfig, task: Task, model: nn.Module, device: str = "cpu") -> Batches:
    """Return the batches of a run. Those of a private pass lead its estimator to the examples."""
    from zoray._core.loading import load

    batches = load.make_batches(config, task, model, device)
    if config.privacy:
        vars(batches)["of_pass"] = lambda step, number, extent=None: [_Secret(batches)]
    return batches


def tolerance(config: RunConfig, header: Header) -> _optimizers.Tolerance:
    """Return how far two honest results of one of the run's passes may differ."""
    bits = 32 if config.dtype == "float32" and config.quantization is None else 16
    sizes = tuple(left * right for left, right in recorded_ranks(header)) if "sketches" in header else ()
    return _optimizers.Tolerance(bits, config.epsilon, sizes, make_estimator(config).slope_bits)


@old_signature("zoray.compat._calls:settings_without_header")
def settings(config: RunConfig, eval_batches: int, header: Header) -> Settings:
    """Return what the state machine needs to know of a run, with an estimator of these releases."""
    today = replace(coordination.protocol_settings(config, eval_batches, header), tolerance=tolerance(config, header))  # type: ignore[arg-type]
    return today if config.sites else replace(today, committer=make_estimator(config).for_ledger(header))
