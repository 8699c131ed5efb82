"""`zoray plan`: the memory and time of a run, how many replicas a machine holds, and what would fit if none does."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from math import floor, prod
from typing import Any

from pydantic import ByteSize, TypeAdapter, ValidationError
from rich.console import Console
from rich.table import Table

from actors.metrics.device_count import describe_devices
from launch.policy import policy_of
from launch.preparing.kinds import compare_kinds, print_kinds
from launch.results.parent import take_parent
from launch.runtime.gpus import gpu_keys, local_gpus
from launch.runtime.threads import with_shared_cores
from launch.runtime.traffic import JOIN_SWEEPS, START_SWEEPS, Traffic, gathered_bytes, sweep_bytes
from launch.runtime.volume import Storage, volume_notes
from launch.terminal.console import size
from launch.terminal.run_time import RunTime, estimate
from launch.watching.batch_advice import describe_plan, planned_steps
from zoray.errors import ConfigError, ResourceError
from zoray.plurals import counted
from zoray.run_file.load import RunFile
from zoray.run_file.recipe_choice import describe_training
from zoray.run_file.yaml12 import in_yaml
from zoray.schema import RunConfig
from zoray.step.loading.dry_run import dry_run
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.memory_plan import Needs, ledger_bytes, needs
from zoray.step.loading.shapes import ModelShapes, Shapes, is_experts, quantized_bits
from zoray.system.devices import free_host_bytes
from zoray.upload_names import with_submitted_names


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine to plan for: the bytes of its memory, its number of GPUs, and the bytes of each."""

    host: int
    gpus: int = 0
    gpu_memory: int = 0

    def holds(self, config: RunConfig, need: Needs) -> int:
        """Return how many replicas fit."""
        return self.processes(config, need) // config.memory.shards

    def processes(self, config: RunConfig, need: Needs) -> int:
        """Return how many processes of replicas fit."""
        share = config.gpus_per_replica
        processes = self.host // sum(need.host.values())
        if not share:
            return processes
        if sum(need.device.values()) > self.gpu_memory * min(share, 1.0):
            return 0
        return min(processes, floor(self.gpus / share + 1e-9))

    def needed(self, config: RunConfig, need: Needs) -> int | None:
        """Return over how many such machines a replica spreads, or None if not one of its processes fits."""
        processes = self.processes(config, need)
        return -(-config.memory.shards // processes) if processes else None


def plan(
    path: str,
    overrides: Sequence[str],
    device_memory: str | None,
    host_memory: str | None,
    devices: int | None,
    as_json: bool,
) -> None:
    """Print what each process of a replica needs, and how many replicas fit on a machine.

    `zoray plan --help` describes the arguments.

    Raises:
        ConfigError, ModelError: The run would be refused once its model is loaded.
        ResourceError: Not one replica fits.
    """
    of_machine = partial(gpu_keys, count=lambda needed: needed if devices or device_memory else local_gpus())
    run_file = RunFile(path, overrides, take_parent=take_parent, of_machines=of_machine)
    config = run_file.complete()
    shapes = dry_run(config)
    machine = _machine(config, device_memory, host_memory, devices)
    need = needs(config, shapes)
    replicas = machine.holds(config, need)
    machines = machine.needed(config, need)
    changes = [] if machines else list(_changes_that_fit(config, shapes, machine))
    data_facts, data_lines = policy_of(config).plan_report()
    traffic = Traffic.of(config, shapes)
    is_pipeline = config.memory.rules.runs_jointly
    inside = gathered_bytes(config, shapes)
    if is_pipeline:
        inside = policy_of(config).replica_groups() * memory_kind(config).moved_bytes(shapes)
    kinds = compare_kinds(config, shapes, machine.processes)
    storage = Storage.of(config, shapes)
    notes = [*_notes(config, shapes), *volume_notes(config, shapes)]
    time, assumptions = _time(config, shapes, machine, need) if machines else (None, [])
    if as_json:
        least, most = planned_steps(config)
        facts = {
            "model": config.model,
            "process": asdict(need),
            "processes_per_replica": config.memory.shards,
            "gpus": config.replicas * config.needs["GPU"],
            "machine": asdict(machine),
            "ledger_bytes": ledger_bytes(config, shapes),
            "stored_bytes": storage._asdict(),
            "message_bytes": traffic.message,
            "step_bytes": {"between_replicas": traffic.step, "inside_replicas": inside},
            "object_store_bytes": traffic.store,
            "coordinator_bytes": traffic.coordinator,
            "notes": notes,
            "steps": {"least": least, "most": most},
            "passes": len(config.passes),
            "grow": config.grow,
            "machines_per_replica": machines,
            "replicas_per_machine": replicas,
            "changes": changes,
            "kinds": list(map(asdict, kinds)),
            "time": time
            and asdict(time) | {"seconds": time.seconds, "machine_hours": time.machine_hours, "assumes": assumptions},
        }
        print(json.dumps(facts | data_facts))
    else:
        _print(config, shapes, need, machine, replicas)
        print(
            f"The run stores up to {size(sum(storage))}: {size(storage.ledger)} of commits, "
            f"{size(storage.snapshots)} of snapshots, and about {size(storage.tokens)} of tokens."
        )
        moved = f"up to {size(inside)} of activations" if is_pipeline else f"about {size(inside)} of weights"
        print(f"A step moves {size(traffic.step)} between replicas{f', and {moved} inside them' if inside else ''}.")
        if sweep := sweep_bytes(config, shapes):
            print(
                f"Before its first step, the first replica gathers about {size(START_SWEEPS * sweep)} of weights, "
                f"and a later one {size(JOIN_SWEEPS * sweep)}."
            )
        print(
            f"On the coordinator's machine, Ray's object store needs {size(traffic.store)}, "
            f"and the sum {size(traffic.coordinator)}."
        )
        print_kinds(kinds)
        if time:
            print(f"The whole run takes {time}.")
            print(f"That is a rough estimate. It assumes {'; '.join(assumptions)}. `zoray doctor` measures it.")
        for line in [*data_lines, *(f"note: {note}" for note in notes)]:
            print(line)
    if not machines:
        advice = f"add one of: {'; '.join(changes)}" if changes else "use larger machines or a smaller model"
        raise ResourceError("Not one replica fits on such a machine.", where="memory", advice=advice)


def _time(config: RunConfig, shapes: ModelShapes, machine: Machine, need: Needs) -> tuple[RunTime, list[str]]:
    """Return the time of a run on as many such machines as its replicas need, and what that assumes."""
    config, _ = with_shared_cores(config)
    each = machine.processes(config, need)
    if not config.gpus_per_replica:
        each = min(each, max(1, (os.cpu_count() or 1) // config.threads_per_replica))
    processes = config.replicas * config.memory.shards * policy_of(config).replica_groups()
    return estimate(config, shapes, -(-processes // each))


def _notes(config: RunConfig, shapes: ModelShapes) -> Iterator[str]:
    """Yield what the numbers do not show: what they leave out, and why they are larger than the files suggest."""
    if config.memory.lanes > 1 and (config.task.generates or config.privacy):
        yield "shards also gather weights to generate tokens, and for a private run's examples: that is not counted"
    quantized = quantized_bits(config.model_keys, shapes)
    if shapes.format and not quantized and not config.engine_rule.is_external:
        yield f"the checkpoint is in {shapes.format}, and its weights are counted dequantized"
    if quantized and any(is_experts(name, shape) and name not in quantized for name, shape in shapes.items()):
        yield "the experts are not quantized"
    if shapes.eager_heads and not shapes.query_block:
        yield "the model has eager attention, whose memory grows with the square of task.max_length"


def _machine(config: RunConfig, device_memory: str | None, host_memory: str | None, devices: int | None) -> Machine:
    host = free_host_bytes() if host_memory is None else _bytes(host_memory, "--host-memory")
    if not config.gpus_per_replica:
        return Machine(host)
    memory = None if device_memory is None else _bytes(device_memory, "--device-memory")
    if memory is None or devices is None:
        here = _gpu_sizes()
        if memory is None and not here:
            what = "This machine has no GPU to plan for."
            raise ConfigError(what, where="gpus_per_replica", advice="Say --device-memory 80GiB.")
        memory = min(here) if memory is None else memory
        devices = (len(here) or 1) if devices is None else devices
    return Machine(host, devices, memory)


def _gpu_sizes() -> list[int]:
    """Return the bytes of each GPU that torch can use on this machine."""
    import torch

    count = torch.cuda.device_count() if torch.cuda.is_available() else 0
    return [torch.cuda.get_device_properties(index).total_memory for index in range(count)]


def _bytes(text: str, option: str) -> int:
    """Return the bytes of an amount such as 80GiB or 80GB."""
    if ByteSize.byte_string_re.fullmatch(text.strip()):  # on its own, pydantic reads 1,5GiB as one byte
        with suppress(ValidationError):
            return int(TypeAdapter(ByteSize).validate_python(text))
    raise ConfigError(f"{text!r} is not an amount of memory.", where=option, advice="Write it as in 80GiB.")


def _changes_that_fit(config: RunConfig, shapes: Shapes, machine: Machine) -> Iterator[str]:
    """Yield the overrides with which a replica fits, at most one of each key."""
    memories: list[Any] = [{"kind": "streamed"}] if config.gpus_per_replica else []
    memories += [
        {"kind": "zero3", "shards": shards} for shards in (2, 4, 8, 16, 32, 64) if config.gpus_per_replica in (0, 1)
    ]
    memories += [{"kind": "streamed", "nvme_path": "/mnt/nvme"}]
    choices: dict[str, Sequence[Any]] = {"memory": memories, "dtype": ["bfloat16"]}
    choices |= {key: range(size - 1, 0, -1) for key, size in config.plan.pass_sizes.items()}
    for key, values in choices.items():
        for value in values:
            try:
                changed = RunConfig.model_validate({**config.model_dump(), key: value})
            except ValidationError:  # this kind of run cannot have it
                continue
            if machine.processes(changed, needs(changed, shapes)):
                text = in_yaml(value)
                yield f"{key}='{text}'" if " " in text else f"{key}={text}"
                break


def _print(config: RunConfig, shapes: Shapes, need: Needs, machine: Machine, replicas: int) -> None:
    console = Console(highlight=False, soft_wrap=True)
    weights = sum(map(prod, shapes.values()))
    dtype = "bfloat16 (if the GPU has it)" if config.dtype == "auto" else config.dtype
    batch = f"{counted(config.plan.rows, 'example')} of up to {config.task.max_length} tokens"
    console.print(f"{with_submitted_names(config.model)}: {weights:,} weights in {dtype}, {batch}", markup=False)
    console.print(describe_training(config), markup=False)
    places = {"memory": need.host, "GPU memory": need.device, "disk": need.disk}
    places = {name: sizes for name, sizes in places.items() if sizes}
    table = Table("each process needs", box=None)
    for name in places:
        table.add_column(name, justify="right")
    for what in dict.fromkeys(what for sizes in places.values() for what in sizes):
        table.add_row(what, *(size(sizes[what]) if what in sizes else "" for sizes in places.values()))
    table.add_row("total", *(size(sum(sizes.values())) for sizes in places.values()), style="bold")
    console.print(table)
    console.print(f"The run takes {describe_devices(config, config.replicas)}.", markup=False)
    gpus = f" and {machine.gpus} GPU(s) of {size(machine.gpu_memory)}" if machine.gpus else ""
    processes = f" ({config.memory.shards} processes each)" if config.memory.shards > 1 else ""
    console.print(f"A machine with {size(machine.host)}{gpus} holds {replicas} replica(s){processes}.", markup=False)
    machines = machine.needed(config, need)
    if machines and not replicas:
        network = "" if config.memory.rules.runs_jointly else ", which need a fast network"
        console.print(f"A replica spreads over {machines} such machines{network}.")
        console.print("Keep them in one zone: clouds bill the traffic between zones.")
    for line in describe_plan(config):
        console.print(line, markup=False)
    ledger = ledger_bytes(config, shapes)
    least, most = planned_steps(config)
    when = "at the end" if least == most else "at most"
    end = "and is compacted" if config.compact else f"to {size(ledger)} {when}"
    console.print(f"The ledger grows by {size(ledger // most)} a step, {end}.", markup=False)
