"""`zoray log --schedule`: the keys that make a new run take the same steps as a run whose batch has grown."""

from __future__ import annotations

import shlex

from launch.summary import in_progress, to_json
from launch.terminal.console import plain_console
from zoray._core.config.yaml12 import in_yaml
from zoray._core.ledger.log import Ledger
from zoray._core.pace import Pacing, pace_before, progress_at
from zoray._core.pace_history import recorded_schedule
from zoray._core.runs import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.sites import site_columns
from zoray._core.store.base import CONFIG


def show_schedule(folder: RunFolder, ledger: Ledger, as_json: bool) -> None:
    """Print the keys as lines of a run file, or as JSON. Standard error says how to use them."""
    config = folder.config()
    keys = _keys(config, ledger)
    if as_json:
        print(to_json(keys))
    else:
        for name, value in keys.items():
            print(f"{name}: {in_yaml(value)}", flush=True)
    note = plain_console(stderr=True).print
    end = ledger.next_step
    if progress_at(end, pace_before(ledger)) < config.max_steps:
        state = "goes on" if in_progress(folder) else "is not complete"
        note(f"note: {folder.name} {state}, so this gives its weights up to step {end}")
    run_file = folder.store.locate(CONFIG)
    conditions = [
        "the same hardware and data",
        *(f"the same {name} in each step" for name in site_columns(ledger.header)),
    ]
    if folder.store.is_remote:
        conditions.append(f"a copy of {run_file}")
        run_file = CONFIG
    overrides = [f"{name}={in_yaml(value)}" for name, value in keys.items()]
    command = shlex.join(["zoray", "train", run_file, f"run_name={folder.name}-again", *overrides])
    note(f"note: with {', and '.join(conditions)}, this trains the same weights again:\n  {command}")


def _keys(config: RunConfig, ledger: Ledger) -> dict[str, object]:
    """Return the schedule, or the one size of a run that has kept it, and the key that turns growth off."""
    keys: dict[str, object] = {}
    if size_key := config.plan.size_key:
        schedule = recorded_schedule(ledger, Pacing.of(config))
        keys[size_key] = schedule if len(schedule) > 1 else schedule[0]
    return keys | {"grow": None}
