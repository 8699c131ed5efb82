"""Brings the functions of `zoray eval RUN task.metrics=[...] --address HEAD` to the head, as a resume brings code."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from launch.jobs.code_update import code_at_head, upload_code
from launch.jobs.in_job import with_unpacked_paths
from launch.jobs.job_client import JobServer
from launch.jobs.run_code import CODE_KEY, RunCode, names_code
from zoray.errors import shorten
from zoray.run_file.uploads import UPLOAD
from zoray.schema.tasks.base import FUNCTION
from zoray.user_code.functions import has_module


def upload_metrics(
    server: JobServer, run: str, words: Sequence[str], runtime_env: dict[str, Any]
) -> tuple[list[str], list[str]]:
    """Upload the modules in the working directory that a command's `task.metrics` names.

    A run has one folder of code. So the modules that it names itself, such as a reward's, go along.

    Returns:
        The words to put before the command's own, and the URI of the package if there is one.
    """
    here = Path.cwd()
    named = [name for word in words if word.startswith("task.metrics=") for name in re.findall(FUNCTION, word)]
    modules = [name.partition(":")[0] for name in named if has_module(here, name)]
    if not modules or names_code(words):
        return [], []
    if (code := code_at_head(server, run, runtime_env)) and code.is_in(here):
        modules += code.modules
        if changed := code.changes_in(here):
            print(f"note: this evaluation uses your changes to {shorten(changed)}", file=sys.stderr)
    place, package = upload_code(server, RunCode(".", modules, {}), here, set())
    return [f"{CODE_KEY}={place}"], [package]


def with_uploads(overrides: Sequence[str]) -> list[str]:
    """On the head, return a command's overrides with the paths at which Ray has unpacked its modules and its rows."""

    def unpacked(override: str) -> str:
        key, _, value = override.partition("=")
        has_rows = key == "task.eval" and f'"/{UPLOAD}/' in value
        if key != CODE_KEY and not has_rows:
            return override
        sent = json.loads(value) if has_rows else value
        moved = with_unpacked_paths({"paths": sent})["paths"]
        return override if moved == sent else f"{key}={json.dumps(moved)}"

    return list(map(unpacked, overrides))
