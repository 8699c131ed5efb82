"""For whom the end of a run waits, and what it passes on of Ray's metrics."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from actors.metrics.gpu_metrics import read_gpus
from actors.metrics.scrapes import Scrapes

OF_RAY = """# TYPE ray_node_gpus_utilization gauge
ray_node_gpus_utilization{GpuDeviceName="A10",GpuIndex="1",ip="x"} 50.0
ray_node_gram_available{GpuIndex="1",ip="x"} 7.0
ray_node_gram_used{GpuIndex="1",ip="x"} 1024.0
"""


@pytest.mark.parametrize("gives_up", [False, True])
def test_an_end_waits_for_each_prometheus_and_for_no_browser(gives_up):
    async def is_done(task):
        for _ in range(5):
            await asyncio.sleep(0)
        return task.done()

    async def check():
        scrapes = Scrapes()
        scrapes.add("a", is_prometheus=False)
        assert await is_done(asyncio.create_task(scrapes.wait_for_next(only_prometheus=True)))
        for address in "ab":
            scrapes.add(address, is_prometheus=True)
        waiting = asyncio.create_task(scrapes.wait_for_next(only_prometheus=True))
        assert not await is_done(waiting)
        scrapes.add("a", is_prometheus=True)
        assert not await is_done(waiting)
        scrapes.give_up() if gives_up else scrapes.add("b", is_prometheus=True)
        assert await is_done(waiting)

    asyncio.run(check())


def test_gpus_are_read_from_the_runs_machines_while_they_reply(monkeypatch):
    async def metrics(request):
        return web.Response(text=OF_RAY)

    async def check():
        async with RawTestServer(metrics) as server:
            agent = {"NodeManagerAddress": server.host, "MetricsExportPort": server.port}
            nodes = [{"NodeID": node, "NodeManagerHostname": f"w-{node}", **agent} for node in "ab"]
            monkeypatch.setattr("ray.nodes", lambda: nodes)
            readings = await read_gpus({"a"})
        assert readings == [("gpu_utilization_ratio", "w-a", "1", 0.5), ("gpu_memory_bytes", "w-a", "1", 1 << 30)]
        assert await read_gpus({"a"}) == []

    asyncio.run(check())
