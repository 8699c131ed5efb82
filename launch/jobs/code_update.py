"""Brings the code on the user's disk to a run that is resumed on a cluster."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from launch.jobs.job_client import JobServer
from launch.jobs.package import upload_files
from launch.jobs.run_code import RunCode
from zoray.run_file.uploads import UPLOAD, within_upload
from zoray.user_code.copies import imported_files


def code_at_head(server: JobServer, run: str, runtime_env: dict[str, Any]) -> RunCode | None:
    """Return what `run_code.code_of` returns on the head. Warn if the head cannot tell."""
    output, _ = server.run_command("job", "code", "--", run, runtime_env=runtime_env)
    reply = next((line for line in output.splitlines() if line.startswith('{"code"')), None)
    if reply is None:
        print(f"warning: the run's code is not compared with this machine's. The head says: {output}", file=sys.stderr)
        return None
    fields = json.loads(reply)["code"]
    return RunCode(*fields) if fields else None


def upload_code(server: JobServer, code: RunCode, folder: Path, hidden: set[Path]) -> tuple[str, str]:
    """Upload a folder's version of a run's code. Return its path below `/UPLOAD`, and the package's URI."""
    place = Path(within_upload(code.folder) or ".")
    files = {str(place / file.relative_to(folder)): file for file in imported_files(folder, code.modules)}
    return str("/" / (UPLOAD / place)), upload_files(server, files, f"the code in {folder}", hidden)
