"""Three raylets with rows of their own, and a head without any. A reward function quotes the rows wherever it can."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest
import yaml

from tests.support.ray_nodes import TIMEOUT, Cluster, until
from tests.support.tiny_models import SENTENCES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

SECRET = "Jane-Roe-1987"
SITES = {"east": 3, "north": 5, "west": 7}

ROWS = "/proc/self/cwd/rows.jsonl"
"""This leads each node to a file of its own, and the head to none."""

REWARD = """
import os, time

if os.path.exists("rows.jsonl"):
    print(open("rows.jsonl").read(), flush=True)

def length(completions, **_):
    time.sleep(0.5 if os.path.exists(os.environ["ZORAY_TEST_HOLD"]) else 0)
    return [float(len(completion)) for completion in completions]

def quote(prompts, completions, **_):
    if any("fox" in prompt for prompt in prompts):
        raise ValueError(f"{prompts} {completions}")
    return [0.0] * len(prompts)
"""


def add_site(cluster: Cluster, site: str) -> subprocess.Popen[bytes]:
    folder = cluster.folder / "sites" / site
    folder.mkdir(parents=True, exist_ok=True)
    rows = [{"prompt": f"{SECRET} {text}"} for text in SENTENCES[: SITES[site]]]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "folder", folder)
        patch.setitem(cluster.env, "ZORAY_CACHE", str(folder / "cache"))
        return cluster.add(labels=f"zoray.io/site={site}")


def wiretap(cluster: Cluster, name: str) -> str:
    command = [sys.executable, "-m", "tests.cluster.wiretap", f"run_name={name}"]
    with (cluster.folder / f"{name}.txt").open("wb") as output:
        subprocess.run(command, cwd=cluster.folder, env=cluster.env, stdout=output, stderr=output, timeout=TIMEOUT)
    return cluster.output(name)


@pytest.mark.release
def test_sites_come_and_go_and_nothing_of_their_rows_leaves_them(cluster: Cluster, model: Path) -> None:
    (cluster.folder / "nosy.py").write_text(REWARD)
    keys = {
        "model": str(model),
        "task": {
            "reward": ["nosy:length", "nosy:quote"],
            "max_length": 32,
            "max_new_tokens": 3,
            "score_trained_rows": True,
        },
        "sites": {site: {"train": ROWS, "eval": ROWS} for site in SITES},
        "optimizer": "adamw",
        "lr_scheduler_type": "constant",
        "max_steps": 12,
        "replicas": 1,
    }
    (cluster.folder / "run.yaml").write_text(yaml.safe_dump(keys))
    cluster.whole_nodes = True  # Ray sends the workers' output to the head
    cluster.start_head(**{"num-cpus": "1"})
    nodes = {site: add_site(cluster, site) for site in SITES}
    assert "state='done'" in wiretap(cluster, "calm"), cluster.output("calm")

    # Without a timeout, the loss of a site and of the coordinator changes nothing.
    cluster.hold(1)
    run = cluster.start("train", "run.yaml", "run_name=a")
    cluster.reach("a", 1, run)
    cluster.kill(nodes["west"])
    cluster.allow(4)
    until(lambda: cluster.status("a").progress.activity == "waiting for site west", "the wait")
    with urlopen(cluster.state("a")["metrics_url"]) as response:
        metrics = response.read().decode()
    assert 'zoray_site_eval_loss{run="a",site="west"}' in metrics and SECRET not in metrics
    assert "at north" in cluster.run("status", "a")
    os.kill(cluster.state("a")["pid"], signal.SIGKILL)
    nodes["west"] = add_site(cluster, "west")
    cluster.release()
    assert run.wait(TIMEOUT) == 0, cluster.output("train")
    assert cluster.ledger("a") == cluster.ledger("calm")
    assert all(f"at site {site}" in cluster.output("train") for site in SITES)

    # With one, steps go on while a site cannot read its rows. It replays them once it can.
    rows = cluster.folder / "sites/west/rows.jsonl"
    good = rows.read_text()
    rows.write_text(good + json.dumps({"prompt": {SECRET: SECRET}}) + "\n")
    assert "site=west" in wiretap(cluster, "broken"), cluster.output("broken")
    cluster.hold()
    run = cluster.start("resume", "a", "max_steps=1000", "site_timeout=1")
    cluster.reach("a", 14, run)
    until(lambda: "west" in (cluster.folder / "resume.txt").read_text(), "a warning")
    rows.write_text(good)
    until(lambda: len(cluster.active("a")) == 3, "the site's return")
    cluster.reach("a", cluster.steps("a") + 2, run)
    run.terminate()
    assert run.wait(TIMEOUT) == 130, cluster.output("resume")
    present = [json.loads(line)["sites"] for line in cluster.run("ledger", "a", "--json").splitlines()]
    assert present[11] == present[-1] == list(SITES) and "west" not in present[12]
    cluster.run("verify", "a")

    at_sites = set((cluster.folder / "sites").rglob("*"))
    elsewhere = {*cluster.folder.rglob("*"), *Path(cluster.env["RAY_TMPDIR"]).rglob("*")} - at_sites
    assert cluster.folder / "received.bin" in elsewhere
    assert [path for path in elsewhere if path.is_file() and SECRET.encode() in path.read_bytes()] == []
    assert "best_completion" not in (cluster.folder / "runs/a/metrics/steps.jsonl").read_text()
    for site in SITES:
        kept = (cluster.folder / "sites" / site / "cache/logs/replicas.log").read_text()
        assert f'{{"prompt": "{SECRET}' in kept and f"['{SECRET}" in kept


@pytest.mark.release
def test_each_site_adds_noise_from_a_key_of_its_own(cluster: Cluster, model: Path) -> None:
    keys = {
        "model": str(model),
        "task": {"kind": "causal_lm", "prompt": "a film", "text_column": "prompt", "max_length": 32},
        "sites": {site: {"train": ROWS} for site in ("east", "west")},
        "privacy": {"epsilon": 3, "key": "/proc/self/cwd/key"},
        "optimizer": "adamw",
        "batch_size": 2,
        "max_steps": 3,
    }
    (cluster.folder / "run.yaml").write_text(yaml.safe_dump(keys))
    cluster.start_head(**{"num-cpus": "1"})
    for site in keys["sites"]:
        add_site(cluster, site)
        cluster.run("keygen", f"sites/{site}/key")
    cluster.run("train", "run.yaml", "run_name=private")
    assert 2.9 < json.loads(cluster.run("status", "private", "--json"))["epsilon"] <= 3
    for site in keys["sites"]:
        assert len(list((cluster.folder / f"sites/{site}/key/{site}/charges").iterdir())) == 3
