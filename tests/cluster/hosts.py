"""A cluster whose nodes each have a network and a host name of their own. It needs root, iproute2 and nftables."""

import os
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from itertools import product

from benchmarks.support import namespaces
from tests.support.commands import ZORAY
from tests.support.hold import HOOK
from tests.support.ray_nodes import Cluster

WORKERS = ("w1", "w2", "w3")
NUMBERS = {name: number for number, name in enumerate(("head", *WORKERS), start=1)}


class Hosts(Cluster):
    """A head, on which commands run, and three workers with room for two processes. Ray has its default timeouts."""

    def boot(self):
        self.env.pop("ZORAY_FORK_SERVER", None)  # it is in another network
        self.env[HOOK] = "tests.cluster.sickness.install"
        names = "".join(f"{namespaces.address(number)} {name}\n" for name, number in NUMBERS.items())
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        for name in NUMBERS:
            self._do(name, "ip route add default dev eth0")  # Ray finds its address by it. It ends at the switch
            self._do(name, "nft 'add table ip cut; add chain ip cut in { type filter hook input priority 0; }'")
        self.zoray = self._on("head", ZORAY)
        self._host = "head"
        self.start_head(**{"num-cpus": "0", "port": "6379"})
        self._gcs = self.env["RAY_ADDRESS"] = f"{namespaces.address(NUMBERS['head'])}:6379"
        self._nodes = {}
        for name in WORKERS:
            self._start_worker(name)

    def reboot(self, name):
        """Kill all processes of a worker, and start its Ray again."""
        for pid in namespaces.processes_on(NUMBERS[name]):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._nodes[name].wait()
        self._start_worker(name)

    def restart_dropped(self):
        """Start the workers again that Ray has given up, as the service in the guides does."""
        for name, node in list(self._nodes.items()):
            if node.poll() is not None:
                self.reboot(name)

    def end_commands(self):
        """Kill the `zoray` commands that still run, and reboot the workers, where their replicas may hang."""
        commands = (process for process in self._processes if process.args[: len(self.zoray)] == self.zoray)
        if running := [command for command in commands if command.poll() is None]:
            for command in running:
                self.kill(command)
            for name in WORKERS:
                self.reboot(name)

    @contextmanager
    def cut(self, some, others):
        """Lose all packets between two groups of hosts during the block. No sender gets an error."""
        try:
            for one, other in {*product(some, others), *product(others, some)}:
                if one != other:
                    self._do(one, f"nft add rule ip cut in ip saddr {namespaces.address(NUMBERS[other])} drop")
            yield
        finally:
            for name in NUMBERS:
                self._do(name, "nft flush chain ip cut in")

    def fetch(self, url):
        """Return a page, as the head gets it."""
        code = "import sys, urllib.request as web; print(web.urlopen(sys.argv[1]).read().decode())"
        command = self._on("head", [sys.executable, "-c", code, url])
        return subprocess.check_output(command, env={"PATH": self.env["PATH"]}, text=True)

    def _start_worker(self, name):
        self._host = name
        self._nodes[name] = self.add(**{"num-cpus": "2"})

    def _start_ray(self, command):
        return super()._start_ray(self._on(self._host, command))

    def _do(self, host, line):
        subprocess.run(self._on(host, shlex.split(line)), check=True)

    def _on(self, host, command):
        hosts = shlex.quote(str(self.folder / "hosts"))
        script = f'hostname {host}; mount --bind {hosts} /etc/hosts; mount --bind /dev/null /etc/resolv.conf; exec "$@"'
        return namespaces.on_host(NUMBERS[host], "unshare", "--uts", "--mount", "sh", "-ec", script, "sh", *command)


@contextmanager
def separate_hosts(folder, model):
    with namespaces.hosts(list(NUMBERS.values()), megabits=10_000):
        cluster = Hosts(folder, model)
        try:
            cluster.boot()
            yield cluster
        finally:
            cluster.close()
