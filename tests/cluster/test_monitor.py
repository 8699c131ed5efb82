"""A submitted run, as `zoray monitor --address` and a Prometheus that knows only Ray's dashboard see it."""

import json
import re
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml

from benchmarks.support.dashboards import Api
from tests.support import prometheus
from tests.support.commands import TOKEN
from tests.support.paths import ROOT
from tests.support.ports import free_ports
from tests.support.ray_nodes import ENDLESS, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


def test_pages_and_metrics_come_through_the_dashboard(cluster, request):
    port, page_port, metrics_port = free_ports(3)
    cluster.hold(ENDLESS)
    cluster.start_head(jobs=True, **{"num-cpus": "1"})
    cluster.env["PATH"] += f":{prometheus.find()}"
    address = f"--address={cluster.http}"
    monitor = cluster.start("monitor", address, f"--port={port}", f"--page-port={page_port}", "--output-dir=elsewhere")
    request.addfinalizer(monitor.wait)
    request.addfinalizer(monitor.terminate)  # if it were killed, its Prometheus would stay
    cluster.run("submit", "run.yaml", "run_name=a", "max_steps=10000", f"metrics_port={metrics_port}", address)
    until(lambda: f":{page_port}/" in cluster.output("monitor"), "the pages")
    (pages,) = re.findall(rf"http://127.0.0.1:{page_port}/\S+", cluster.output("monitor"))

    def data(query):
        return json.load(build_opener(ProxyHandler({})).open(f"{pages}page.json{query}"))

    def page():
        return data("?run=a")["runs"][0]

    until(lambda: page().get("steps") and page()["working"], "a step on the page")
    assert f"zoray stop a --address http://{cluster.http}" in page()["commands"]
    steps = 'zoray_committed_steps{run="a",job="zoray"} > 0'
    until(lambda: Api(f"http://127.0.0.1:{port}").now(steps), "a step in the monitor's Prometheus")

    text = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs" / "monitoring.md").read_text(), re.DOTALL)[1]
    text = text.replace("9464", str(metrics_port)).replace("HEAD:8265", cluster.http).replace("15s", "1s")
    (entry,) = yaml.safe_load(text)["scrape_configs"]
    entry["http_sd_configs"][0]["authorization"] = {"type": "Bearer", "credentials": TOKEN}
    with prometheus.scraping(cluster.folder, [entry]) as api:
        until(lambda: api.now(steps), "a step by the manual's entry")
        assert len(api.now("up")) == 1

    cluster.run("stop", "a", address)
    until(lambda: any("zoray resume" in command for command in page()["commands"]), "the last page")
    assert [(run["name"], run["state"]) for run in data("")["listing"]] == [("a", "stopped")]
    assert [lane["name"] for lane in page()["lanes"]] == ["r0"]
    cluster.run("plot", "a", "a", "--to=a.html", address)
    assert '"state":"stopped"' in (cluster.folder / "a.html").read_text()
