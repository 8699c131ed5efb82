"""`zoray download --log`: a run's log, which outlives its pods."""

from __future__ import annotations

from pathlib import Path
from subprocess import PIPE

from launch._internal.kubernetes.volume_pod import VolumePod
from launch._internal.watching.start_error import explaining_absence, read_start_error
from zoray._core.run.folder import RunFolder
from zoray._core.store.base import LOG
from zoray.errors import RunError


def read_log(run: str, output_dir: str) -> bytes:
    """Return a run's log.txt, followed by the error of its last start if that has failed."""
    with explaining_absence(run, output_dir):
        folder = RunFolder.find(run, output_dir)
    error = read_start_error(folder)
    return b"".join(folder.store.lines(LOG)) + (f"{error}\n".encode() if error else b"")


def download_log(run: str, output_dir: str, to: Path, pod: VolumePod | None) -> None:
    """Copy a run's log into a new file of this machine. `pod` reads the volume; a run in a bucket needs none.

    Raises:
        RunError: The file exists or cannot be written, or there is no such run.
        SystemExit: The pod has failed, and has said why.
    """
    to = to.expanduser()
    if to.exists():
        raise RunError(f"{to} exists already.", where="--to", advice="name a new file")
    log = read_log(run, output_dir) if pod is None else _read_in_pod(run, output_dir, pod)
    try:
        to.parent.mkdir(parents=True, exist_ok=True)
        to.write_bytes(log)
    except OSError as error:
        what = f"{to} cannot be written: {error.strerror}."
        raise RunError(what, where="--to", advice="name a new file on a disk with room") from error
    print(f"the log of {run} is in {to}")


def _read_in_pod(run: str, output_dir: str, pod: VolumePod) -> bytes:
    with pod, pod.start("log", "--", run, output_dir, stdout=PIPE) as process:
        log = process.communicate()[0]
    if process.returncode:
        raise SystemExit(process.returncode)
    return log
