"""A run's configuration: the values that follow from its keys, and the checks that span several keys.

`zoray.schema.keys` declares the keys. `zoray.schema.conflicts` says which features do not combine.
"""

from __future__ import annotations

import math
from dataclasses import replace
from fractions import Fraction
from typing import Any, Self

from pydantic import SerializerFunctionWrapHandler, ValidationError, model_serializer, model_validator
from pydantic.functional_validators import ModelWrapValidatorHandler

from zoray.errors import ConfigError
from zoray.schema import replica_keys
from zoray.schema.backprop import loss_rules, optimizer_rules
from zoray.schema.batch_schedule import (
    BatchSchedule,
    Span,
    check_growth,
    schedules_in,
    spans,
    with_first_sizes,
)
from zoray.schema.conflicts import check_conflicts
from zoray.schema.defaults import with_defaults
from zoray.schema.engines import ENGINES, EngineRules
from zoray.schema.estimators import ESTIMATORS, RecipeRules
from zoray.schema.features import ADAMW
from zoray.schema.keys import TopLevelKeys
from zoray.schema.pass_size import pass_for_keys
from zoray.schema.plan import Plan
from zoray.schema.plan_choice import choose_plan
from zoray.schema.privacy import hiding_key
from zoray.schema.reward_keys import in_their_places
from zoray.schema.section import invalid, listed
from zoray.schema.sites import with_site_files
from zoray.schema.trainables import TRAINABLES, TrainableRules, trainable_name
from zoray.schema.traits import Trait
from zoray.schema.unused_keys import unused_keys, without_unused
from zoray.spsa.methods import METHODS
from zoray.spsa.methods.base import Method, learning_rate
from zoray.spsa.methods.descent import GroupedAtFoundRate
from zoray.user_code.functions import models_of

_LENGTH_TOLERANCE = 0.02
"""Share by which a run may be longer or shorter than was asked, without a warning."""

CRITICAL_DIRECTIONS = 256
"""Directions at which a step learns half of what any number could. A run cannot measure it; a benchmark has."""


class RunConfig(TopLevelKeys):
    """The validated keys of a run, with their defaults filled in (docs/configuration.md)."""

    # `batch_size` and `directions` are the first size. A field for the later ones would be a key of run files.
    _schedule: BatchSchedule | None = None
    _tokenizer_copy: str | None = None

    @property
    def later_sizes(self) -> tuple[tuple[int, int], ...]:
        """Return the schedule after step 0, as ascending pairs of a step and the size from there on."""
        return self._schedule.sizes[1:] if self._schedule else ()

    @property
    def scheduled_keys(self) -> dict[str, dict[int, int]]:
        """Return the key that has a schedule, if one has, with its value as a run file spells it."""
        return {self._schedule.key: dict(self._schedule.sizes)} if self._schedule else {}

    @property
    def has_one_size(self) -> bool:
        """Return whether the run file gives all steps the same batch size."""
        return not self.later_sizes and self.grow is None

    @property
    def can_grow(self) -> bool:
        """Return whether `grow: replicas` is valid in this run."""
        try:
            RunConfig.model_validate({**self.model_dump(), "grow": "replicas"})
        except ValidationError:
            return False
        return True

    @property
    def method_rule(self) -> Method:
        return GroupedAtFoundRate() if self.find_rate and self.method == "grouped" else METHODS[self.method]

    @property
    def update_rule(self) -> str:
        """Return the name of the optimizer or the SPSA method, which gives the learning rate its meaning."""
        return self.optimizer if self.recipe_rules.backpropagates else self.method

    @property
    def recipe_rules(self) -> RecipeRules:
        return ESTIMATORS[self.estimator]

    @property
    def plan(self) -> Plan:
        """Return the sizes of a step and of its passes."""
        return choose_plan(self)

    @property
    def trainable_name(self) -> str:
        """Return the kind of trainable: an entry of `zoray.schema.trainables.TRAINABLES`."""
        return trainable_name(self.trainable, classifies=self.task.classifies)

    @property
    def trainable_rule(self) -> TrainableRules:
        return TRAINABLES[self.trainable_name].with_settings(self.trainable)

    @property
    def engine_rule(self) -> EngineRules:
        rules = ENGINES[self.task.engine_name]
        return rules._replace(is_external=False) if self.recipe_rules.backpropagates else rules

    @property
    def unused_keys(self) -> frozenset[str]:
        """Return the keys of other estimators, optimizers and losses, which config.yaml and the ledger leave out."""
        return unused_keys(vars(self))

    @property
    def traits(self) -> frozenset[Trait]:
        """Return what the start of a stored run has fixed. A new run has none."""
        return frozenset(self.inherited.traits if self.inherited else ())

    @property
    def passes(self) -> list[range]:
        """Return the directions or examples of each pass (micro-batch) of a step. The last one may have fewer."""
        return self.plan.passes

    @property
    def rows_read(self) -> int:
        """Return how many examples run together where nothing is perturbed: in evaluations, and for a linear probe."""
        # Generation goes token by token, which takes little longer for many rows at a time.
        wide = self.trainable_rule.is_linear_probe or self.task.generates
        return 16 if wide else 2 * self.plan.rows

    @property
    def needs(self) -> dict[str, float]:
        """Return the CPUs and GPUs of one replica, all of its processes together."""
        shards = self.memory.shards
        return {"CPU": float(self.threads_per_replica * shards), "GPU": self.gpus_per_replica * shards}

    @property
    def files(self) -> list[str]:
        """Return what all replicas read: the models, the data unless sites have them, and the trainable's files."""
        data = () if self.sites else (*listed(self.task.train), *listed(self.task.eval))
        paths = (self.model, self.from_adapter, self.teacher, *models_of(self.task), *data, *self.trainable_rule.files)
        return [path for path in paths if path]

    @property
    def functions(self) -> tuple[str, ...]:
        """Return the user's functions that the run calls, as `package.module:function`."""
        names = (self.objective, self.optimizer, self.loss, self.task.kind)
        return (*(name for name in names if ":" in name), *self.task.functions)

    @property
    def reward_names(self) -> tuple[str, ...]:
        """Return the names of all that scores completions, in the order of a pass's statistics."""
        return (*self.task.reward_names, *(["teacher"] if self.teacher else []))

    @property
    def has_adapter(self) -> bool:
        """Return whether the base weights are frozen."""
        return self.trainable_rule.is_adapter

    @property
    def minimizes_loss(self) -> bool:
        """Return whether passes measure a differentiable loss, and not a count or a score of generated text."""
        return self.objective == "loss" and self.task.has_targets

    @property
    def checked_share(self) -> float:
        """Return `check_share`, or its default. Generated text and counts differ between honest machines."""
        if self.check_share is not None:
            return self.check_share
        # A linear probe's pass takes no time on the replica that has read its examples, and long on any other.
        return 0.03 if self.minimizes_loss and not self.trainable_rule.is_linear_probe else 0.0

    @property
    def peak_rate(self) -> float:
        """Return the learning rate after the warmup.

        Raises:
            ConfigError: It depends on the model, and the configuration was not made by `zoray.config.load`.
        """
        if self.learning_rate is not None:
            return self.learning_rate
        if "method" in self.unused_keys or self.method_rule.default_learning_rate is None:
            advice = "Give one, or let zoray.config.load find it from the model."
            raise ConfigError("The configuration has no learning rate.", where="learning_rate", advice=advice)
        return self.method_rule.default_learning_rate

    @property
    def warmup(self) -> int:
        """Return the number of steps in which the learning rate rises."""
        if self.warmup_steps >= 1:
            return int(self.warmup_steps)
        return math.ceil(self.max_steps * (self.warmup_steps or self.warmup_ratio))

    @property
    def counts_examples(self) -> bool:
        """Return whether the run's length is a number of examples, as with epochs, and not the progress of steps."""
        return self.expected_examples is not None or self.privacy is not None

    @property
    def hides_data(self) -> bool:
        """Return whether no row, token or completion may show in what leaves a replica, or in what the run stores."""
        return hiding_key(vars(self)) is not None

    @property
    def assumed_noise_scale(self) -> float:
        """Return the size of a step with as much noise as signal, as far as it is known before the run."""
        if self.recipe_rules.backpropagates or self.privacy:
            return math.inf  # backprop measures it, and the noise of privacy outweighs that of the directions
        if self.trainable_rule.is_linear_probe:
            return 0.0  # curvature limits its steps, so one of any size counts as one
        return math.inf if Trait.LINEAR_PROGRESS in self.traits else CRITICAL_DIRECTIONS

    @property
    def device(self) -> str:
        """Return where a replica's weights are: `cuda` or `cpu`."""
        return "cuda" if self.gpus_per_replica > 0 and not self.engine_rule.is_external else "cpu"

    @property
    def model_keys(self) -> replica_keys.ModelKeys:
        return replica_keys.ModelKeys.of(self)

    @property
    def adapter_keys(self) -> replica_keys.AdapterKeys | None:
        """Return the keys for finding the adapter that the run continues."""
        if self.from_adapter is None:
            return None
        return replica_keys.AdapterKeys(self.from_adapter, self.from_adapter_revision, self.trust_remote_code)

    @property
    def tokenizer_copy(self) -> str | None:
        """Return the local folder with a stored run's own tokenizer, if that stands in for the model's."""
        return self._tokenizer_copy

    def with_tokenizer_copy(self, folder: str) -> RunConfig:
        """Return the configuration with a `tokenizer_copy`, which is no key, and is never stored."""
        config = self.model_copy()
        config._tokenizer_copy = folder
        return config

    @property
    def teacher_keys(self) -> replica_keys.ModelKeys | None:
        """Return the keys for finding and loading the teacher, which is neither cut nor quantized."""
        if self.teacher is None:
            return None
        keys = replace(self.model_keys, adapter_keys=None, tokenizer_copy=None)
        return replace(keys, model=self.teacher, revision=self.teacher_revision, layers=None, quantization=None)

    @property
    def data_keys(self) -> replica_keys.DataKeys:
        return replica_keys.DataKeys.of(self)

    def at_site(self, site: str) -> RunConfig:
        """Return the configuration of a site's replicas, with the same fixed keys. A run without sites is site ""."""
        return RunConfig.model_validate({**self.model_dump(), "site": site}) if site else self

    def rate_at(self, step: float) -> float:
        """Return the scheduled learning rate, before scaling for the batch size. `step` is the run's progress."""
        return learning_rate(
            step, start=self.peak_rate, max_steps=self.max_steps, schedule=self.lr_scheduler_type, warmup=self.warmup
        )

    def steps_for(self, examples: int) -> int:
        """Return the `max_steps` of a run file that leaves it out, for a number of training examples."""
        per_epoch = math.ceil(examples / self.plan.distinct_examples)
        return math.ceil((self.num_train_epochs or 1) * per_epoch)

    def size_warnings(self, examples: int) -> list[str]:
        """Return a warning if `max_steps` was computed from an estimate that is far from this number of examples."""
        if self.expected_examples is None or self.steps_for(self.expected_examples) != self.max_steps:
            return []
        steps = self.steps_for(examples)
        if abs(steps - self.max_steps) <= _LENGTH_TOLERANCE * steps:
            return []
        epochs = self.max_steps * self.plan.distinct_examples / examples
        return [
            f"max_steps was computed from an estimate of {self.expected_examples:,} examples, and the data have "
            f"{examples:,}. So {self.max_steps} steps are {epochs:.2f} epochs. For the length that was meant, start "
            f"the run with max_steps={steps}."
        ]

    def spans(self, longest: bool = True) -> list[Span]:
        """Return the steps of each entry of the schedule, without `grow`, in the longest or the shortest possible run.

        The two differ where the gradient's noise decides: a step's gain is between 1 and its size over the first.
        """
        plan = self.plan
        is_measured = self.recipe_rules.backpropagates
        noise_scale = self.assumed_noise_scale

        def worth(size: int) -> Fraction:
            if size != plan.size and self.counts_examples:
                return Fraction(plan.resized(size).distinct_examples, plan.distinct_examples)
            if self.trainable_rule.is_linear_probe:
                return Fraction(1)
            gain = Fraction(size, plan.size)
            if noise_scale < math.inf:
                gain *= Fraction(noise_scale + plan.size) / Fraction(noise_scale + size)
            gains = [gain, *([Fraction(1)] if is_measured else [])]
            return min(gains) if longest else max(gains)

        return spans({0: plan.size, **dict(self.later_sizes)}, self.max_steps, worth)

    def schedule_warnings(self) -> list[str]:
        """Return a warning if the run is sure to end before an entry of its schedule."""
        if self._schedule is None:
            return []
        entries = self.spans()
        unreached = [span.first for span in entries if not span.steps]
        if not unreached:
            return []
        return [
            f"{self._schedule.key} never changes at step {unreached[0]}{' or later' * (len(unreached) > 1)}: the run "
            f"has at most {sum(span.steps for span in entries)} steps. A schedule counts the steps that are made, and "
            "a larger batch needs fewer than max_steps"
        ]

    def with_fixed_batch(self, size: int | None = None) -> RunConfig:
        """Return the configuration without `grow`, and with one size in place of a schedule; by default, the first."""
        keys = {name: size or sizes[0] for name, sizes in self.scheduled_keys.items()}
        fixed = self.model_copy(update={"grow": None, "max_batch_size": None, **keys})
        fixed._schedule = None
        return fixed

    def with_dtype(self, dtype: str) -> RunConfig:
        """Return the configuration with this dtype in place of `auto`, and with the defaults that depend on it."""
        return RunConfig.model_validate({**self.model_dump(), "dtype": dtype}) if self.dtype == "auto" else self

    @model_validator(mode="before")
    @classmethod
    def _fill_in_defaults(cls, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        return with_defaults(without_unused(in_their_places(with_site_files(with_first_sizes(value)))))

    # Validators of the whole model run in the order of their definitions, and those below read the schedule.
    @model_validator(mode="wrap")
    @classmethod
    def _keep_the_schedule(cls, value: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        config = validate(value)
        for schedule in schedules_in(value) if isinstance(value, dict) else ():
            if schedule.key != config.plan.size_key:
                what = f"With estimator {config.estimator}, {schedule.key} cannot change during this run."
                raise invalid(schedule.key, what, "Give one number.")
            config._schedule = schedule
        return config

    @model_serializer(mode="wrap")
    def _leave_out_unused_keys(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        unused = self.unused_keys
        if self.dtype == "auto" and "epsilon" not in self.model_fields_set:
            unused |= {"epsilon"}  # its default is known once the dtype is
        scheduled = self.scheduled_keys
        return {name: scheduled.get(name, value) for name, value in dump(self).items() if name not in unused}

    @model_validator(mode="after")
    def _parts_fit_each_other(self) -> Self:
        if self.teacher is None and self.teacher_revision is not None:
            raise invalid("teacher_revision", "teacher_revision is given, but teacher is not.", "Name the teacher.")
        if self.from_adapter is None and self.from_adapter_revision is not None:
            what = "from_adapter_revision is given, but from_adapter is not."
            raise invalid("from_adapter_revision", what, "Name the adapter.")
        if self.from_run is None and self.from_run_step is not None:
            raise invalid("from_run_step", "from_run_step is given, but from_run is not.", "Name the run.")
        if self.objective == "f1" and self.task.has_targets:
            self.task.check(self)  # first: if the task has no such objective, no other optimizer or trainable helps
        check_conflicts(self)
        if self.recipe_rules.backpropagates:
            _check_backprop(self)
        else:
            _check_spsa(self)
        self.task.check(self)
        check_growth(self.grow, self.max_batch_size, lambda: self.plan, self.estimator)
        return self

    @model_validator(mode="after")
    def _schedule_is_possible(self) -> Self:
        is_known = self.learning_rate is not None or "method" not in self.unused_keys
        if is_known and self.peak_rate * self.weight_decay >= 1:
            raise invalid("weight_decay", "learning_rate * weight_decay is 1 or more.", "Lower one of them.")
        if self.eval_steps is not None and self.task.held_out is None and self.site is None:
            what = "eval_steps is given, but task.eval is not."
            raise invalid("eval_steps", what, "Name held-out data in task.eval, or set task.eval_share.")
        if self.warmup and self.lr_scheduler_type == "constant":
            what = "lr_scheduler_type constant has no warmup."
            raise invalid("lr_scheduler_type", what, "Set it to constant_with_warmup.")
        return self

    @model_validator(mode="after")
    def _weights_can_be_placed(self) -> Self:
        if self.memory.shards > 1 and self.gpus_per_replica not in (0, 1):
            what = f"Each process of a sharded replica uses one GPU, and gpus_per_replica is {self.gpus_per_replica:g}."
            raise invalid("gpus_per_replica", what, "Set it to 1, or to 0 to compute on CPUs.")
        return self

    @model_validator(mode="wrap")
    @classmethod
    def _pass_follows_the_keys(cls, value: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        config = validate(value)
        sized = pass_for_keys(config) if isinstance(value, dict) else {}
        return validate(value | sized) if any(value.get(key) is None for key in sized) else config


def _check_spsa(config: RunConfig) -> None:
    """Refuse a schedule that a linear probe cannot follow, and a method that lacks something it needs."""
    for step, directions in config.later_sizes if config.trainable_rule.is_linear_probe else ():
        if directions < config.directions:
            what = f"A linear probe has the same examples in all steps, and step {step} would leave some out."
            raise invalid(f"directions.{step}", what, f"Give it at least the {config.directions} directions of step 0.")
    if config.directions_per_group and config.method != "grouped":
        what = f"directions_per_group is a key of method grouped, and this run's method is {config.method}."
        raise invalid("directions_per_group", what, "Leave it out. directions_per_group=null removes it from a file.")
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


def _check_backprop(config: RunConfig) -> None:
    """Refuse what the loss or the optimizer cannot train, and a robust mean of too few passes."""
    loss_rules(vars(config)).check(config)
    if optimizer_rules(vars(config)).is_elementwise:
        check_conflicts(config, ADAMW)
    if config.aggregation == "mean":
        return
    if len(config.passes) < 3:
        what = f"aggregation {config.aggregation} needs 3 passes or more, and a step has {len(config.passes)}."
        raise invalid("aggregation", what, "Raise batch_size, or lower per_pass_batch_size.")
    # The last entry of a schedule may be the rest of the epochs, in one small step.
    plan = config.plan
    *earlier, last = config.spans()
    for span in earlier if config.counts_examples and last.steps == 1 else [*earlier, last]:
        if (passes := len(plan.resized(span.size).passes)) < 3:
            what = f"aggregation {config.aggregation} needs 3 passes or more, and step {span.first} has {passes}."
            advice = f"Raise its batch_size to {2 * plan.pass_width + 1} or more, or lower per_pass_batch_size."
            raise invalid(f"batch_size.{span.first}", what, advice)
