"""The default size of a pass: the smallest that keeps its device busy, so that a step has work for most replicas.

It follows from the model's shapes, the rows' lengths and the kind of device, and never from a measured time. The batch
and the learning rate stay.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from zoray.errors import ConfigError, DataError, ModelError
from zoray.plurals import counted
from zoray.run_file.row_length import leaves_data
from zoray.schema import RunConfig
from zoray.schema.pass_size import PASS_SIZE_KEYS, PASS_TOKENS
from zoray.schema.section import listed
from zoray.step.loading.pass_cost import cpu_of, seconds_by_link
from zoray.step.loading.shapes import ModelShapes, rough_shapes
from zoray.step.loading.step_cost import GPUS, Device, gpu_named

_log = logging.getLogger(__name__)

_MOST_COST = 1.04
"""Limit of a step's estimated time on one replica, over its time with passes of the usual size.

The promise is 1.05. The rest is for what the estimate leaves out (benchmarks/speed/pass_size.py).
"""

_MOST_COST_OF_CALIBRATED = 1.09
"""The same for `calibrated` on shards, where a replica takes several processes. The promise is 1.1."""

_MEASURED_STEPS = 1000
"""Steps whose examples tell the mean length."""

_UNKNOWN_GPU = GPUS["H100"]
"""It stands in for a GPU of unknown speed, which small passes must not slow down."""

Tokens = Mapping[int, float]
"""The mean tokens that are computed for an example, by the examples in its pass."""


@dataclass
class DefaultPass:
    """What the size of a new run's pass follows from, besides its device. Without a `key`, the run keeps its size.

    Attributes:
        usual: The size that the run's other keys give. The default is never larger.
        tokens: None if the rows are not read: they are elsewhere, or no length would change the size.
        waits_for_gpus: Whether the kind of GPU is not known yet.
    """

    key: str | None = None
    usual: int = 0
    shapes: ModelShapes | None = None
    tokens: Tokens | None = None
    waits_for_gpus: bool = False

    @classmethod
    def of(cls, config: RunConfig, written: Mapping[str, Any]) -> DefaultPass:
        """Read the model's config.json and a sample of the rows, if the pass of a run with these keys needs them."""
        key = PASS_SIZE_KEYS.get(config.estimator)
        if key is None or written.get(key) is not None or not _can_be_divided(config):
            return cls()
        default = cls(key, getattr(config, key))
        with suppress(ModelError):  # the run reports it, unless only the cluster has the model
            default.shapes = rough_shapes(config.model_keys) if _has_known_cost(config) else None
        longest = dict.fromkeys(default._sizes(config), config.task.max_length * config.task.rows_per_example)
        devices = list(GPUS.values()) if config.gpus_per_replica else [cpu_of(config)]
        if any(default._size(config, device, longest) < default.usual for device in devices):
            default.tokens = example_tokens(config)
            if default.tokens is None and config.gpus_per_replica:
                _log.warning("%s is not given, and the examples are not read here: it is %d", key, default.usual)
        return default

    @property
    def open_keys(self) -> dict[str, None]:
        """Return the key as one that is not given, if a cluster may know more of the rows, the model or the GPUs."""
        is_settled = self.tokens and self.shapes and not self.waits_for_gpus
        return {} if self.key is None or is_settled else {self.key: None}

    def applied(self, config: RunConfig, gpus: Iterable[str] | None = None) -> RunConfig:
        """Return the configuration with the size for its device, and log that.

        Args:
            gpus: The kinds of GPU that the cluster declares, or None if it has not been asked. They count without
                `accelerator_type`, and of several the fastest does.
        """
        if self.key is None or self.tokens is None:
            return config
        names = [config.accelerator_type] if config.accelerator_type else sorted(gpus or ())
        size = self.size_on(config, names)
        sized = self._with_size(config, size)
        self.waits_for_gpus = bool(config.gpus_per_replica) and not names
        devices = " and ".join(names or ["GPUs"]) if config.gpus_per_replica else "CPUs"
        text = f"{self.key} is not given: {size} is the default for examples of about {self.tokens[1]:.0f} tokens"
        passes = f"so a step has {counted(len(sized.passes), 'pass')}"
        if self.waits_for_gpus and (on_slow_gpu := self.size_on(config, ["L4"])) < size:
            remedy = "The cluster's GPUs decide when the run starts" if gpus is None else "Name it in accelerator_type"
            _log.warning("%s on a GPU of unknown kind, and %d on an L4. %s", text, on_slow_gpu, remedy)
        elif config.gpus_per_replica and not all(map(gpu_named, names)):
            _log.warning("%s on an H100, which stands in for %s, %s", text, devices, passes)
        elif size != getattr(config, self.key) or (names and config.gpus_per_replica):
            _log.warning("%s on %s, %s", text, devices, passes)
        return sized

    def size_on(self, config: RunConfig, gpus: Sequence[str]) -> int:
        """Return the size that suits all these kinds of GPU, or the CPUs of a run without any."""
        devices = [gpu_named(name) or _UNKNOWN_GPU for name in gpus] if config.gpus_per_replica else [cpu_of(config)]
        tokens = self.tokens
        return max(self._size(config, device, tokens) for device in devices or [_UNKNOWN_GPU]) if tokens else self.usual

    def _with_size(self, config: RunConfig, size: int) -> RunConfig:
        return config.model_copy(update={str(self.key): size})

    def _sizes(self, config: RunConfig) -> Sequence[int]:
        """Return the usual size and its halves. A direction of `grouped` needs another to be compared with."""
        least = 2 if config.directions_per_group else 1
        return [self.usual, *(size for size in (4, 2, 1) if least <= size < self.usual)]

    def _size(self, config: RunConfig, device: Device, tokens: Tokens) -> int:
        sizes = self._sizes(config)
        longest = max(tokens.values())
        if config.gpus_per_replica:
            plan = config.plan
            examples = (
                1 if config.recipe_rules.backpropagates else plan.rows * (1 if config.directions_per_group else 2)
            )
            sizes = [size for size in sizes if size * examples * longest <= PASS_TOKENS] or sizes[-1:]
        if self.shapes is None:
            return sizes[0]
        try:
            seconds = {
                size: seconds_by_link(self._with_size(config, size), self.shapes, device, tokens.get(size, longest))
                for size in sizes
            }
        except ConfigError:  # the model does not suit the run, which reports it
            return sizes[0]
        most = _MOST_COST_OF_CALIBRATED if config.trainable_name == "calibrated" else _MOST_COST
        limits = {link: most * time for link, time in seconds[sizes[0]].items()}
        return min(size for size in sizes if all(seconds[size][link] <= limits[link] for link in limits))


def example_tokens(config: RunConfig) -> Tokens | None:
    """Return the mean tokens of a run's examples, or None if they are hidden or cannot be read here."""
    if config.hides_data or (config.expected_examples is None and leaves_data(listed(config.task.train))):
        return None
    from zoray.data.source import find_files
    from zoray.run_file.data_size import mean_tokens

    with suppress(DataError, ModelError):  # the run reports it, unless only the cluster has the data or the tokenizer
        return mean_tokens(config, find_files(config.task.train), _MEASURED_STEPS * config.plan.distinct_examples)
    return None


def _can_be_divided(config: RunConfig) -> bool:
    """Return whether the size of a pass may follow from the rows, and leaves the examples of a step as they are."""
    if config.hides_data or config.task.generates or config.trainable_rule.is_linear_probe:
        return False
    if config.estimator == "spsa" and config.method == "grouped":
        # Each pass of `calibrated` runs the frozen third of the blocks again, so that half a pass costs over 5 % more.
        return bool(config.directions_per_group) and (config.trainable_name != "calibrated" or config.memory.lanes > 1)
    return True


def _has_known_cost(config: RunConfig) -> bool:
    """Return whether only the time depends on a pass. A robust mean, a hybrid and the user's loss may count passes."""
    return config.aggregation == "mean" and config.lower_blocks != "spsa" and ":" not in config.loss
