"""The command with which earlier releases started a run's job."""

from __future__ import annotations

import json
import shlex

from zoray._core.schema import RunConfig
from zoray._core.system.files import is_uri


def train_command(config: RunConfig, start: str = "") -> str:
    """Return a `zoray train` command that contains the configuration.

    A relative `output_dir` is in the folder `start`, whose variables the shell expands. It expands nothing else.
    """
    text = json.dumps(config.model_dump(mode="json"), ensure_ascii=False)
    command = f"printf %s {shlex.quote(text)} | zoray train /dev/stdin"
    if not start or config.output_dir.startswith(("/", "~")) or is_uri(config.output_dir):
        return command
    # An override's value is YAML, so the path is in quotes for that too.
    rest = json.dumps(f"/{config.output_dir}", ensure_ascii=False).removeprefix('"')
    return f'{command} output_dir=\\""{start}"{shlex.quote(rest)}'
