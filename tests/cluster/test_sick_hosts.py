"""Outages, hangs and bad machines on separate hosts. Each run must end with the ledger of an undisturbed one."""

import json
import shutil
import subprocess
import time

import pytest

from tests.cluster.faults import KEYS
from tests.cluster.hosts import WORKERS, separate_hosts
from tests.cluster.sickness import switch
from tests.support.ray_nodes import TIMEOUT, until
from zoray.run.folder import RunFolder

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

SHARDS = ("memory.kind=zero3", "memory.shards=2")


@pytest.fixture(scope="module")
def hosts(model, tmp_path_factory):
    if subprocess.run("unshare --net nft list tables", shell=True, capture_output=True).returncode:
        pytest.skip("network namespaces are not allowed here, or nftables is missing")
    with separate_hosts(tmp_path_factory.mktemp("hosts"), model) as cluster:
        keys = {**KEYS, "model": str(model), "max_steps": 20, "save_steps": 5}
        (cluster.folder / "run.yaml").write_text(json.dumps(keys))
        cluster.run("train", "run.yaml", "run_name=undisturbed", "replicas=1")
        yield cluster


@pytest.fixture(autouse=True)
def _end_the_run_of_a_failed_test(hosts):
    """Its replicas would leave the next test no room."""
    yield
    hosts.end_commands()


class Run:
    """A run that is held at step 3, once all its replicas have joined."""

    def __init__(self, hosts, name, replicas, *keys):
        shutil.rmtree(hosts.folder / "sick", ignore_errors=True)
        self.hosts = hosts
        self.name = name
        self.path = hosts.folder / "runs" / name
        hosts.hold(1)
        self.process = hosts.start("train", "run.yaml", f"run_name={name}", f"replicas={replicas}", *keys)
        self.reach(1)
        until(lambda: len(self.events("joined")) == replicas, "all replicas")
        self.reach(3)

    def reach(self, step):
        self.hosts.reach(self.name, step, self.process)

    def events(self, kind):
        return [row for row in RunFolder(str(self.path)).scan("events") if row["event"] == kind]

    def logged(self, *words):
        lines = (self.path / "log.txt").read_text().splitlines()
        return [line for line in lines if all(word in line for word in words)]

    def finish(self):
        """Let it end, and return the steps of its snapshots."""
        self.hosts.release()
        assert self.process.wait(TIMEOUT) == 0, self.hosts.output("train")
        assert self.hosts.ledger(self.name) == self.hosts.ledger("undisturbed")
        return {int(file.parent.name[5:]) for file in self.path.glob("snapshots/step-*/snapshot.json")}


def test_an_outage_of_the_head_costs_no_sharded_replica(hosts):
    run = Run(hosts, "outage", 3, *SHARDS)
    hosts.allow(19)
    with hosts.cut(["head"], WORKERS):
        time.sleep(22)  # beyond the 20 s after which Ray fails the calls under way
    run.finish()
    assert run.logged("is silent") and len(run.events("started")) == 3


def test_a_shard_of_the_only_replica_hangs(hosts):
    # The stuck replica must outlast its successor's start and all steps, or the last check has nobody to name.
    run = Run(hosts, "hang", 1, *SHARDS, "stall_timeout=120")
    host = run.events("joined")[0]["hosts"][0]
    switch(hosts, "any.pass", "sleep")
    run.reach(8)
    assert run.logged("r0", host, "stuck", "pass") and run.logged("r0", "sickness.py", "_obey")
    stuck, successor = json.loads(hosts.run("status", "hang", "--json"))["replicas"]
    assert "pass" in stuck["stuck_in"] and successor["host"] != host
    metrics = hosts.fetch(hosts.state("hang")["metrics_url"])
    assert f'zoray_replica_stuck{{host="{host}",phase="{stuck["stuck_in"]}",replica="r0",run="hang"}} 1' in metrics
    run.finish()
    assert run.logged("last check", "r0")


def test_a_shard_that_stops_in_the_first_snapshot_holds_up_neither_others_nor_the_end(hosts):
    run = Run(hosts, "writer", 3, *SHARDS, "stall_timeout=20")
    switch(hosts, "any.snapshot", "stop")
    assert run.finish() >= {10, 15, 20}
    # The log names the oldest request without a reply. The process may stop before it has sent that of the digest.
    assert run.logged("stuck", "snapshot of step 5") or run.logged("stuck", "digest of step 5")
    assert len(run.events("lost")) == 1


def test_the_only_replica_leaves_a_machine_that_turns_bad_and_one_that_is_excluded(hosts):
    run = Run(hosts, "bad", 1)
    (bad,) = run.events("joined")[0]["hosts"]
    switch(hosts, f"{bad}.pass", "raise")
    run.reach(8)
    (second,) = run.events("joined")[1]["hosts"]
    assert run.logged(bad, "CUBLAS") and second != bad
    assert "w1" in hosts.run("scale", "bad", "--exclude", "w9", code=2)
    hosts.run("scale", "bad", "--exclude", second)
    until(lambda: len(run.events("joined")) == 3, "a replica on the third machine")
    assert {bad, second, *run.events("joined")[2]["hosts"]} == set(WORKERS)
    assert f"{second} (excluded)" in hosts.run("status", "bad")
    hosts.run("scale", "bad", "--admit", second)
    assert set(json.loads(hosts.run("status", "bad", "--json"))["machines"].values()) == {"usable"}
    run.finish()


def test_a_full_disk_costs_no_snapshot(hosts):
    run = Run(hosts, "full", 3)
    switch(hosts, "first.snapshot", "full")
    assert run.finish() == {5, 10, 15, 20} and len(run.logged("No space", "on w")) == 1


def test_workers_that_lose_each_other_cost_no_replica_and_no_pass(hosts):
    run = Run(hosts, "apart", 3)
    run.reach(10)
    with hosts.cut(WORKERS, WORKERS):
        run.reach(15)
    until(lambda: run.logged("reducers", "work again"), "the reducers' test of their links")
    run.finish()
    assert len(run.logged("reach each other")) == 1 and not run.logged("run again") and not run.events("lost")
