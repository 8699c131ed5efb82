"""The runtime environment of a Ray job: from `--env` and `--runtime-env`, and from the run's earlier job.

Only Ray stores it. No value of a variable goes into a command, a message or a file.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path, PurePath
from typing import Any

from launch.jobs.job_client import INPUTS_PACKAGE, STOP_SIGNAL_VARIABLE, JobServer
from zoray.errors import ConfigError


def given(variables: Sequence[str], file: Path | None = None) -> dict[str, Any]:
    """Return the runtime environment in a file, with further variables: `NAME=VALUE`, or `NAME` for its value here."""
    runtime_env: dict[str, Any] = {}
    if file is not None:
        from zoray.run_file.yaml12 import read_document

        runtime_env = read_document(file.expanduser()).data
    values = runtime_env.get("env_vars") or {}
    if not isinstance(values, dict) or not all(isinstance(value, str) for value in values.values()):
        advice = 'write each as NAME: "VALUE", with the quotes'
        raise ConfigError("env_vars must map names to strings.", where=str(file), advice=advice)
    for key in runtime_env.keys() & {"py_modules", "excludes"}:
        if not isinstance(runtime_env[key], list) or not all(isinstance(entry, str) for entry in runtime_env[key]):
            raise ConfigError(f"{key} must be a list of strings.", where=str(file))
    for variable in variables:
        name, has_value, value = variable.partition("=")
        if not re.fullmatch(r"[A-Za-z_]\w*", name) or not (has_value or name in os.environ):
            # After `--env $HF_TOKEN`, the token stands in place of the name.
            subject = name if re.fullmatch(r"[A-Z_]+", name) else "The name after --env"
            advice = "export it, and write its name without a $; or write NAME=VALUE"
            raise ConfigError(f"{subject} is no variable on this machine.", where="--env", advice=advice)
        values[name] = value if has_value else os.environ[name]
    return runtime_env | {"env_vars": values}


def of_run(server: JobServer, run: str, changes: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return the runtime environment in which a run has last worked on this head, with some changes.

    It has no working directory, and none of the run's uploaded inputs: the run has a copy of those.
    """
    jobs = [job for name, job in server.history() if name == PurePath(run).name and job.get("job_id")]
    earlier = dict(jobs[-1].get("runtime_env") or {}) if jobs else {}
    earlier.pop("working_dir", None)
    changes = changes or {}
    modules = [uri for uri in earlier.pop("py_modules", None) or () if not uri.startswith(INPUTS_PACKAGE)]
    if modules and "py_modules" not in changes:
        earlier["py_modules"] = [uri for uri in modules if not uri.startswith("gcs://") or server.has_package(uri)]
        if earlier["py_modules"] != modules:
            print("note: Ray has deleted the py_modules that were uploaded for the run's last job", file=sys.stderr)
    variables = (earlier.get("env_vars") or {}) | changes.get("env_vars", {})
    variables.pop(STOP_SIGNAL_VARIABLE, None)  # it is for a run's own job
    return earlier | changes | {"env_vars": variables}
