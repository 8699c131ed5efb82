"""A real Slurm with one node. It needs root, Debian's slurmctld, slurmd, slurm-client and munge, and `on_loopback`."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.support.namespaces import is_on_loopback

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")

_CONFIGURATION = """ClusterName=one
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
StateSaveLocation={folder}
SlurmdSpoolDir={folder}
SlurmdParameters=config_overrides
NodeName={host} NodeAddr=127.0.0.1 CPUs={cpus}
PartitionName=all Nodes=ALL Default=YES State=UP
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
MpiDefault=none
MailProg=/bin/true
ReturnToService=2
# A requeued job waits until its credential has expired, by default for two minutes.
AuthInfo=cred_expire=10
SchedulerParameters=sched_interval=2,batch_sched_delay=0
"""


def start(folder: Path, cpus: int) -> None:
    """Start the daemons, with their files in a new folder. They end with this process's namespaces."""
    if not is_on_loopback():
        raise RuntimeError("Slurm's mounts would hide those of the machine: start this with namespaces.on_loopback")
    folder.mkdir()
    for hidden in ("/run", "/sys/fs/cgroup"):
        command("mount", "-t", "tmpfs", "none", hidden)
    Path("/run/munge").mkdir()
    command("ip", "address", "add", "192.0.2.1/32", "dev", "lo")  # names resolve only with an address beyond 127/8
    (folder / "key").write_bytes(os.urandom(128))
    (folder / "key").chmod(0o600)
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    (folder / "slurm.conf").write_text(_CONFIGURATION.format(host=socket.gethostname(), folder=folder, cpus=cpus))
    os.environ["SLURM_CONF"] = str(folder / "slurm.conf")
    files = [f"--{name}-file={folder / name}" for name in ("key", "log", "seed")]
    command("munged", "--force", *files)
    for daemon in ("slurmctld", "slurmd"):
        command(daemon, "-L", str(folder / f"{daemon}.log"))
    until(lambda: command("sinfo", "--noheader", "--format=%T") == "idle")


def command(*words: str, folder: Path | None = None) -> str:
    """Run a command, and return what it prints."""
    return subprocess.run(words, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def jobs() -> dict[str, str]:
    """Return the state of each job that has not ended."""
    return dict(line.split() for line in command("squeue", "--array", "--noheader", "--format=%i %T").splitlines())


def until(condition: Callable[[], object], seconds: float = 300.0) -> float:
    """Wait for a condition, and return how long that took."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > seconds:
            raise TimeoutError(f"not within {seconds:g} s; the jobs are {jobs()}")
        time.sleep(0.2)
    return time.monotonic() - began
