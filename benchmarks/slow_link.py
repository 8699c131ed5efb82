"""A step over links of 10 Mbit/s, beside the same without a limit: python -m benchmarks.slow_link DATA.

It needs root and iproute2, and DATA is that of benchmarks.learning. A head and two workers each get a network
namespace, with no route to anywhere else. Each worker's link is limited in both directions. A step has 16 rows of E2E:
with the defaults of `optimizer: adamw`, and with DistributedDataParallel on the same adapter. DDP sends float32, as by
default, or float16 through torch's hook.
"""

from __future__ import annotations

import argparse
import os
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import torch
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from benchmarks.commands import rows
from benchmarks.common import ROOT, Ratio, Row, write_section
from benchmarks.learning_tasks import configure
from tests.local_run import LocalRun
from zoray._core.config.load import dump

HEAD = 1
WORKERS = (2, 3)
STEPS = 7
UNTIMED = 2
"""The first steps wait for the second replica, and for kernels."""
KEYS = ["optimizer=adamw", f"max_steps={STEPS}", "task.eval=null"]


def address(host: int) -> str:
    """Return a host's address, which exists only in the namespaces."""
    return f"10.77.0.{host}"


def on(host: int, *command: str) -> list[str]:
    """Return the command that runs another in a host's namespace."""
    return ["ip", "netns", "exec", f"zoray-{os.getpid()}-{host}", *command]


def run_on(host: int, *lines: str) -> None:
    """Run commands in a host's namespace."""
    for line in lines:
        subprocess.run(on(host, *line.split()), check=True)


@contextmanager
def hosts() -> Iterator[None]:
    """Make the namespaces, with a bridge in the head's."""
    with ExitStack() as cleanup:
        for host in (HEAD, *WORKERS):
            name = on(host)[-1]
            subprocess.run(["ip", "netns", "add", name], check=True)
            cleanup.callback(subprocess.run, ["ip", "netns", "delete", name])
            if host == HEAD:
                run_on(HEAD, "ip link add name eth0 type bridge")
            else:
                run_on(HEAD, f"ip link add name to{host} type veth peer name eth0 netns {name}")
                run_on(HEAD, f"ip link set to{host} master eth0 up")
            run_on(host, f"ip address add {address(host)}/24 dev eth0", "ip link set eth0 up", "ip link set lo up")
        yield


@contextmanager
def limited() -> Iterator[None]:
    """Limit both ends of each worker's link."""
    ends = [end for worker in WORKERS for end in ((worker, "eth0"), (HEAD, f"to{worker}"))]
    for host, device in ends:
        run_on(host, f"tc qdisc add dev {device} root tbf rate 10mbit burst 4kb latency 400ms")
    yield
    for host, device in ends:
        run_on(host, f"tc qdisc delete dev {device} root")


@contextmanager
def ray_node(host: int, *options: str) -> Iterator[None]:
    """Run a node of Ray on a host."""
    common = ["start", "--block", f"--node-ip-address={address(host)}", "--object-store-memory=100000000"]
    command = on(host, sys.executable, "-u", "-m", "launch._internal.kubernetes.lean_ray", *common, *options)
    process = psutil.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert any("Ray runtime started" in line for line in process.stdout)
        yield
    finally:
        for member in [process, *process.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                member.kill()


def zoray_steps(folder: Path, name: str) -> list[dict[str, float]]:
    """Train on the cluster, and return the rows of the timed steps."""
    command = on(HEAD, sys.executable, "-m", "zoray", "train", "run.yaml", f"run_name={name}")
    environment = os.environ | {"RAY_ADDRESS": f"{address(HEAD)}:6379"}
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=900)
    steps = rows(folder / "runs" / name)[UNTIMED:]
    assert all(row["replicas"] == len(WORKERS) for row in steps)
    return steps


def described(ratio: Ratio) -> str:
    """Return the ratio, and the seconds that the limit adds, which do not depend on the speed of a side's passes."""
    added = statistics.median(slow - fast for slow, fast in zip(ratio.a, ratio.b, strict=True))
    return f"{ratio}; {added:.1f} s added"


def zoray_rows(data: Path, folder: Path) -> Iterator[Row]:
    """Make the same run with the limit and without it."""
    (folder / "run.yaml").write_text(dump(configure(data, "e2e", KEYS)))
    with ExitStack() as nodes:
        nodes.enter_context(ray_node(HEAD, "--head", "--num-cpus=0", "--include-dashboard=false"))
        for worker in WORKERS:
            nodes.enter_context(ray_node(worker, f"--address={address(HEAD)}:6379", "--num-cpus=1"))
        fast = zoray_steps(folder, "fast")
        with limited():
            slow = zoray_steps(folder, "slow")
    ratio = Ratio([row["seconds"] for row in slow], [row["seconds"] for row in fast])
    yield Row("a step of `adamw`, at 10 Mbit/s / without a limit", described(ratio), "≤ 1.1", ratio.median <= 1.1)
    first, *_, last = (row["sent"] + row["received"] for row in fast)
    size = (last - first) / (len(fast) - 1)
    yield Row("its messages: 4 passes, and the commit twice", f"{size / 1e6:.2f} MB", "reported", None)


def ddp_rank(data: Path, rank: int, sent: str) -> None:
    """Train as one of two processes, and print the seconds of each step."""
    run = LocalRun(configure(data, "e2e", KEYS))
    distributed.init_process_group("gloo", f"tcp://{address(WORKERS[0])}:29500", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(run.model, init_sync=False, forward_sync_buffers=False)
    if sent == "float16":
        model.register_comm_hook(None, fp16_compress_hook)
    optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], 2e-3)
    for step in range(STEPS):
        started = time.perf_counter()
        model(**run.task.batch(run.task.of_step(0, step, 16)[rank::2])).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(time.perf_counter() - started)


def ddp_seconds(data: Path, sent: str) -> list[float]:
    """Return the seconds of DDP's timed steps, with gradients sent in this dtype."""
    script = [sys.executable, "-m", "benchmarks.slow_link", str(data), f"--ddp-sends={sent}"]
    commands = [on(worker, *script, f"--ddp-rank={rank}") for rank, worker in enumerate(WORKERS)]
    with subprocess.Popen(commands[1], stdout=subprocess.DEVNULL):
        return [float(word) for word in subprocess.check_output(commands[0]).split()[UNTIMED - STEPS :]]


def main() -> None:
    """Write the section `slow-link` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--ddp-rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--ddp-sends", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.ddp_rank is not None:
        ddp_rank(args.data, args.ddp_rank, args.ddp_sends)
        return
    LocalRun(configure(args.data, "e2e"))  # the hosts cannot download the model
    with TemporaryDirectory() as name, hosts():
        os.environ.update(HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="eth0", PYTHONPATH=str(ROOT))
        os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex(16), RAY_TMPDIR=name)
        os.environ.update(RAY_USAGE_STATS_ENABLED="0")
        measured = list(zoray_rows(args.data, Path(name)))
        fast = ddp_seconds(args.data, "float32")
        for sent in ("float32", "float16"):
            with limited():
                ratio = Ratio(ddp_seconds(args.data, sent), fast)
            figure = f"a step of DDP on the same adapter, sending {sent}, at 10 Mbit/s / without a limit"
            measured.append(Row(figure, described(ratio), "reported", None))
    write_section("slow-link", "A slow link", "python -m benchmarks.slow_link DATA", measured, options=False)


if __name__ == "__main__":
    main()
