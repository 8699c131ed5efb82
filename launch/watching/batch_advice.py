"""What `zoray plan`, `scale` and `log` say of a run's batch, beyond the coordinator's own report."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Iterator

from actors.metrics.batch_report import batch_unit
from actors.metrics.status import RunStatus
from actors.protocol.attendance import site_columns
from actors.storage.scaling import scaled, with_growth
from launch.runtime.speedup import Fleet, Outlook, gain_lines
from launch.stored.code import config_to_show
from launch.stored.summary import to_json
from launch.terminal.console import plain_console
from zoray.ledger.commits import Commit
from zoray.ledger.log import Ledger
from zoray.ledger.store.base import CONFIG
from zoray.plurals import counted
from zoray.run.folder import RunFolder
from zoray.run_file.default_delay import ties_with_delay
from zoray.run_file.load import with_memory
from zoray.run_file.uploads import JOB_CONFIG
from zoray.run_file.yaml12 import in_yaml
from zoray.schema import RunConfig
from zoray.schema.plan import Plan
from zoray.step.pacing.history import recorded_schedule
from zoray.step.pacing.pace import Pacing, pace_before, progress_at


def planned_steps(config: RunConfig) -> tuple[int | None, int]:
    """Return the least and the most steps that a run can have. The least is None if growth decides."""
    least, most = (sum(span.steps for span in config.spans(longest)) for longest in (False, True))
    return None if config.grow else least, most


def describe_plan(config: RunConfig) -> Iterator[str]:
    """Yield sentences on the passes of a step, which limit the replicas that can work, and on how they change."""
    plan = config.plan
    for key, sizes in config.scheduled_keys.items():
        entries = (
            f"{value} {f'after step {step}' if step else 'at first'} ({_passes(plan.resized(value))})"
            for step, value in sizes.items()
        )
        yield f"{key} is {', '.join(entries)}."
    if config.grow:
        follows = "the replicas at work" if config.grow == "replicas" else "the gradient's noise"
        most = _passes(plan.resized(max(plan.size, Pacing.of(config).highest_limit.size)))
        limit = f"max_batch_size allows {most}"
        if config.max_batch_size is None:
            limit = f"growth stops by itself, at {most} or fewer, so that the run does not end worse"
        yield f"The first batch has {_passes(plan)}. Their number follows {follows}; {limit}."
    elif config.later_sizes:
        counts = dict.fromkeys(planned_steps(config))
        yield f"So the run has {' to '.join(map(str, counts))} steps, for a max_steps of {config.max_steps}."
    elif config.can_grow:
        yield f"A step has {_passes(plan)}, whatever the machines. With grow=replicas, each replica gets one or more."
    if config.grow or config.later_sizes:
        length = "reads the same examples" if config.counts_examples else "ends when it has made the same progress"
        yield f"A pass keeps its size, and so its memory. With another batch, the run {length}."


def _passes(step: Plan) -> str:
    return counted(len(step.passes), "pass")


def requested(folder: RunFolder, memory: str | None, grow: bool | None) -> RunConfig:
    """Return a run's configuration after `zoray scale`. The coordinator of a run in a bucket has not seen that yet."""
    config = scaled(folder, folder.config())
    if memory is not None:
        config = with_memory(config, memory)
    return config if grow is None else with_growth(config, grow)


def show_gain(config: RunConfig, before: RunStatus, replicas: int) -> None:
    """Print how much faster `zoray scale` makes a run than it is with the replicas that work now.

    Args:
        config: The run's configuration with all that `zoray scale` has set, also by this request.
        before: The run's status before the request.
    """
    if before.lead:
        return
    sites = max(1, len(config.sites or ()))
    guests = sum(before.guests.values())
    working = (before.count("active") or before.target) // sites
    old = Fleet(config.model_copy(update={"grow": before.grow}), max(1, working))
    for line in gain_lines(old, Fleet(config, replicas + guests * (not config.sites)), before.progress, "--grow"):
        plain_console().print(line)


def show_scaled_batch(folder: RunFolder, config: RunConfig, before: RunStatus, replicas: int) -> None:
    """Print what becomes of the batch after `zoray scale`, if growth changes it. `show_gain` has the arguments."""
    say = plain_console().print
    progress = before.progress
    outlook = Outlook(Fleet(config, replicas), progress)
    per_step = f"{'up to ' * outlook.rests_on_unknown_noise}{outlook.in_words(outlook.size)} a step"
    if config.grow == "replicas":
        _, per_unit = batch_unit(config.plan)
        now = f", {progress.batch_size // per_unit:,} now" if progress.batch_size else ""
        say(f"the batch follows the replicas at work: {per_step} with {counted(replicas, 'replica')}{now}")
        if before.grow != config.grow:
            say(f"the learning rate follows the batch; `zoray ledger {folder.reference} --schedule` repeats the run")
    elif config.grow is None and before.grow is not None:
        say(f"the batch no longer follows the {before.grow}: it returns to the run file's {per_step}")


def size_columns(ledger: Ledger) -> dict[str, Callable[[Commit], float]]:
    """Return the columns of `zoray ledger` on the batch, as functions of a commit. A fixed batch has none."""
    if pace_before(ledger) is None:
        return {}
    keys = ledger.header["mathematics"]
    sizes = keys.get("batch_size") or keys["directions"]  # a run records only its own estimator's
    first_size = sizes["0"] if isinstance(sizes, dict) else sizes
    return {
        "size": lambda commit: commit.pace.size if commit.pace else first_size,
        "gain": lambda commit: commit.pace.gain if commit.pace else 1.0,
        "progress": lambda commit: float(progress_at(commit.step + 1, commit.pace)),
    }


def show_schedule(folder: RunFolder, ledger: Ledger, as_json: bool, trust: bool) -> None:
    """Print the keys with which a new run takes the same steps as this one. Standard error says how to use them."""
    config = config_to_show(folder, trust)
    keys: dict[str, object] = {}
    if size_key := config.plan.size_key:
        schedule = recorded_schedule(ledger, Pacing.of(config))
        keys[size_key] = schedule if len(schedule) > 1 else schedule[0]
    keys["grow"] = None
    if ties_with_delay(config):  # those keys change its default
        keys["delay"] = config.delay
    if as_json:
        print(to_json(keys))
    else:
        for name, value in keys.items():
            print(f"{name}: {in_yaml(value)}", flush=True)
    note = plain_console(stderr=True).print
    end = ledger.next_step
    if progress_at(end, pace_before(ledger)) < config.max_steps:
        state = "goes on" if folder.store.in_progress() else "is not complete"
        note(f"note: {folder.name} {state}, so this gives its weights up to step {end}")
    verb = "train"
    run_file = folder.store.locate(CONFIG)
    conditions = [
        "the same hardware and data",
        *(f"the same {name} in each step" for name in site_columns(ledger.header)),
    ]
    if folder.store.is_remote:
        conditions.append(f"a copy of {run_file}")
        run_file = CONFIG
    elif JOB_CONFIG in os.environ:  # the reader has asked with --address, and cannot open the head's files
        conditions.append("the run file and overrides that you submitted in place of RUN_FILE")
        verb = "submit"
        run_file = "RUN_FILE"
    overrides = [f"{name}={in_yaml(value)}" for name, value in keys.items()]
    command = shlex.join(["zoray", verb, run_file, f"run_name={folder.name}-again", *overrides])
    note(f"note: with {', and '.join(conditions)}, this trains the same weights again:\n  {command}")
