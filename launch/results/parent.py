"""`from_run`: exports another run's model for a new run, on the machine that starts it.

The export is in a temporary folder with the name of an upload. So the new run keeps a copy of it, and sends that to
the workers or into its bucket, as it does with an adapter that `zoray submit` has uploaded.
"""

from __future__ import annotations

import atexit
import io
import json
import os
from collections.abc import Mapping
from contextlib import ExitStack, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

from launch.jobs.in_job import find_run
from launch.jobs.package import LARGEST_PACKAGE
from launch.runtime.preflight import apart
from launch.stored.code import replaying, stored_keys
from launch.terminal.console import plain_console, size
from zoray.errors import ConfigError, NumericsError, RunError, ZorayError
from zoray.run.folder import RunFolder
from zoray.system.files import is_uri, scratch_folder
from zoray.upload_names import UPLOAD

_exports = ExitStack()
atexit.register(_exports.close)


def take_parent(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Export the parent that a run file's unchecked keys name, and return the keys that follow from it.

    Raises:
        ConfigError: There is no such run, or a run cannot begin from it. `where` is the key.
    """
    try:
        scratch = _exports.enter_context(scratch_folder())
    except OSError as error:
        what = f"There is no place for the model of {keys['from_run']}: {error}."
        raise ConfigError(what, where="from_run", advice="Set ZORAY_CACHE to a folder with room for it.") from error
    return apart(partial(_export_or_refuse, Path(scratch, UPLOAD, "from_run")), dict(keys))


def release_parents() -> None:
    """Delete the exports of `take_parent`, once a run has its own copy."""
    _exports.close()


def _export_or_refuse(place: Path, keys: dict[str, Any]) -> dict[str, Any]:
    name = keys["from_run"]
    try:
        folder = _find(name, str(keys.get("output_dir") or "runs"))
        if stored_keys(folder).get("trust_remote_code") and not keys.get("trust_remote_code"):
            what = f"The model of {name} runs code of its own."
            raise ConfigError(what, where="from_run", advice="If you trust it, add trust_remote_code=true.")
        with replaying(folder.address, "runs", trust=False, salvages=True):
            return _export(folder, place, keys)
    except ZorayError as error:
        if error.where in keys:
            raise
        advice = error.advice or ""
        if "--trust" in advice:
            advice = f"If you trust it: `zoray export {name} --trust --to DIR`, and model=DIR in place of from_run."
        what = f"A run cannot begin from {name}. {error.what}"
        raise ConfigError(what, where="from_run", advice=advice or None) from error


def _find(name: str, output_dir: str) -> RunFolder:
    try:
        return find_run(name, output_dir)
    except RunError as error:
        known, is_local, _ = (error.advice or "").partition("; for a run on a cluster")
        if is_local:
            error.advice = f"{known}. `from_run` also takes a run's path. For a run on a cluster, use `zoray submit`"
        raise


def _export(folder: RunFolder, place: Path, keys: dict[str, Any]) -> dict[str, Any]:
    # These import torch, which a head keeps out of the run's own process.
    from launch.results import stored
    from launch.results.export import export, has_adapter_export
    from launch.terminal.outcome import step_to_load

    asked = keys.get("from_run_step")
    if asked is None and folder.store.in_progress():
        what = f"{folder.name} is in progress, so its best step is not known yet."
        raise ConfigError(what, where="from_run", advice="Wait for its end, stop it, or name a step in from_run_step.")
    own = folder.config()
    moved = [key for key in ("model", "revision") if keys.get(key) not in (None, getattr(own, key))]
    overrides = [f"{key}={json.dumps(keys[key])}" for key in moved]
    _, config, ledger = stored.open_run(folder.address, "runs", overrides=overrides, salvages=True)
    with ledger:
        try:
            step = step_to_load(folder, config, ledger.next_step, asked, ledger.floor)
            stored.require_step(ledger, step)
        except NumericsError as error:
            advice = "To take its weights all the same, name a step in from_run_step."
            raise ConfigError(f"{folder.name}: {error.what}", where="from_run", advice=advice) from error
        except RunError as error:
            raise ConfigError(f"{folder.name}: {error.what}", where="from_run_step", advice=error.advice) from error
        step = ledger.next_step if step is None else step
    is_adapter = has_adapter_export(config)
    task = keys.get("task")
    if not is_adapter and isinstance(task, dict) and task.get("engine") == "vllm":
        what = f"{folder.name} has trained its model's own weights, and vLLM needs those beside the new adapter."
        raise ConfigError(what, where="from_run", advice=_export_it(folder))
    to = place / f"{folder.name}-step-{step}"
    with redirect_stdout(io.StringIO()):  # that is about a folder which the user never sees
        export(folder.address, str(to), step, is_adapter, "runs", overrides)
    total = sum(file.stat().st_size for file in to.iterdir())
    is_on_head = bool(os.environ.get("RAY_ADDRESS"))
    if is_on_head and total > LARGEST_PACKAGE and not is_uri(str(keys.get("output_dir"))):
        what = f"The model of {folder.name} has {size(total)}, and Ray sends workers at most {size(LARGEST_PACKAGE)}."
        advice = f"Add output_dir=s3://BUCKET/runs from_run={folder.address}. Or, with a disk that all machines share:"
        raise ConfigError(what, where="from_run", advice=f"{advice} {_export_it(folder)}")
    plain_console(stderr=True).print(f"the run begins from step {step} of {folder.reference}")
    if not is_adapter:
        return {"from_run_step": step, "model": str(to), "revision": None}
    taken = {"from_run_step": step, "from_adapter": str(to), "model": config.model, "revision": config.revision}
    # On other base weights, the adapter would give other outputs.
    return taken if "quantization" in keys else taken | config.model_dump(mode="json", include={"quantization"})


def _export_it(folder: RunFolder) -> str:
    return f"`zoray export {folder.reference} --to DIR`, and model=DIR in place of from_run."
