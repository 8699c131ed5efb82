"""What guests cost, and what they survive. Each machine is in namespaces of its own, and reaches only SeaweedFS.

    python -m benchmarks.elasticity.guests step    # a lead and two guests beside one Ray; then the lead is killed
    python -m benchmarks.elasticity.guests delay   # a lead and two guests in steps of 2 s, with `delay: 1` and without
    python -m benchmarks.elasticity.guests many    # 2 and 32 simulated guests
    python -m benchmarks.elasticity.guests soak    # half an hour of killed, frozen and cut-off machines

Every request takes 100 ms, half on its way there and half back. A pass sleeps, and sends 150 kB, as `adamw` does for
SmolLM2-135M. Simulated guests are the real `GuestHost` with real requests. In place of a Ray each, they share one
replica in this process, which follows the ledger and repeats one pass's result.

All machines and the store share this machine's cores. With 32 guests they need about 7 s of CPU time a step, mostly
for requests. The first steps, in which all guests join at once, take 10 to 60 s and are left out.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

from actors.cluster.server import ReplicaServer
from actors.guests.host import GuestHost
from actors.membership.messages import NodesSeen
from actors.membership.roster import NodeView
from actors.protocol.wire import decode_request
from actors.transport import records
from actors.transport.base import Transport
from actors.transport.link import Link
from benchmarks.support.common import sized, small_run
from benchmarks.support.figures import Figure, compared, record
from launch.control import Run
from launch.joining.terms import Offer, accept, on_machines
from launch.results.copy import copy
from tests.support.bucket import seaweed
from tests.support.bucket.machine import Machine
from tests.support.bucket.proxy import Proxy, Reply, Request, serving
from zoray.errors import ZorayError
from zoray.run.folder import RunFolder
from zoray.step.records import Kind

RUNS = f"s3://{seaweed.BUCKET}/guests"
PASS_SECONDS = sized(5.0, 1.0)
MEASURED_STEPS = sized(10, 2)
WARM_STEPS = sized(5, 1)
SHORT_PASS_SECONDS = sized(2.0, 0.5)
MANY = sized(32, 3)

SLEEPING_LOSS = """
import os
import time
from zoray.step.gradients.losses import Likelihood

class Sleeping(Likelihood):
    def compute(self, forward, batch):
        time.sleep(float(os.environ.get("PASS_SECONDS", 0)))
        return super().compute(forward, batch)
"""


def delayed(request: Request) -> Reply:
    """Let a request take 100 ms."""
    due = time.monotonic() + 0.1
    time.sleep(0.05)
    reply = request.forward()
    time.sleep(max(0.0, due - time.monotonic()))
    return reply


class World(ExitStack):
    """The machines of one run, which end with the block."""

    def __init__(self, store: int, work: Path, name: str, passes: int, pass_seconds: float = PASS_SECONDS) -> None:
        super().__init__()
        self.address = f"{RUNS}/{name}"
        self._store = store
        self._work = work
        self._environment = {"PASS_SECONDS": str(pass_seconds)}
        (work / "sleeping.py").write_text(SLEEPING_LOSS)
        self.keys = [*small_run(work), "optimizer=adamw", "per_pass_batch_size=1", f"batch_size={passes}"]
        self.keys += ["trainable={lora: {r: 72, target_modules: all-linear}}", "loss=sleeping:Sleeping"]
        self.keys += [f"task.functions_dir={work}", "max_steps=100000", "delay=0", "lr_scheduler_type=constant"]
        self.keys += ["threads_per_replica=1", "learning_rate=0.001", f"output_dir={RUNS}", f"run_name={name}"]

    def lead(self, *keys: str) -> Machine:
        """Start the machine of `zoray train`."""
        return self._machine("first", ["train", "--or-resume", *self.keys, "replicas=1", *keys])

    def guest(self, name: str) -> Machine:
        """Start a machine of `zoray join`."""
        return self._machine(name, ["join", self.address, "--trust"])

    def rows(self) -> list[dict[str, Any]]:
        """Return the table of steps."""
        return list(RunFolder(self.address).rows("steps"))

    def steady_steps(self, replicas: int, steps: int = MEASURED_STEPS) -> list[dict[str, Any]]:
        """Wait until all replicas have worked for some steps, and return the rows of the following ones."""
        while True:
            time.sleep(2.0)
            rows = [row for row in self.rows() if row["replicas"] == replicas]
            if len(rows) > WARM_STEPS + steps:
                return rows[WARM_STEPS : WARM_STEPS + steps + 1]

    def commits(self) -> list[bytes]:
        """Return the hash of each commit."""
        with RunFolder(self.address).store.open_ledger(quick=True) as ledger:
            return [commit.hash for commit in ledger.commits()]

    def last_commit(self) -> tuple[int, bytes]:
        """Return the number of commits, and the last one's hash."""
        store = RunFolder(self.address).store
        if not store.has_ledger():
            return 0, b""
        with store.open_ledger(quick=True) as ledger:
            return ledger.next_step, ledger.head

    def _machine(self, name: str, words: list[str]) -> Machine:
        machine = Machine(name, words, self._store, self._work, rule=delayed, environment=self._environment)
        return self.enter_context(machine)


def step_times(rows: list[dict[str, Any]]) -> list[float]:
    """Return the seconds from each commit to the next."""
    times = [later["time"] - earlier["time"] for earlier, later in pairwise(rows)]
    print(" ".join(f"{seconds:.2f}" for seconds in times), flush=True)
    return times


def mean_steps(key: str, times: list[float], baseline: list[float]) -> Figure:
    """Return the figure of two mean times of a step, with their standard errors."""
    errors = [statistics.stdev(side) / len(side) ** 0.5 for side in (times, baseline)]
    return Figure(key, **compared(statistics.mean(times), statistics.mean(baseline)), errors=errors)


def step(store: int, work: Path, options: argparse.Namespace) -> list[Figure]:
    """Compare a lead and two guests with three replicas in one Ray. Then kill the lead's machine."""
    with World(store, work, "one-ray", passes=3) as world:
        world.lead("replicas=3")
        baseline = step_times(world.steady_steps(3))
    with World(store, work, "joined", passes=3) as world:
        lead = world.lead()
        guests = [world.guest("desk"), world.guest("cloud")]
        asked: list[float] = []
        guests[0].proxy.rule = lambda request: asked.append(time.time()) or delayed(request)
        rows = world.steady_steps(3)
        requests = sum(rows[0]["time"] <= at < rows[-1]["time"] for at in asked) / MEASURED_STEPS
        before = world.last_commit()
        while (committed := world.last_commit()) == before:  # just after a commit, the lock is freshest
            time.sleep(0.2)
        time.sleep(0.5)
        lead.kill()
        killed = time.monotonic()
        while world.last_commit() == committed:
            time.sleep(0.5)
        pause = time.monotonic() - killed
        again = sum(guest.output.count("has loaded the model") - 1 for guest in guests)
    return [
        mean_steps("step", step_times(rows), baseline),
        Figure("requests", per_step=requests),
        Figure("lead-killed", seconds=pause, models_reloaded=again),
    ]


def short_steps(store: int, work: Path, delay: int, steps: int) -> Figure:
    """Return the time of a step beside that of its passes, and a guest's requests for a step."""
    with World(store, work, f"delay-{delay}", passes=3, pass_seconds=SHORT_PASS_SECONDS) as world:
        world.lead(f"delay={delay}")
        guests = [world.guest("desk"), world.guest("cloud")]
        asked: list[float] = []
        guests[0].proxy.rule = lambda request: asked.append(time.time()) or delayed(request)
        rows = world.steady_steps(3, steps)
    times = step_times(rows)
    mean = statistics.mean(times)
    passes = statistics.mean(row["probe_seconds"] for row in rows[1:])  # of a replica, as in the goodput
    requests = sum(rows[0]["time"] <= at < rows[-1]["time"] for at in asked) / steps
    # The mean includes the checks of slopes, each of which adds a pass and a round trip to its step.
    return Figure(f"delay-{delay}", **compared(mean, passes), median=statistics.median(times), requests=requests)


def delay(store: int, work: Path, options: argparse.Namespace) -> list[Figure]:
    """Compare the steps of a lead and two guests with their passes, of which each has one."""
    return [short_steps(store, work, steps_late, options.steps) for steps_late in (1, 0)]


class SharedReplica(Transport):
    """One real replica, which stands in for those of all simulated guests."""

    def __init__(self) -> None:
        self._server = ReplicaServer()
        self._thread = ThreadPoolExecutor(1)
        self._pass = b""
        self._digests: dict[int, bytes] = {}

    async def look(self, config: Any) -> NodesSeen:
        """Return a machine with room."""
        return NodesSeen((NodeView("here", 1),), time.monotonic())

    def link(self, *arguments: Any) -> Link:
        """Return a link to the shared replica."""
        serve = self._serve
        thread = self._thread

        class SharedLink(Link):
            async def send(self, rank: int, request: bytes) -> bytes:
                is_pass = not records.is_record(request) and decode_request(request)[0].kind is Kind.PASS
                reply = asyncio.wrap_future(thread.submit(serve, request))
                await asyncio.sleep(PASS_SECONDS * is_pass)
                return await reply

            async def claim(self) -> None:
                pass

            start = find = post = release = lambda *_, **__: None

        return SharedLink(*arguments)

    def _serve(self, request: bytes) -> bytes:
        if records.is_record(request):
            return self._server.serve(1, request)
        item, commits = decode_request(request)
        if item.kind is Kind.PASS:
            self._server.catch_up(commits)
            self._pass = self._pass or self._server.serve(1, request)
            return self._pass
        if item.step not in self._digests:
            self._digests[item.step] = self._server.serve(1, request)
        return self._digests[item.step]


def simulate(address: str, count: int) -> None:
    """Be a number of guests, until this process is killed."""
    offer = Offer(trust=True, may_lead=False)
    terms = on_machines(accept(RunFolder(address), offer), offer, gpus=0)
    shared = SharedReplica()
    for number in range(count):
        host = GuestHost(RunFolder(address).store, terms, f"guest-{number}", shared, lambda text: None)
        threading.Thread(target=asyncio.run, args=(host.run(),), daemon=True).start()
    threading.Event().wait()


def many(store: int, work: Path, options: argparse.Namespace) -> list[Figure]:
    """Compare the lead's steps with 32 guests and with 2, each with one pass."""
    times = {}
    for count in (2, MANY):
        with World(store, work, f"many-{count}", passes=1 + count) as world, serving(Proxy(store)) as proxy:
            proxy.rule = delayed
            lead = world.lead("check_share=0")  # a repeated result would be found wrong
            lead.wait_for("started at step 0")
            environment = os.environ | seaweed.environment(proxy.server_port)
            call = f"from benchmarks.elasticity.guests import simulate; simulate({world.address!r}, {count})"
            guests = world.enter_context(subprocess.Popen([sys.executable, "-c", call], env=environment))
            world.callback(guests.kill)
            times[count] = step_times(world.steady_steps(1 + count))
    return [mean_steps("many", times[MANY], times[2])]


class Storm:
    """Faults of three machines, one after the other. A killed machine comes back with its command, as a pod does."""

    def __init__(self, world: World) -> None:
        self.happened: Counter[str] = Counter()
        self.seen: dict[int, bytes] = {}
        self.ended: list[str] = []
        self._world = world
        self._random = random.Random(0)
        self._starts: dict[str, Callable[[], Machine]] = {
            "first": world.lead,
            "desk": lambda: world.guest("desk"),
            "cloud": lambda: world.guest("cloud"),
        }
        self.machines = {name: start() for name, start in self._starts.items()}

    def strike(self) -> None:
        """Kill, freeze or cut off the lead or a guest. Every other fault lasts until the lock has lapsed."""
        owner = RunFolder(self._world.address).store.owner() or {"host": "first"}
        role = ("lead", "guest")[self.happened.total() % 2]
        fault = ("frozen", "cut off", "killed")[self.happened.total() % 3]
        name = self._random.choice([name for name in self.machines if (name == owner["host"]) == (role == "lead")])
        seconds = 45.0 if self.happened.total() // 6 % 2 == 0 else self._random.uniform(5, 30)
        print(f"{time.strftime('%T')} step {max(self.seen)}: {role} {name} is {fault} for {seconds:.0f} s", flush=True)
        self.happened[f"a {role} {fault}"] += 1
        machine = self.machines[name]
        if fault == "killed":
            machine.kill()
            print(machine.output[-1500:], file=sys.stderr)
            self.watch(seconds)
            self.machines[name] = self._starts[name]()
        elif fault == "frozen":
            machine.signal_all(signal.SIGSTOP)
            self.watch(seconds)
            machine.signal_all(signal.SIGCONT)
        else:
            machine.proxy.rule = lambda request: None
            self.watch(seconds)
            machine.proxy.rule = delayed

    def watch(self, seconds: float) -> None:
        """Note the commits for a while."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            step, head = self._world.last_commit()
            self.seen.setdefault(step, head)
            time.sleep(2.0)

    def recover(self) -> None:
        """Wait until the run has made steps, and a command that has ended by itself is started again."""
        self.watch(self._random.uniform(10, 20))
        goal = max(self.seen) + 2
        while max(self.seen) < goal:
            self.watch(1.0)
            for name, machine in self.machines.items():
                if machine.process.poll() is not None:
                    self.ended.append(machine.output)
                    print(f"{name} has ended by itself:\n{machine.output[-3000:]}", flush=True)
                    self.machines[name] = self._starts[name]()


def soak(store: int, work: Path, options: argparse.Namespace) -> list[Figure]:
    """Run under faults, and compare the ledger with that of one replica alone."""
    minutes = options.minutes
    with World(store, work, "soak", passes=3, pass_seconds=2.0) as world:
        storm = Storm(world)
        storm.machines["first"].wait_for("joins with the weights", 3)
        storm.watch(1.0)
        end = time.monotonic() + 60 * minutes
        while time.monotonic() < end:
            storm.strike()
            storm.recover()
        while storm.machines["desk"].process.poll() is None:
            with suppress(ZorayError):  # a takeover may be under way
                Run(world.address).stop()
            time.sleep(20.0)
        statuses = [machine.wait() for machine in storm.machines.values()]
        print(
            f"exit statuses after `zoray stop`: {statuses}",
            *(machine.output[-1500:] for machine in storm.machines.values()),
        )
        commits = world.commits()
        lost = sum(commits[step - 1 : step] != [head] for step, head in storm.seen.items() if step)
        copy(world.address, str(work / "copied"), "runs")
        alone = [*world.keys, "replicas=1", f"max_steps={len(commits)}", f"output_dir={work}", "run_name=alone"]
    subprocess.run([sys.executable, "-m", "zoray", "train", *alone], check=True, stdout=subprocess.DEVNULL)
    is_same = len({(work / name / "ledger/commits.bin").read_bytes() for name in ("copied", "alone")}) == 1
    return [
        Figure(
            "soak",
            minutes=minutes,
            faults=storm.happened.total(),
            steps=len(commits),
            lost=lost,
            repeated_commands=len(storm.ended),
            ledger="identical" if is_same else "different",
        )
    ]


def main() -> None:
    """Measure the parts that are named, and record their figures."""
    parts = {"step": step, "delay": delay, "many": many, "soak": soak}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=list(parts))
    parser.add_argument("--minutes", type=float, default=30.0, help="length of the soak")
    parser.add_argument("--steps", type=int, default=100, help="steps that `delay` measures of each run")
    options = parser.parse_args()
    with seaweed.server() as port, tempfile.TemporaryDirectory() as work:
        os.environ.update(seaweed.environment(port), ZORAY_CACHE=f"{work}/cache")
        for name in options.parts:
            record(__file__, parts[name](port, Path(work), options))


if __name__ == "__main__":
    main()
