"""The machines that could hold a replica, and the checks that need no room on them: versions and storage."""

from __future__ import annotations

import asyncio
import platform
import secrets
from collections import Counter
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from actors.cluster.failures import as_zoray_error
from actors.cluster.machines import find_machines
from actors.cluster.remote import remote_class
from launch.doctor.report import Report, shareable
from zoray.errors import ResourceError, ZorayError, reason
from zoray.run.folder import RunFolder, StorageError
from zoray.run.identity import code_digest
from zoray.schema import RunConfig
from zoray.system import files as stores
from zoray.system.deleting import Proof, remove_empty
from zoray.system.release import __version__

_LIBRARIES = ("ray", "torch", "transformers", "peft", "numpy", "triton", "deepspeed", "bitsandbytes")
_MUST_BE_EQUAL = ("zoray", "python", "ray", "torch", "transformers", "peft")

_TIMEOUT = 120.0
"""Seconds for a process to start and to reply."""

_ALLOW = "let this user write there (in a pod: the securityContext's fsGroup), or name another folder"


@dataclass(frozen=True, slots=True)
class Machine:
    """A node of the cluster.

    Attributes:
        node: Ray's id of the machine.
        name: Host name, which on Kubernetes is that of the pod.
        room: Number of a replica's processes that fit on it now.
    """

    node: str
    name: str
    room: int

    def start(self, actor_class: type, needs: Mapping[str, float]) -> Any:
        """Start an actor on this machine. It ends with this command at the latest."""
        options = {
            "num_cpus": needs.get("CPU", 0),
            "num_gpus": needs.get("GPU", 0),
            "scheduling_strategy": NodeAffinitySchedulingStrategy(self.node, soft=False),
        }
        return remote_class(actor_class).options(**options).remote()


def suitable_machines(needs: Mapping[str, float]) -> list[Machine]:
    """Return the live machines that have these CPUs and GPUs, whether or not they are free."""
    totals = {node["NodeID"]: node["Resources"] for node in ray.nodes()}  # type: ignore[no-untyped-call]
    views = [
        view
        for view in find_machines(needs)
        if not view.draining and all(totals.get(view.node, {}).get(kind, 0) >= need for kind, need in needs.items())
    ]
    on_host = Counter(view.host for view in views)
    machines = [
        Machine(view.node, view.host if on_host[view.host] == 1 else f"{view.host}/{view.node[:6]}", view.room)
        for view in views
    ]
    return sorted(machines, key=lambda machine: machine.name)


def installed_versions() -> dict[str, str]:
    """Return the versions of Zoray, Python, and the libraries that are installed for this process."""
    versions = {"zoray": f"{__version__} (code {code_digest()})", "python": platform.python_version()}
    for library in _LIBRARIES:
        with suppress(PackageNotFoundError):
            versions[library] = version(library)
    return versions


class Inspector:
    """An actor that reserves nothing, so that it also runs on a busy machine."""

    def versions(self) -> dict[str, str]:
        """Return the versions that are installed on this machine."""
        return installed_versions()

    def exchange_files(self, place: str, name: str) -> None:
        """Write a file of this name beside the command's, if this machine sees that one in the folder or store."""
        try:
            if "head" in stores.list_names(place):
                _write(place, name)
        except OSError as error:
            raise shareable(_storage_error(error, place)) from None


async def check_machines(machines: Sequence[Machine], config: RunConfig, report: Report) -> None:
    """Check the versions on each machine, and whether it shares the place for snapshots with this process."""
    with _trial_place(config, report) as place:
        await asyncio.gather(*(_check_machine(machine, place, report) for machine in machines))


async def await_reply(reply: Awaitable[Any], timeout: float, machine: str, advice: str | None = None) -> Any:
    """Wait for an actor.

    Raises:
        ZorayError: The actor has raised it or has died, or the wait takes too long. `advice` is for the last case.
    """
    try:
        async with asyncio.timeout(timeout):
            return await reply
    except TimeoutError:
        advice = advice or "see whether the machine is overloaded, or its storage or network hangs"
        raise ResourceError(f"There is no reply after {timeout:g} s.", advice=advice) from None
    except RayError as error:
        raise as_zoray_error(error, "the check", machine) from None


async def _check_machine(machine: Machine, place: str | None, report: Report) -> None:
    inspector = machine.start(Inspector, {})
    try:
        versions = await await_reply(inspector.versions.remote(), _TIMEOUT, machine.name)
        _require_equal(versions, installed_versions())
        report.passed("versions", machine.name, f"as on the head; torch {versions['torch']}")
    except ZorayError as error:
        report.failed("versions", machine.name, error)
    try:
        if place is None:
            report.not_run("shared volume", machine.name, "the head cannot write there")
            return
        await await_reply(inspector.exchange_files.remote(place, machine.node), _TIMEOUT, machine.name)
        if machine.node in stores.list_names(place):
            report.passed("shared volume", machine.name, "it and the head see each other's files")
        elif stores.is_uri(place):
            what = "This machine and the head do not see each other's files."
            raise ResourceError(what, where=place, advice="give every machine the same endpoint of the store")
        else:
            report.passed("shared volume", machine.name, "there is none, so snapshots travel through Ray to the head")
    except (ZorayError, OSError) as error:
        report.failed("shared volume", machine.name, shareable(error))
    finally:
        ray.kill(inspector)


def _require_equal(theirs: Mapping[str, str], ours: Mapping[str, str]) -> None:
    def release(versions: Mapping[str, str], name: str) -> str:
        """Return a version without its build, as in 2.13.0+cu126, and without Python's patch level."""
        text = versions.get(name, "none").partition("+")[0]
        return text.rpartition(".")[0] if name == "python" else text

    differences = [
        f"{name} {release(theirs, name)}, and the head {release(ours, name)}"
        for name in _MUST_BE_EQUAL
        if release(theirs, name) != release(ours, name)
    ]
    if differences:
        advice = "use one image, or install the same versions on every machine"
        raise ResourceError(f"It has {'; '.join(differences)}.", advice=advice)


@contextmanager
def _trial_place(config: RunConfig, report: Report) -> Iterator[str | None]:
    """Yield where a run would keep its snapshots, with a file in it, or None if it cannot be written.

    Nothing is left behind.
    """
    folder = RunFolder.at(config.output_dir, f".doctor-{secrets.token_hex(4)}")
    output_dir = folder.output_dir
    new_folders = [path for path in stores.local_paths([output_dir]) if not stores.exists(path)]
    places = [folder.address, folder.snapshots_of(config)]
    writable = None
    try:
        folder.store.check_conditions()
        for place in places:
            _write(place, "head")
    except StorageError as error:
        report.failed("run folder", "head", error)
    except OSError as error:
        report.failed("run folder", "head", _storage_error(error, place))
    else:
        report.passed("run folder", "head", f"{output_dir} can be written")
        writable = places[-1]
    try:
        yield writable
    finally:
        for place in reversed(places):
            with suppress(OSError):
                stores.delete(place, Proof.made(place))
        for path in new_folders:
            remove_empty(Path(path))


def _write(place: str, name: str) -> None:
    with stores.new_files(place) as folder:
        (folder / name).write_text("zoray doctor\n")


def _storage_error(error: OSError, place: str) -> ResourceError:
    advice = getattr(error, "advice", None) or _ALLOW
    return ResourceError(f"It cannot be written: {reason(error)}.", where=stores.shown(place), advice=advice)
