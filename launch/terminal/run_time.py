"""The time of a whole run, from those of its parts: estimated by `zoray plan`, or measured by `zoray doctor`."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from statistics import fmean
from typing import Any, NamedTuple

from launch.terminal.console import clock
from zoray.errors import ZorayError
from zoray.plurals import counted
from zoray.run.interim import interim_steps
from zoray.schema import RunConfig
from zoray.schema.head_start import PROBE_ROWS, head_start
from zoray.schema.section import listed
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.shapes import BYTES_PER_NUMBER, ModelShapes, main_blocks, parameter_bytes
from zoray.step.loading.step_cost import CPU_FLOPS, GPU_FLOPS, token_operations
from zoray.system.files import exists

_PROCESS_SECONDS = 20.0
"""Time in which the command, Ray and a replica's process start."""

_LOADED_BYTES = 500e6
"""Bytes of weights that a replica reads and hashes in a second."""

_CHECKED_STEPS = 2
"""The self-check costs about as much as this many steps on one replica."""

_CALIBRATED_ROWS = 600
"""Forwards of single examples in the calibration of `trainable: calibrated`."""

_COMMIT_SECONDS = 0.02
"""Time of a step's messages and of its commit on a local disk."""

_END_SECONDS = 3.0
"""Time of the last snapshot of an adapter, and of Ray's shutdown."""

_SAMPLED_ROWS = 256


@dataclass(frozen=True, slots=True)
class RunTime:
    """Seconds of a run in which no machine fails or joins, and the machines that it has for them."""

    start: float
    steps: float
    evaluations: float
    machines: int

    @classmethod
    def of(
        cls, config: RunConfig, start: float, step: float, evaluation: float, interim: int | None, machines: int
    ) -> RunTime:
        """Return the time, from that of one step and of one evaluation. `interim` stands in for `eval_steps`."""
        count = 1 + math.ceil(config.max_steps / (config.eval_steps or interim or config.max_steps))
        return cls(start + _END_SECONDS, config.max_steps * (step + _COMMIT_SECONDS), count * evaluation, machines)

    @property
    def seconds(self) -> float:
        return self.start + self.steps + self.evaluations

    @property
    def machine_hours(self) -> float:
        return self.machines * self.seconds / 3600

    def __str__(self) -> str:
        parts = f"{clock(self.start)} to start and end, {clock(self.steps)} in steps"
        parts += f", {clock(self.evaluations)} in evaluations" if self.evaluations else ""
        hours = f"{self.machine_hours:,.0f}" if self.machine_hours >= 100 else f"{self.machine_hours:.2g}"
        return f"about {clock(self.seconds)} ({parts}), or {hours} machine-hours on {counted(self.machines, 'machine')}"


class _Data(NamedTuple):
    """The mean tokens of an example, the number of evaluated examples, and whether these were read from the data."""

    tokens: float
    evaluated: float
    is_sampled: bool


def estimate(config: RunConfig, shapes: ModelShapes, machines: int) -> tuple[RunTime, list[str]]:
    """Return the time of a run from the operations in its matrix products, and what that assumes."""
    data = _data(config)
    task = config.task
    on_gpus = bool(config.gpus_per_replica)
    flops = GPU_FLOPS * min(1, config.gpus_per_replica) if on_gpus else CPU_FLOPS * config.threads_per_replica
    length = min(task.max_length, math.ceil(data.tokens + task.sampled_tokens))
    typical = config.model_copy(update={"task": task.model_copy(update={"max_length": length})})
    kind = memory_kind(typical)
    step = kind.step_seconds(shapes, kind.moved_bytes(shapes), flops)["PCIe"]
    at_once = config.memory.shards * kind.busy_share
    row = length * task.rows_per_example * token_operations(config, shapes) / flops / at_once
    weights = sum(main_blocks(parameter_bytes(config.model_keys, shapes, BYTES_PER_NUMBER[config.dtype])))
    working = min(config.replicas, len(config.passes))
    start = _PROCESS_SECONDS + weights / _LOADED_BYTES + _CHECKED_STEPS * step * working + _prepared_rows(config) * row
    evaluation = data.evaluated * row / config.replicas
    if config.trainable_rule.is_linear_probe:  # only its first evaluation runs the model
        start += evaluation
        evaluation = 0.0
    time = RunTime.of(config, start, step, evaluation, interim_steps(config, 1, data.evaluated), machines)
    return time, list(_assumptions(config, flops, length, data))


def _assumptions(config: RunConfig, flops: float, length: int, data: _Data) -> Iterator[str]:
    if config.gpus_per_replica:
        yield f"{flops / 1e12:g} TFLOP/s for each process" + ", and PCIe" * (not config.memory.rules.is_whole)
    else:
        yield f"{CPU_FLOPS / 1e9:g} GFLOP/s a CPU thread, with {config.threads_per_replica} in each process"
    yield f"rows of {length} tokens, {'as the first ones have' if data.is_sampled else 'since the data are not read'}"
    yield f"{counted(config.replicas, 'replica')} from the start"
    if not config.has_one_size:
        yield "the first batch size throughout"
    if config.task.generates:
        yield "completions of full length at the speed of a forward, which sampling is far from"
    if config.functions or config.teacher:
        yield "no time for rewards, a teacher or your code"
    yield "no download"


def _prepared_rows(config: RunConfig) -> float:
    """Return the number of examples that the first replica reads before the first step."""
    is_probed = config.trainable_rule.is_linear_probe or head_start(config) == "probe"
    rows = min(config.expected_examples or PROBE_ROWS, PROBE_ROWS) if is_probed else 0
    return rows + _CALIBRATED_ROWS * (config.trainable_name == "calibrated")


def _data(config: RunConfig) -> _Data:
    """Sample the first rows of local data that are not hidden. For others, return the limits of the run file."""
    from zoray.data.encoders import encoder_of_form, is_built_in
    from zoray.data.forms import files_by_form
    from zoray.data.source import find_files
    from zoray.model.weights.source import load_tokenizer

    task = config.task
    most = 0 if task.held_out is None else config.max_eval_samples or PROBE_ROWS
    is_here = all(map(exists, [*listed(task.train), *listed(task.eval)]))
    if config.hides_data or not (is_here and is_built_in(task)):
        return _Data(task.max_length, most, False)
    with suppress(ZorayError):  # `zoray preview` reports it
        tokenizer = load_tokenizer(config.model_keys)

        def rows(held_out: bool) -> Iterator[tuple[object, object]]:
            paths = task.held_out if held_out and task.held_out else task.train
            files = find_files(paths, held_out=held_out and task.eval is not None)
            for form, of_form in files_by_form(task, files):
                encoder = encoder_of_form(config, form, tokenizer)
                yield from ((encoder, row) for row in encoder.read(of_form, lambda _: None, held_out))

        sample: list[Any] = list(islice(rows(False), _SAMPLED_ROWS))
        tokens = fmean(_tokens(encoder, row, task.max_length) for encoder, row in sample)
        return _Data(tokens, sum(1 for _ in islice(rows(True), most)), True)
    return _Data(task.max_length, most, False)


def _tokens(encoder: Any, row: Any, most: int) -> float:
    """Return the tokens of a row's example, or of each of its choices. Documents are packed to the full length."""
    task = encoder.task
    if task.architecture == "classifier":  # its examples need the classes, which take reading all rows
        texts = [row[0][name] for name in (task.text_column, task.text_pair_column) if name]
        return len(encoder.tokenizer(*texts, truncation=True, max_length=most)["input_ids"])
    example: Any = next(encoder.encode(iter([row])), {"tokens": ()})
    if task.kind == "causal_lm" and "start" not in example:
        return most
    return len(example["tokens"]) / int(task.rows_per_example)
