"""The table `scaling` of a run: what `zoray scale` has asked for, and the bad devices. Later jobs go on from there.

A row has a `step` and the keys that it changes. Null returns a key to the configuration's value. Unlike a file, a table
never makes the coordinator wait for a bucket.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Collection, Mapping
from typing import Any

from actors.membership.machine_record import FailingMachine
from actors.membership.roster import Membership, guest_machine
from zoray.errors import ConfigError, shorten
from zoray.run.folder import RunFolder
from zoray.run_file.load import validate_keys, with_memory
from zoray.run_file.yaml12 import Document
from zoray.schema import RunConfig
from zoray.step.pacing.pace import Pacing, advice_for_more_passes

_KEYS = ("replicas", "memory", "grow")


def with_growth(config: RunConfig, grow: bool) -> RunConfig:
    """Return the configuration with `grow: replicas` or without growth, or raise a `ConfigError`."""
    keys = {**config.model_dump(mode="json"), "grow": "replicas" if grow else None}
    return validate_keys(Document("the configuration", keys))


def busy_replicas(config: RunConfig, passes: int) -> int:
    """Return how many replicas have work if a step has this many passes. With a delay, later steps add theirs."""
    return math.ceil(passes * (1 + config.delay) / config.memory.lanes)


def idle_warning(config: RunConfig, replicas: int, step: int = 0) -> str | None:
    """Return the warning that a step has no work for some replicas, with the remedy, or None if it has."""
    busy = busy_replicas(config, Pacing.of(config).most_passes(step))
    if replicas <= busy:
        return None
    advice = advice_for_more_passes(config, f"zoray scale RUN {replicas}")
    return f"at most {busy} of {replicas} replicas work at a time: a step has too few passes (micro-batches); {advice}"


def record_scaling(folder: RunFolder, step: int, replicas: int, memory: str | None, grow: bool | None = None) -> None:
    """Record a request of `zoray scale`.

    Args:
        memory: The section `memory` as YAML, or None if the request keeps it.
        grow: Whether the batch follows the replicas, or None if the request keeps that.
    """
    row = {"step": step, "replicas": replicas, "memory": memory or None, "grow": grow}
    folder.append("scaling", {key: value for key, value in row.items() if value is not None})


def check_machines(exclude: Collection[str], admit: Collection[str], known: Collection[str]) -> None:
    """Raise a `ConfigError` unless these machines can be excluded and admitted."""
    for flag, names in (("--exclude", exclude), ("--admit", admit)):
        if unknown := sorted(set(names).difference(known)):
            advice = (
                f"Name one of {shorten(sorted(known))}. `zoray status --json` lists all." if known else "Try again."
            )
            raise ConfigError(f"The run knows no machine or GPU {unknown[0]!r}.", where=flag, advice=advice)
    if both := sorted(set(exclude).intersection(admit)):
        raise ConfigError(f"{both[0]} is both excluded and admitted.", where="--admit", advice="Name it only once.")
    if exclude and len(known) == 1:
        raise ConfigError("The run's cluster has only this machine.", where="--exclude", advice="Stop the run instead.")


def record_exclusions(folder: RunFolder, step: int, names: Collection[str]) -> None:
    """Record all machines that are excluded now."""
    folder.append("scaling", {"step": step, "excluded": sorted(names)})


def excluded_machines(folder: RunFolder) -> frozenset[str]:
    """Return the host names of the machines that `zoray scale` has excluded."""
    lists = [row["excluded"] for row in folder.scan("scaling") if "excluded" in row]
    return frozenset(lists[-1] if lists else ())


def bad_devices(members: Membership) -> dict[str, int | None]:
    """Return the faults of the devices that are left out, and None for those that have sent wrong slopes."""
    devices = sorted(device for device in members.faulty if not device.startswith(guest_machine("")))
    return {device: None if device in members.avoided else members.failing[device].faults for device in devices}


def record_bad_devices(folder: RunFolder, step: int, devices: Mapping[str, int | None]) -> None:
    """Record all `bad_devices` that there are now."""
    folder.append("scaling", {"step": step, "bad_devices": dict(devices)})


def recorded_bad_devices(folder: RunFolder) -> dict[str, int | None]:
    """Return the `bad_devices` that were last recorded."""
    recorded = [row["bad_devices"] for row in folder.scan("scaling") if "bad_devices" in row]
    return dict(recorded[-1] if recorded else {})


def remember(members: Membership, devices: Mapping[str, int | None], now: float) -> None:
    """Give a new job the `bad_devices` of the last. Each ban begins anew."""
    members.avoided |= {device for device, faults in devices.items() if faults is None}
    for device, faults in devices.items():
        if faults is not None:
            members.failing.setdefault(device, FailingMachine(0, now, faults, left_out_until=now).restarted(now))


def was_scaled(folder: RunFolder) -> bool:
    """Return whether the run's number of replicas is one that `zoray scale` has set."""
    return "replicas" in _remembered(folder)


def scaled(folder: RunFolder, config: RunConfig, given: Collection[str] = ()) -> RunConfig:
    """Return the configuration that continues a run, with what `zoray scale` has set and nothing has replaced since.

    Args:
        config: The configuration as the user gives it now. It wins where it differs from the run's own.
        given: Keys that win even if they have the value that the run began with.
    """
    # In this order: a job that starts meanwhile calls `forget_replaced` before it writes config.yaml.
    replaced = _replaced(folder, config, given)
    values = {key: value for key, value in _remembered(folder).items() if key not in replaced}
    if "memory" in values:
        config = with_memory(config, values["memory"])
    if "grow" in values:
        config = with_growth(config, values["grow"])
    return config.model_copy(update={"replicas": values.get("replicas", config.replicas)})


def forget_replaced(folder: RunFolder, step: int, config: RunConfig, given: Collection[str] = ()) -> None:
    """Forget what `scaled` ignores. Call it with the run's lock, before `config` becomes the run's own."""
    folder.forget("scaling", after=sys.maxsize)  # a row that a crash has cut short would spoil the next
    if keys := _replaced(folder, config, given) & _remembered(folder).keys():
        folder.append("scaling", {"step": step, **dict.fromkeys(sorted(keys))})
        folder.store.flush()


def _replaced(folder: RunFolder, config: RunConfig, given: Collection[str]) -> set[str]:
    # The stored classes may be bytecode of another Python, which the resume gives again.
    own = folder.config([f"task.functions_dir={json.dumps(config.task.functions_dir)}"])
    return {key for key in _KEYS if key in given or getattr(config, key) != getattr(own, key)}


def _remembered(folder: RunFolder) -> dict[str, Any]:
    latest = {key: row[key] for row in folder.scan("scaling") for key in _KEYS if key in row}
    return {key: value for key, value in latest.items() if value is not None}
