"""The commands with the real coordinator and replicas, but without Ray: a run then starts in a fraction of a second."""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import signal
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from unittest.mock import Mock, patch

from actors.cluster.server import ReplicaServer
from actors.coordinator.coordinator import Coordinator
from actors.coordinator.supervision.in_process import run_here
from actors.membership.messages import NodesSeen
from actors.membership.roster import NodeView
from actors.transport.base import Transport
from actors.transport.link import Link
from zoray.errors import NumericsError


class InProcess(Transport):
    """Each replica is a `ReplicaServer` in a thread. One replica may have two shards, which are processes."""

    async def look(self, config):
        return NodesSeen((NodeView("here", 2),), time.monotonic())

    def link(self, name, nodes, config, term):
        return (ShardsLink if config.memory.is_sharded else ThreadLink)(name, nodes, config, term)


class ThreadLink(Link):
    thread = ThreadPoolExecutor(1)  # one for all, since loading a model changes what is global in torch

    def start(self):
        self.server = ReplicaServer()

    async def send(self, rank, request):
        return await asyncio.wrap_future(self.post(request)[rank])

    def post(self, request):
        return [self.thread.submit(self.server.serve, self._term.epoch, request)]

    def release(self, *, healthy):
        logging.getLogger("zoray").removeHandler(self.server._warnings)
        self.thread.submit(self._unload)

    def _unload(self):
        """Drop the model, and the task with the processes of its reward functions."""
        self.server._built.clear()


class ShardsLink(Link):
    """All runs use the same two processes, whose imports take longer than a run. `end_shards` ends them."""

    def start(self):
        self.processes = [process for process, _ in _shards()]
        for process in self.processes:
            process.submit(_forget_server)

    async def send(self, rank, request):
        # A request that is canceled for one shard alone would leave the other waiting.
        return await asyncio.shield(asyncio.wrap_future(self.processes[rank].submit(_serve, self._term.epoch, request)))

    def release(self, *, healthy):
        if not healthy:
            end_shards()


@cache
def _shards():
    processes = [ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) for _ in range(2)]
    return [(process, process.submit(_become_shard)) for process in processes]


def end_shards():
    for process, pid in _shards() if _shards.cache_info().currsize else ():
        with suppress(ProcessLookupError):
            os.kill(pid.result(), signal.SIGKILL)  # it may wait for the other one
        process.shutdown()
    _shards.cache_clear()


def _become_shard():
    from torch import distributed

    connect = distributed.init_process_group

    def connect_once(*arguments, **keywords):
        if not distributed.is_initialized():
            connect(*arguments, **keywords)

    distributed.init_process_group = connect_once
    patch("ray.util.get_node_ip_address", lambda: "127.0.0.1").start()
    return os.getpid()


_server = cache(ReplicaServer)


def _forget_server():
    logging.getLogger("zoray").removeHandler(_server()._warnings)
    _server.cache_clear()


def _serve(epoch, request):
    return _server().serve(epoch, request)


@contextmanager
def without_ray(stop_after=None):
    """Let `train` and `resume` run their coordinator in this process, to the end or to the step `stop_after`."""
    report = Coordinator.report

    async def report_and_stop(coordinator, record):
        await report(coordinator, record)
        if record.step == stop_after:
            coordinator.stop()

    def run(folder, config, lock, resume=False, host=None, default_pass=None):
        lock.release()
        status = run_here(config, folder, None, resume=resume)
        if status.state == "numerics":
            raise NumericsError(status.text)
        assert status.state in ("done", "stopped"), status.text

    ray = Mock(util=Mock(get_node_ip_address=lambda: "127.0.0.1"), get_runtime_context=lambda: Mock(get_node_id=str))
    with (
        patch("actors.metrics.frontend.ray", ray),
        patch("actors.coordinator.coordinator.RayTransport", lambda *_: InProcess()),
        patch("launch.runtime.cluster.server_for_children", lambda *_: nullcontext()),
        patch("launch.training.train._run", run),
        patch.object(Coordinator, "report", report_and_stop),
    ):
        yield
