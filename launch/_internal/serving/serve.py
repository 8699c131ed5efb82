"""`zoray serve`: an OpenAI-compatible server with the newest weights of a run, also while it goes on."""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Sequence
from contextlib import closing, suppress

from aiohttp import web

from launch._internal.serving.classifier import ServedClassifier
from launch._internal.serving.routes import application
from launch._internal.serving.served import Served, VllmServedModel
from launch._internal.terminal.console import plain_console
from zoray._core.run.folder import RunFolder
from zoray._core.schema.tasks.supervised import ClassificationTask
from zoray.errors import LedgerError, ResourceError

_POLL_SECONDS = 1.0
"""Seconds between two reads of the run's ledger."""


def serve(run: str, host: str, port: int, output_dir: str, overrides: Sequence[str] = ()) -> None:
    """Serve a run until Ctrl-C.

    Raises:
        RunError: There is no such run, or it is a linear probe on label words.
        ResourceError: The port is taken, or the host is not this machine.
    """
    _listen(host, port).close()  # report a wrong address before the model is loaded
    task = RunFolder.find(run, output_dir).config(list(overrides)).task
    served_class = VllmServedModel if task.engine_name == "vllm" else Served
    if isinstance(task, ClassificationTask):
        served_class = ServedClassifier
    plain_console().print(f"loading the model of {run} with its updates")  # it can take a minute on busy CPUs
    with closing(served_class(run, output_dir, overrides)) as served:
        asyncio.run(_serve(served, host, _listen(host, port)))


def _listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, OverflowError) as error:
        what = f"Port {port} of {host} cannot be used: {getattr(error, 'strerror', error)}."
        advice = "choose another port, or 0 for any free one; the host is an address of this machine"
        raise ResourceError(what, where="--host, --port", advice=advice) from error


async def _serve(served: Served, host: str, listener: socket.socket) -> None:
    stopped = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    route = "/classify" if isinstance(served, ServedClassifier) else "/v1"
    runner = web.AppRunner(application(served), access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    following = asyncio.create_task(_follow(served))
    following.add_done_callback(lambda _: stopped.set())
    try:
        await web.SockSite(runner, listener).start()
        address = f"[{host}]" if ":" in host else host
        plain_console().print(f"{served.version}: http://{address}:{listener.getsockname()[1]}{route} (Ctrl-C ends it)")
        await stopped.wait()
    finally:
        following.cancel()
        await runner.cleanup()
    with suppress(asyncio.CancelledError):
        await following  # raises what has ended it


async def _follow(served: Served) -> None:
    """Apply the run's new commits, until canceled."""
    last_warning = ""
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        try:
            await asyncio.to_thread(served.follow)
        except LedgerError as error:  # the storage may be back in a moment
            if str(error) != last_warning:
                last_warning = str(error)
                plain_console().print(f"warning: {served.version} stays, because the ledger cannot be read: {error}")
