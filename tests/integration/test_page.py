"""One real run, as Chromium and a Prometheus see it: it is scaled, loses a replica and its coordinator, and resumes."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml
from playwright.sync_api import expect

from actors.cluster.ray_private import logs_folder
from benchmarks.support.dashboards import empty_panels
from launch.control import Run
from launch.watching.page_server import serving
from launch.watching.pages import Pages
from launch.watching.plot import plot
from tests.support import prometheus
from tests.support.browser import chromium, opened
from tests.support.commands import ZORAY
from tests.support.paths import ROOT

MARKUP = "</script><img src=x onerror=window.ran=1><a href='x'>&amp;"
REWARD = """
import time

def length(completions, **columns):
    time.sleep(0.1)  # leaves the CPU to the browser
    return [float(len(text)) for text in completions]
"""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def start(inputs, shared_ray, tmp_path):
    """`start(*words)` runs a command beside run.yaml, whose model writes markup. It returns the printed page's URL."""
    model = Path(shutil.copytree(inputs.base["model"], tmp_path / "model"))
    tokenizer = json.loads((model / "tokenizer.json").read_text())
    tokenizer["decoder"] = {"type": "Replace", "pattern": {"Regex": ".+"}, "content": MARKUP}
    (model / "tokenizer.json").write_text(json.dumps(tokenizer))
    (tmp_path / "slow_length.py").write_text(REWARD)
    prompts = [json.dumps({"prompt": f"{word} film was"}) + "\n" for word in ("the", "a", "one", "no")]
    (tmp_path / "prompts.jsonl").write_text("".join(prompts))
    task = {
        "kind": "reward",
        "reward": "slow_length:length",
        "prompts": "prompts.jsonl",
        "eval": "prompts.jsonl",
        "score_trained_rows": True,
    }
    keys = {"model": "model", "task": task | {"max_new_tokens": 2, "max_length": 16}, "directions_per_pass": 2}
    keys["method"] = "evolution"
    keys |= {"output_dir": "runs", "run_name": "a", "replicas": 1, "threads_per_replica": 1, "max_steps": 100_000}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(inputs.base | keys))

    def start(*words):
        output = tmp_path / f"{words[0]}.txt"
        with output.open("w") as file:
            process = subprocess.Popen([*ZORAY, *words], cwd=tmp_path, stdout=file, stderr=file)
        cleanup.callback(process.wait)
        cleanup.callback(process.terminate)
        while not (printed := re.search(r"http://\S+/$", output.read_text(), re.MULTILINE)):
            assert process.poll() is None, output.read_text()
            time.sleep(0.1)
        return process, printed[0]

    with ExitStack() as cleanup:
        yield start


def documented_entry(ray_folder):
    manual = (ROOT / "docs" / "monitoring.md").read_text()
    text = re.search(r"```yaml\n(.*?)```", manual, re.DOTALL)[1]
    return yaml.safe_load(text.replace("/tmp/ray/session_latest", str(ray_folder)).replace("15s", "1s"))


def until(happened):
    while not happened():
        time.sleep(0.3)


def drawn(page, name):
    """Return the lanes in which the timeline has a bar or a sign."""
    return page.evaluate("name => document.getElementById('lanes').data.find(trace => trace.name === name).y", name)


def assert_text_stays_text(page):
    expect(page.locator("#completions")).to_contain_text(MARKUP)
    assert page.locator("img, a[href=x]").count() == 0 and page.evaluate("window.ran") is None


@pytest.mark.release
def test_a_browser_and_a_prometheus_follow_a_run_through_its_faults(start, tmp_path):
    session = Path(logs_folder()).parent
    runs = str(tmp_path / "runs")
    with prometheus.scraping(tmp_path, documented_entry(session)["scrape_configs"]) as api, chromium() as browser:
        earlier = set(session.glob("zoray_*"))
        training, url = start("train", "run.yaml")
        run = Run(f"{runs}/a")
        with opened(browser, url) as page:
            expect(page.locator("#tiles")).to_contain_text("1 of 1")
            run.scale(2)
            expect(page.locator("#tiles")).to_contain_text("2 of 2")
            os.kill(run.status().replicas[0].pids[0], signal.SIGKILL)
            until(lambda: drawn(page, "working") == [0, 1, 2])
            assert drawn(page, "lost") == [0]
            expect(page.locator("#warnings")).to_contain_text("r0")
            expect(page.locator("#lanes")).to_contain_text("scaled to 2")
            expect(page.locator("#commands")).to_contain_text("zoray stop")
            expect(page.locator("#config")).to_contain_text("slow_length:length")
            expect(page.locator("#curves")).to_contain_text("Learning rate")
            expect(page.locator("#machines")).to_contain_text("machine-hours")
            assert_text_stays_text(page)
            not_in_this_run = "GPU|^Loss,|^Held-out loss|^Stuck replicas"
            until(lambda: all(re.search(not_in_this_run, title) for title in empty_panels(api, "a", "1m")))
            os.kill(run.folder.read_state()["pid"], signal.SIGKILL)
            until(lambda: api.now('zoray_faults_total{run="a",kind="takeovers"} == 1'))
            until(lambda: run.status().count("active") == 2)
            run.scale(1)
            until(lambda: len(run.status().replicas) == 1)
            run.stop()
            training.wait()
            expect(page.locator("#trouble")).to_be_visible()
        assert set(session.glob("zoray_*")) <= earlier

        _, url = start("resume", "a")
        until(lambda: api.now(f'zoray_run_state{{state="running",instance="{urlsplit(url).netloc}"}}'))
        with serving(Pages(runs).load) as url, opened(browser, url) as page:
            page.get_by_role("link", name="a", exact=True).click()
            expect(page.locator("#tiles")).to_contain_text("1 of 1")
            run.stop()
            expect(page.locator("#commands")).to_contain_text("zoray resume")

        passes = [row["machine_passes_seconds"] for row in run.folder.rows("steps")]
        assert passes == sorted(passes) and passes[0] > 0, "the account goes on after the takeover and the resume"

        # Hosts and reasons go through Plotly, which reads tags.
        late = {"step": 0, "time": time.time(), "event": "started", "replica": "<a href='x'>r</a>", "hosts": []}
        run.folder.append("events", late)
        plot("a", tmp_path / "a.html", runs)
        with opened(browser, (tmp_path / "a.html").as_uri(), color_scheme="dark") as page:
            assert_text_stays_text(page)
            expect(page.locator("#lanes")).to_contain_text(late["replica"])
            assert drawn(page, "working") == [0, 1, 2, 3] and len(drawn(page, "left")) == 1
            marks = [mark["text"] for mark in page.evaluate("shown.runs[0].marks")]
            assert marks == ["scaled to 2", "takeover", "scaled to 1", "resumed"]
            page.set_viewport_size({"width": 380, "height": 700})
            until(lambda: page.evaluate("document.documentElement.scrollWidth") == 380)
            page.set_viewport_size({"width": 4000, "height": 700})
            expect(page.locator("#lanes")).to_contain_text("scaled to 2")
