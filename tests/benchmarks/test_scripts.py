"""Each benchmark still runs to its end, at a tiny size. Its figures then mean nothing."""

from __future__ import annotations

import ctypes
import os
import re
import shlex
import shutil
import subprocess
from contextlib import suppress
from unittest.mock import patch

import psutil
import pytest

from actors.cluster.preloaded import LIBRARIES
from actors.replica.fork_server import server_for_children
from tests.support.bucket import machine, seaweed
from tests.support.commands import PYTHON
from tests.support.paths import ROOT

SCRIPTS = [
    ".".join(path.relative_to(ROOT / "benchmarks").with_suffix("").parts)
    for path in sorted((ROOT / "benchmarks").rglob("[a-z]*.py"))
    if path.parent.name != "support"
]

ARGUMENTS = {
    "elasticity.checks": [""],
    "elasticity.default_scaling": ["DATA"],
    "elasticity.delay": ["FOLDER DATA --steps 3 --seeds 0"],
    "elasticity.faults": ["picture", "takeover", "liar"],
    "elasticity.fleets": [""],
    "elasticity.growth": ["DATA"],
    "elasticity.guests": ["step", "delay --steps 2"],
    "elasticity.new_machine": ["--pairs 1"],
    "elasticity.scale_command": ["--replicas 3"],
    "elasticity.scaling": ["--replicas 3"],
    "elasticity.sick": [""],
    "elasticity.simulated_hour": ["TRACE"],
    "elasticity.simulated_trace": ["TRACE"],
    "learning.chats": ["DATA"],
    "learning.continued": ["DATA"],
    "learning.first_results": ["DATA --cases decoder/banking8-32 encoder/trec-32"],
    "learning.judges": [""],
    "learning.preferences": ["DATA"],
    "learning.privacy": ["DATA max_steps=2 task.max_length=64"],
    "learning.reward": [""],
    "learning.scales": ["DATA FOLDER --adamw-steps 2 --spsa-steps 2"],
    "learning.short_runs": ["DATA adamw-head calibrated-text"],
    "learning.sites": ["DATA/trec"],
    "learning.sparse": [""],
    "learning.supervised": ["DATA --again", "DATA --again --tasks e2e --trainers 'muon, lower blocks'"],
    "size.plan": ["models/llama --experts"],
    "size.reducers": ["--rank 1 --replicas 8 4 --steps 1"],
    "size.throughput": [""],
    "speed.gpu": ["--shape tiny --parts short spsa command ledger"],
    "speed.host_time": [""],
    "speed.inference": ["DATA FOLDER"],
    "speed.larger_model": ["DATA"],
    "speed.pass_size": ["DATA"],
    "speed.real_length": [""],
    "spsa.calibrated": ["DATA FOLDER"],
    "spsa.directions": ["DATA"],
    "spsa.example": [""],
    "spsa.few_examples": ["DATA"],
    "spsa.few_shot": ["DATA"],
    "spsa.head": ["DATA"],
    "spsa.memory": ["DATA --trainable subspace --rounds 1"],
    "spsa.mezo_table": ["DATA FOLDER --passes 600"],
    "spsa.shards": ["DATA speed", "DATA memory"],
    "spsa.step": [""],
    "spsa.stores": ["DATA"],
    "spsa.zeroth_order": ["DATA FOLDER"],
}
"""The arguments of each command. FOLDER is a new one, and the rest is made by `make_tree`."""

NEEDS_ROOT = {
    "elasticity.soak": "network namespaces and nftables",
    "elasticity.spot": "network namespaces",
    "elasticity.unlike": "network namespaces",
    "size.head_pod": "a Kubernetes node",
    "speed.slow_link": "network namespaces with slow links",
}

_SET_CHILD_SUBREAPER = 36


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    """The tiny checkout, and a fork server that has imported the hub's client with its cache."""
    from tests.support.tiny_benchmarks import make_tree

    folder = tmp_path_factory.mktemp("tree")
    with patch.dict(os.environ):
        os.environ.update(make_tree(folder))
        os.environ.pop("ZORAY_FORK_SERVER", None)
        with server_for_children(LIBRARIES, with_worker=()):
            yield folder


@pytest.fixture
def no_orphans(tree):
    """End what a failed script has left, such as a run without an end."""
    before = set(psutil.Process().children(recursive=True))
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1)
    yield
    left = set(psutil.Process().children(recursive=True)) - before
    for process in left:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(left, 10)
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 0)


def skip_without_tools(script):
    if script == "elasticity.guests" and not machine.is_allowed():
        pytest.skip(f"{script} needs user namespaces")
    if script == "elasticity.guests":
        seaweed.program()
    if script == "spsa.stores" and (os.geteuid() or not shutil.which("tc")):
        pytest.skip(f"{script} needs root and iproute2")


def test_every_script_has_its_arguments_or_needs_root():
    assert sorted([*ARGUMENTS, *NEEDS_ROOT]) == sorted(SCRIPTS)


@pytest.mark.slow
def test_every_script_finds_what_it_imports():
    """In a process of its own, because some scripts change the environment."""
    imports = "; ".join(f"import benchmarks.{script}" for script in SCRIPTS)
    done = subprocess.run([*PYTHON, "-c", imports], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.release
@pytest.mark.parametrize("script", NEEDS_ROOT)
def test_a_script_that_needs_root_is_listed_as_skipped(script):
    pytest.skip(f"{script} is not run: it needs root, for {NEEDS_ROOT[script]}")


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("no_orphans")
@pytest.mark.parametrize(("script", "arguments"), [(name, line) for name in ARGUMENTS for line in ARGUMENTS[name]])
def test_a_script_runs_to_its_end(script, arguments, tree, tmp_path, monkeypatch):
    skip_without_tools(script)
    # The first kill machines, and fork servers with them. The second executes its own command line again.
    if script.startswith("elasticity") or script == "spsa.stores":
        monkeypatch.delenv("ZORAY_FORK_SERVER", raising=False)
    places = {"FOLDER": tmp_path / "work"}
    words = [places.get(word, word) for word in shlex.split(arguments)]
    log = tmp_path / "output.txt"
    with log.open("w") as output:
        status = subprocess.call(
            [*PYTHON, "-m", f"benchmarks.{script}", *words], cwd=tree, stdout=output, stderr=output
        )
    text = log.read_text()
    assert status == 0, text[-6000:]
    assert "Traceback" not in text, text[-6000:]  # a run survives the errors of an outdated stand-in for a replica
    assert re.search(r"^(\| )?figure ", text, re.MULTILINE), text[-6000:]
