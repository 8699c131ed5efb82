"""`zoray plan`'s comparison of the kinds of `memory`: those that fit, on the same number of devices."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from rich.console import Console
from rich.table import Table

from launch.terminal.console import size
from zoray.errors import ConfigError
from zoray.run_file.yaml12 import in_yaml
from zoray.schema import RunConfig
from zoray.schema.memory import MEMORY_KINDS
from zoray.step.loading.kinds import MEMORY_CLASSES, memory_kind
from zoray.step.loading.memory_plan import Needs, needs
from zoray.step.loading.shapes import ModelShapes, Shapes
from zoray.step.loading.step_cost import GPU_FLOPS, with_kind

Fits = Callable[[RunConfig, Needs], object]
"""Whether a process of a replica fits on the machine that is planned for."""

_SHARDS = (2, 4, 8, 16, 32, 64)


@dataclass(frozen=True, slots=True)
class KindCost:
    """What a run costs with one section `memory`.

    Attributes:
        host_bytes, device_bytes: Memory of each process, on its machine and on its GPU.
        step_bytes: Weights or activations that a step moves inside all replicas.
        step_seconds: Estimated time of a step on GPUs, by the link between the shards. Empty on CPUs.
    """

    memory: dict[str, str | int]
    replicas: int
    host_bytes: int
    device_bytes: int
    step_bytes: int
    step_seconds: dict[str, float]


def compare_kinds(config: RunConfig, shapes: ModelShapes, fits: Fits) -> list[KindCost]:
    """Return the kinds that the run can have and that fit. There are none if it is resident, and fits."""

    def fitting(kind: str, shards: int = 1) -> RunConfig | None:
        changed = config if (kind, shards) == (config.memory.kind, config.memory.shards) else None
        changed = changed or with_kind(config, kind, shards)
        with suppress(ConfigError):  # a pipeline with more shards than blocks
            if changed and fits(changed, needs(changed, shapes)):
                return changed
        return None

    suited = [name for name, kind in MEMORY_KINDS.items() if shapes.can_be_cut or not kind.runs_jointly]
    sharded = [name for name in suited if MEMORY_KINDS[name].is_sharded]
    single = [run for name in suited if name not in sharded and (run := fitting(name))]
    fits_whole = any(run.memory.rules.is_whole for run in single)
    if fits_whole and config.memory.rules.is_whole:
        return []
    counts = [config.memory.shards] if config.memory.shards > 1 else []
    shards = next((count for count in (*counts, *_SHARDS) if any(fitting(kind, count) for kind in sharded)), 1)
    candidates = [*single, *(fitting(kind, shards) for kind in sharded if shards > 1)]
    return [_cost(run, shapes, config.replicas * shards, fits_whole) for run in candidates if run]


def _cost(config: RunConfig, shapes: Shapes, devices: int, fits_whole: bool) -> KindCost:
    memory = config.memory
    config = config.model_copy(update={"replicas": devices // memory.shards})
    need = needs(config, shapes)
    kind = memory_kind(config)
    moved = kind.moved_bytes(shapes, fits_whole)
    return KindCost(
        memory={"kind": memory.kind, **memory.model_dump(exclude_defaults=True)},
        replicas=config.replicas,
        host_bytes=sum(need.host.values()),
        device_bytes=sum(need.device.values()),
        step_bytes=moved,
        step_seconds=kind.step_seconds(shapes, moved) if config.gpus_per_replica else {},
    )


def print_kinds(costs: list[KindCost]) -> None:
    """Print a row for each kind."""
    if not costs:
        return
    on_gpus = any(cost.device_bytes for cost in costs)
    table = Table("memory", box=None, pad_edge=False)
    for heading in ("replicas", "host", *(["GPU"] if on_gpus else []), "moves", *costs[0].step_seconds):
        table.add_column(heading, justify="right", no_wrap=True)
    for cost in costs:
        sizes = [cost.host_bytes, *([cost.device_bytes] if on_gpus else []), cost.step_bytes]
        unused = MEMORY_CLASSES[str(cost.memory["kind"])].unused_links
        times = ("unused" if link in unused else _time(seconds) for link, seconds in cost.step_seconds.items())
        table.add_row(in_yaml(cost.memory), str(cost.replicas), *map(size, sizes), *times)
    console = Console(highlight=False, markup=False, width=120)
    gpus = f"GPUs of {GPU_FLOPS / 1e12:g} TFLOP/s"
    console.print("These kinds fit. Each row has a process's memory, and the bytes that a step moves inside replicas.")
    if costs[0].step_seconds:
        console.print(f"Then comes a step's estimated time for each link, on {gpus} with rows of full length.")
    console.print(table)


def _time(seconds: float) -> str:
    return f"{seconds:.2g} s" if seconds < 10 else f"{seconds:,.0f} s"
