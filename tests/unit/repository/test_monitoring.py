"""k8s/monitoring asks for metrics that exist."""

from __future__ import annotations

import json
import re
import runpy
from collections.abc import Iterator

import yaml

from actors.metrics.exporter import Exporter
from benchmarks.support.dashboards import panels
from tests.support.paths import ROOT

FOLDER = ROOT / "k8s" / "monitoring"


def expressions() -> Iterator[str]:
    """Every PromQL expression of the alerts and dashboards."""
    for group in yaml.safe_load((FOLDER / "prometheusrule.yaml").read_text())["spec"]["groups"]:
        yield from (rule["expr"] for rule in group["rules"])
    yield from (query for panel in panels() for query in panel.queries)
    for path in FOLDER.glob("*.json"):
        board = json.loads(path.read_text())
        yield from (mark["expr"] for mark in board["annotations"].get("list", ()))


def test_alerts_and_dashboards_ask_for_metrics_that_exist() -> None:
    exported = {metric.name for metric in Exporter("r", "m", 1).registry.collect()}
    asked = {name for text in expressions() for name in re.findall(r"\bzoray_\w+", text)} - {"zoray_job"}  # a label
    assert len(asked) > 20
    assert {re.sub("_(total|bucket|sum|count)$", "", name) for name in asked} <= exported


def test_the_dashboards_are_what_the_generator_writes() -> None:
    made = runpy.run_path(str(ROOT / "k8s" / "dashboards.py"))
    written = [json.loads(path.read_text()) for path in sorted(FOLDER.glob("*.json"))]
    assert written == [made["fleet"](), made["run"]()], "run python k8s/dashboards.py"
    assert (FOLDER / "rules.yaml").read_text() == made["plain_rules"](), "run python k8s/dashboards.py"


def test_panels_explain_themselves_and_the_dashboards_link_to_each_other() -> None:
    boards = [json.loads(path.read_text()) for path in FOLDER.glob("*.json")]
    for board, other in zip(boards, reversed(boards), strict=True):
        assert board["links"][0]["url"].startswith(f"/d/{other['uid']}")
        assert all(mark["titleFormat"] for mark in board["annotations"].get("list", ()))
        for outer in board["panels"]:
            assert bool(outer.get("panels")) == bool(outer.get("collapsed")), "Grafana drops an open row's own panels"
            for panel in outer.get("panels", [outer]):
                assert panel["description"] and panel["fieldConfig"]["defaults"]["unit"]
                assert panel["gridPos"]["x"] + panel["gridPos"]["w"] <= 24


def test_the_dashboards_begin_with_the_default_source_and_links_keep_what_tells_runs_apart() -> None:
    fleet, run = (json.loads(path.read_text()) for path in sorted(FOLDER.glob("*.json")))
    for board in (fleet, run):
        assert board["templating"]["list"][0]["current"]["value"] == "default"
        kept = re.findall(r"\$\{(\w+):queryparam\}", board["links"][0]["url"])
        assert kept == ["datasource", "cluster", "namespace"]
    (table,) = (panel for panel in fleet["panels"] if panel["type"] == "table")
    (url,) = re.findall(r'"(/d/zoray-run[^"]*)"', json.dumps(table))
    assert all(f"var-{label}=${{__data.fields.{label}}}" in url for label in ("cluster", "namespace"))
    order = table["transformations"][-1]["options"]["indexByName"]
    assert min(order, key=order.get) == "run"


def test_the_monitor_scrapes_the_port_of_the_run() -> None:
    job = yaml.safe_load((ROOT / "k8s" / "base" / "run" / "rayjob.yaml").read_text())
    (head,) = job["spec"]["rayClusterSpec"]["headGroupSpec"]["template"]["spec"]["containers"]
    monitor = yaml.safe_load((FOLDER / "podmonitor.yaml").read_text())["spec"]
    (endpoint,) = monitor["podMetricsEndpoints"]
    for group in job["spec"]["rayClusterSpec"]["workerGroupSpecs"]:  # one of them may have the coordinator
        assert monitor["selector"]["matchLabels"].items() <= group["template"]["metadata"]["labels"].items()
    assert endpoint["port"] in {port["name"] for port in head["ports"]}


def test_single_numbers_are_of_the_present() -> None:
    panels = [panel for path in FOLDER.glob("*.json") for panel in json.loads(path.read_text())["panels"]]
    queries = [target for panel in panels if panel["type"] == "stat" for target in panel["targets"]]
    assert queries and all(query["instant"] and not query["range"] for query in queries)
