"""A SeaweedFS outside the cluster. Each pod reaches it on its own loopback, through a sidecar."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from tests.kubernetes.cluster import HERE, IMAGE, Cluster, wait_for
from tests.support.bucket import seaweed
from tests.support.bucket.proxy import Proxy, Reply, Request, serving

NODE = "10.244.0.1"
PORT = 8333

FORWARDER = f"""
import asyncio, os, signal

async def copy(reader, writer):
    try:
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    finally:
        writer.close()

async def forward(from_client, to_client):
    from_server, to_server = await asyncio.open_connection("{NODE}", {PORT})
    await asyncio.gather(copy(from_client, to_server), copy(from_server, to_client), return_exceptions=True)

async def main():
    server = await asyncio.start_server(forward, "127.0.0.1", {PORT})
    await server.serve_forever()

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
asyncio.run(main())
"""


class Bucket:
    """Sees the pods' requests.

    Attributes:
        commits: has, for each commit that the store has accepted, the slot of its coordinator's marker.
        pause: delays the reply to a commit, in seconds. The run then leaves the CPUs to pods that start.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.runs = f"s3://{seaweed.BUCKET}/{secrets.token_hex(4)}"
        self.commits: list[bytes] = []
        self.pause = 1.0
        self._cluster = cluster

    def rule(self, request: Request) -> Reply:
        reply = request.forward()
        is_slot = request.method == "PUT" and "/slots/" in request.path
        if is_slot and reply.status == 200 and b'"spans"' not in request.body:
            self.commits.append(request.body[8:16])
            time.sleep(self.pause)
        return reply

    def render(self, arguments: str) -> list[Any]:
        """The objects of `zoray render`, with the sidecar and the tests' sitecustomize.py in each pod."""
        objects = self._cluster.render(arguments)
        for described in objects:
            spec = described.get("spec", {})
            ray = spec.get("rayClusterSpec")
            for group in (ray["headGroupSpec"], *ray["workerGroupSpecs"]) if ray else (spec,):
                if "template" in group:
                    _connect(group["template"]["spec"])
        return objects

    def delete_all_pods(self, run: str, options: str = "") -> float:
        """Return the seconds until another coordinator has committed a step."""
        last = self.commits[-1]
        began = time.monotonic()
        self._cluster.run(f"kubectl -n zoray delete pods -l app.kubernetes.io/instance={run} --wait=false {options}")
        wait_for(lambda: self.commits[-1] != last, "a commit of the new pods", 0.1)
        return time.monotonic() - began


@contextmanager
def bucket_beside(cluster: Cluster) -> Iterator[Bucket]:
    """Give the laptop and all new pods the address and the keys of a new server."""
    bucket = Bucket(cluster)
    with ExitStack() as stack:
        port = stack.enter_context(seaweed.server())
        with cluster.network():
            proxy = Proxy(port, (NODE, PORT))
        proxy.rule = bucket.rule
        stack.enter_context(serving(proxy))
        cluster.environment |= seaweed.environment(port)
        variables = " ".join(f"--from-literal={name}={value}" for name, value in seaweed.environment(PORT).items())
        cluster.run(f"kubectl -n zoray create secret generic zoray-env {variables}")
        cluster.run(f"kubectl -n zoray create configmap site --from-file={HERE / 'sitecustomize.py'}")
        yield bucket


def _connect(pod: Any) -> None:
    (main,) = pod["containers"]
    sidecar = {"name": "forwarder", "image": IMAGE, "command": ["python", "-c", FORWARDER], "restartPolicy": "Always"}
    pod["initContainers"] = [{**sidecar, "securityContext": main["securityContext"]}]
    pod["volumes"].append({"name": "site", "configMap": {"name": "site"}})
    main["volumeMounts"].append({"name": "site", "subPath": "sitecustomize.py", "mountPath": "/zoray/sitecustomize.py"})
    main["envFrom"][0]["secretRef"]["optional"] = False  # without its variables, a pod would look for Amazon's servers
