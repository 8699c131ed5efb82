"""Makes the commands that a head advises work on the user's machine.

The reader's address is added when the text is shown. The job cannot know it: KubeRay may have started the job, and each
port-forward has an address of its own.
"""

from __future__ import annotations

import re
import shlex

from launch.jobs.job_client import Job

_COMMAND = re.compile(r"`(zoray (\w+) [^`]+)`|^  (zoray (\w+) .+)$", re.MULTILINE)
"""A command that a message advises: in backticks, or indented on a line of its own."""

_WITH_ADDRESS = ("submit", "resume", "stop", "scale", "status", "watch", "logs")
_READERS = (
    "export",
    "eval",
    "answers",
    "predict",
    "verify",
    "compact",
    "copy",
    "migrate",
    "ledger",
    "plot",
    "delete",
)
"""Commands that need no address for a run in a bucket."""

WORKING_DIR_KEY = "zoray_working_dir"
"""Key in a job's metadata for its `--working-dir`, as it was typed."""


def for_remote_user(output: str, address: str, job: Job | None = None) -> str:
    """Add `--address` to the commands in a head's output, and to `resume` the `--working-dir` of the run's job."""
    working_dir = job and (job.get("metadata") or {}).get(WORKING_DIR_KEY)

    def adapted(match: re.Match[str]) -> str:
        command = (match[1] or match[3]).partition("  # ")[0]
        verb = match[2] or match[4]
        names_cluster = "--address" in command or "--kubernetes" in command
        if names_cluster or not (verb in _WITH_ADDRESS or (verb in _READERS and "://" not in command)):
            return match[0]
        options = ["--working-dir", working_dir] if verb == "resume" and working_dir else []
        return match[0].replace(command, f"{command} {shlex.join([*options, '--address', address])}")

    return _COMMAND.sub(adapted, output)
