"""A run's configuration: what follows from the keys in `_keys.py`, and whether they fit each other.

The checks that belong to one task, trainable, estimator or engine are in its class.
"""

from __future__ import annotations

import math
from typing import Any, Self

from pydantic import (
    SerializerFunctionWrapHandler,
    model_serializer,
    model_validator,
)

from zoray._core.methods import METHODS
from zoray._core.methods.base import Method, learning_rate
from zoray._core.registry import ENGINES, ESTIMATORS, TRAINABLES
from zoray._core.schema.defaults import unused_keys, with_defaults, without_unused
from zoray._core.schema.grpo_keys import in_their_places
from zoray._core.schema.hidden_data import check_hidden_data, hiding_key
from zoray._core.schema.keys import ONLY_IF_SET, TopLevelKeys, TrackerName
from zoray._core.schema.paths import listed
from zoray._core.schema.privacy import check_privacy
from zoray._core.schema.replica_keys import (
    BatchKeys,
    EngineKeys,
    LoadCheckKeys,
    ModelKeys,
    PlacementKeys,
    TrainableKeys,
)
from zoray._core.schema.rules import EngineRules, RecipeRules, StepShape, TrainableRules
from zoray._core.schema.section import invalid
from zoray._core.schema.sites import with_site_files
from zoray._core.schema.trainables import trainable_name
from zoray.errors import ConfigError

__all__ = ["RunConfig", "TrackerName"]

_COMPILED_FROM = 2000
"""Steps of a run from which on its passes are compiled on GPUs."""


class RunConfig(TopLevelKeys):
    """One run."""

    @property
    def method_rule(self) -> Method:
        """Return the method that `method` names."""
        method: Method = METHODS[self.method]
        return method

    @property
    def recipe_rules(self) -> type[RecipeRules[RunConfig]]:
        """Return the class that reads the keys of `estimator`."""
        rules: type[RecipeRules] = ESTIMATORS[self.estimator]
        return rules

    @property
    def plan(self) -> StepShape:
        """Return the sizes of a step and of its passes."""
        return self.recipe_rules.plan(self)

    @property
    def trainable_name(self) -> str:
        """Return the kind of trainable: an entry of `zoray._core.registry.TRAINABLES`."""
        return trainable_name(self.trainable, classifies=self.task.classifies, model_rules=self.model_rules)

    @property
    def trainable_rule(self) -> TrainableRules[RunConfig]:
        """Return the trainable that `trainable` describes."""
        rules: TrainableRules = TRAINABLES[self.trainable_name].for_run(self)
        return rules

    @property
    def engine_rule(self) -> EngineRules[RunConfig]:
        """Return the engine that runs the model."""
        rules: EngineRules = ENGINES[self.task.engine_name].for_run(self)
        return rules

    @property
    def unused_keys(self) -> frozenset[str]:
        """Return the keys that are neither written to config.yaml nor recorded in the ledger."""
        at_default = {name for name in ONLY_IF_SET if getattr(self, name) == RunConfig.model_fields[name].default}
        return unused_keys(vars(self)) | at_default

    @property
    def passes(self) -> list[range]:
        """Return the directions or the examples of each pass of a step.

        The last pass may have fewer than the others.
        """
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
        """Return what all replicas read: the model, the data unless sites have them, and the trainable's files."""
        data = () if self.sites else (*listed(self.task.train), *listed(self.task.eval))
        paths = (self.model, *data, *self.trainable_rule.files)
        return [path for path in paths if path]

    @property
    def functions(self) -> tuple[str, ...]:
        """Return the user's functions that the run calls, as `package.module:function`."""
        names = (self.objective, self.optimizer, self.loss, self.task.kind)
        return (*(name for name in names if ":" in name), *self.task.functions)

    @property
    def has_adapter(self) -> bool:
        """Return whether the base weights are frozen."""
        return self.trainable_rule.is_adapter

    @property
    def minimizes_loss(self) -> bool:
        """Return whether passes measure a differentiable loss, and not a count or a score of generated text."""
        return self.objective == "loss" and self.task.has_targets

    @property
    def compiled(self) -> bool:
        """Return whether passes are compiled. It takes minutes, which only long runs on GPUs make up for."""
        gains = self.max_steps >= _COMPILED_FROM and self.trainable_rule.compiles and self.task.has_targets
        return self.gpus_per_replica > 0 and self.estimator == "spsa" and gains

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
            ConfigError: it depends on the model, and the configuration was not made by `zoray._core.config.load`.
        """
        if self.learning_rate is not None:
            return self.learning_rate
        if "method" in self.unused_keys or self.method_rule.default_learning_rate is None:
            advice = "Give one, or let zoray._core.config.load find it from the model."
            raise ConfigError("The configuration has no learning rate.", where="learning_rate", advice=advice)
        return self.method_rule.default_learning_rate

    @property
    def warmup(self) -> int:
        """Return the number of steps in which the learning rate rises."""
        if self.warmup_steps >= 1:
            return int(self.warmup_steps)
        return math.ceil(self.max_steps * (self.warmup_steps or self.warmup_ratio))

    @property
    def hides_data(self) -> bool:
        """Return whether no row, token or completion may show in what leaves a replica, or in what the run stores."""
        return hiding_key(vars(self)) is not None

    @property
    def loss_objective(self) -> Any:
        """Return the `Objective` that the run's loss puts in place of a multiple choice's own, or None."""
        return self.recipe_rules.objective(self)

    @property
    def device(self) -> str:
        """Return where a replica's weights are: `cuda` or `cpu`."""
        return "cuda" if self.gpus_per_replica > 0 and not self.engine_rule.is_external else "cpu"

    @property
    def model_keys(self) -> ModelKeys:
        """Return the keys for finding and loading the model."""
        return ModelKeys.of(self)

    @property
    def placement_keys(self) -> PlacementKeys:
        """Return the keys for placing the weights."""
        return PlacementKeys.of(self)

    @property
    def trainable_keys(self) -> TrainableKeys:
        """Return the keys for choosing the trained parameters."""
        return TrainableKeys.of(self)

    @property
    def engine_keys(self) -> EngineKeys:
        """Return the keys of the engine."""
        return EngineKeys.of(self)

    @property
    def load_check_keys(self) -> LoadCheckKeys:
        """Return the keys of the load check."""
        return LoadCheckKeys.of(self)

    @property
    def batch_keys(self) -> BatchKeys:
        """Return the keys of a replica's batches."""
        return BatchKeys.of(self)

    def at_site(self, site: str) -> RunConfig:
        """Return the configuration of a site's replicas, with the same fixed keys. A run without sites is site ""."""
        return RunConfig.model_validate({**self.model_dump(), "site": site}) if site else self

    def rate_at(self, step: int) -> float:
        """Return the learning rate of a step."""
        return learning_rate(
            step, start=self.peak_rate, max_steps=self.max_steps, schedule=self.lr_scheduler_type, warmup=self.warmup
        )

    def with_dtype(self, dtype: str) -> RunConfig:
        """Return the configuration with this dtype in place of `auto`, and with the defaults that depend on it."""
        return RunConfig.model_validate({**self.model_dump(), "dtype": dtype}) if self.dtype == "auto" else self

    @model_validator(mode="before")
    @classmethod
    def _fill_in_defaults(cls, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        return with_defaults(without_unused(in_their_places(with_site_files(value))))

    @model_serializer(mode="wrap")
    def _leave_out_unused_keys(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        unused = self.unused_keys
        if self.dtype == "auto" and "epsilon" not in self.model_fields_set:
            unused |= {"epsilon"}  # its default is known once the dtype is
        return {name: value for name, value in dump(self).items() if name not in unused}

    @model_validator(mode="after")
    def _parts_fit_each_other(self) -> Self:
        if self.privacy:
            check_privacy(self)
        self.engine_rule.check()
        self.trainable_rule.check()
        self.recipe_rules.check(self)
        self.task.check(self)
        if self.hides_data:
            check_hidden_data(self, self.trainable_rule)
        return self

    @model_validator(mode="after")
    def _sites_can_be_weighed(self) -> Self:
        if self.sites and self.aggregation != "mean":
            what = f"aggregation {self.aggregation} would drop the passes of a site whose data differ from the others'."
            raise invalid("aggregation", what, "With sites, leave aggregation out.")
        if self.sites and self.lower_blocks != "frozen":
            raise invalid("lower_blocks", "With sites, lower blocks cannot learn by SPSA.", "Leave lower_blocks out.")
        return self

    @model_validator(mode="after")
    def _tokens_can_be_trained(self) -> Self:
        if self.trainable_tokens and self.engine_rule.has_server:
            what = f"{self.engine_rule.title} cannot train the rows of {self.trainable_tokens}."
            raise invalid("trainable_tokens", what, "Leave trainable_tokens out, or set task.engine to transformers.")
        if self.trainable_tokens and not self.trainable_rule.trains_tokens:
            what = f"`trainable: {self.trainable_name}` cannot train the rows of {self.trainable_tokens}."
            raise invalid("trainable_tokens", what, "Leave trainable_tokens out, or set trainable to lora.")
        return self

    @model_validator(mode="after")
    def _weight_decay_leaves_weights(self) -> Self:
        is_known = self.learning_rate is not None or "method" not in self.unused_keys
        if is_known and self.peak_rate * self.weight_decay >= 1:
            raise invalid("weight_decay", "learning_rate * weight_decay is 1 or more.", "Lower one of them.")
        return self

    @model_validator(mode="after")
    def _evaluation_has_data(self) -> Self:
        if self.eval_steps is not None and self.task.eval is None and self.site is None:
            what = "eval_steps is given, but task.eval is not."
            raise invalid("eval_steps", what, "Name held-out data in task.eval.")
        if self.load_best_model_at_end and self.eval_steps is None:
            what = "load_best_model_at_end chooses among the evaluated steps, and eval_steps is not given."
            raise invalid("load_best_model_at_end", what, "Set eval_steps, and name held-out data in task.eval.")
        return self

    @model_validator(mode="after")
    def _steps_go_through_the_data(self) -> Self:
        if self.num_train_epochs is not None and self.trainable_rule.is_linear_probe:
            what = "A linear probe has no epochs: each of its steps has the same examples."
            raise invalid("num_train_epochs", what, "Set max_steps in its place.")
        return self

    @model_validator(mode="after")
    def _schedule_has_a_warmup(self) -> Self:
        if self.warmup and self.lr_scheduler_type == "constant":
            what = "lr_scheduler_type constant has no warmup."
            raise invalid("lr_scheduler_type", what, "Set it to constant_with_warmup.")
        return self

    @model_validator(mode="after")
    def _quantized_weights_are_frozen(self) -> Self:
        if self.quantization and not self.has_adapter:
            what = "Quantized weights cannot be trained."
            raise invalid("quantization", what, "Set trainable to {lora: {r: 8}}, or leave quantization out.")
        if self.quantization and self.memory.kind != "resident":
            raise invalid("memory.kind", "Quantized weights must be resident.", "Leave memory out.")
        return self

    @model_validator(mode="after")
    def _each_shard_has_one_device(self) -> Self:
        if self.memory.shards > 1 and self.gpus_per_replica not in (0, 1):
            what = f"Each process of a sharded replica uses one GPU, and gpus_per_replica is {self.gpus_per_replica:g}."
            raise invalid("gpus_per_replica", what, "Set it to 1, or to 0 to compute on CPUs.")
        return self
