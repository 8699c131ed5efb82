"""The panels of the dashboards in k8s/monitoring, and their queries to a Prometheus."""

from __future__ import annotations

import json
import math
import re
import urllib.parse
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]

_OF_REWARDS = re.compile(r"zoray_(\w*reward|answer|completion)")
_OF_GROUPS = re.compile(r"zoray_(groups_without|cut_completions|entropy)")
_OF_OTHER_RUNS = re.compile(
    r"zoray_(site|privacy|guest|episode|gpu|transfer)_|ray_node_|replica_stuck|machine_left_out|device_faulty"
)
_OF_LOSSES = re.compile(r"zoray_(loss|eval_loss|gradient_noise)")
_OF_NOISE = re.compile(r"zoray_(noise_scale|useful_replicas)")
_OF_WAITING = re.compile(r"zoray_(waiting|advised)_")
_OF_SCORES = re.compile(r"zoray_eval_(accuracy|score|metric)")

Series = tuple[dict[str, str], list[tuple[float, float]]]
"""Labels, and pairs of time (Unix, seconds) and value."""


@dataclass(frozen=True)
class Panel:
    """What a panel asks for.

    Attributes:
        queries: PromQL expressions with Grafana's variables in them.
        is_open: Whether it is outside the collapsed rows.
    """

    title: str
    queries: tuple[str, ...]
    is_open: bool


def panels() -> list[Panel]:
    """Return the panels of both dashboards."""
    return [
        Panel(panel["title"], tuple(target["expr"] for target in panel["targets"]), is_open=panel is outer)
        for path in sorted((ROOT / "k8s" / "monitoring").glob("*.json"))
        for outer in json.loads(path.read_text())["panels"]
        for panel in outer.get("panels", [outer])
    ]


def expand(expression: str, run: str, window: str) -> str:
    """An expression with Grafana's variables put in: all clusters and namespaces, some runs, `$__rate_interval`."""
    values = {"cluster": ".*", "namespace": ".*", "run": run, "__rate_interval": window}
    return re.sub(r"\$(\w+)", lambda match: values[match[1]], expression)


@dataclass(frozen=True)
class Api:
    """The HTTP API of a Prometheus."""

    url: str

    def now(self, expression: str) -> list[Series]:
        """The value of an expression now."""
        reply = self._ask("query", query=expression)
        return [(series["metric"], [(series["value"][0], float(series["value"][1]))]) for series in reply["result"]]

    def over(self, expression: str, start: float, end: float, step: float) -> list[Series]:
        """The values of an expression at each step of a range, as Grafana asks for them."""
        reply = self._ask("query_range", query=expression, start=start, end=end, step=step)
        return [
            (series["metric"], [(at, float(value)) for at, value in series["values"]]) for series in reply["result"]
        ]

    def _ask(self, what: str, **parameters: object) -> Any:
        url = f"{self.url}/api/v1/{what}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=30) as reply:
            return json.load(reply)["data"]


def unanswered(api: Api, run: str, window: str, rewards: bool = False, noise: bool = False) -> list[tuple[str, str]]:
    """Title and expression of each query of the dashboards that should have a finite value for a run, and has none.

    Left out are the queries for GPUs, sites, privacy, guests, episodes, transfers, the other estimator, scores, and
    losses or for `rewards`. So are those for waiting, which takes some steps with the same replicas, and those for the
    noise scale, which takes some steps of two passes, unless `noise` asks for them.
    """
    missing = []
    estimators = {labels["estimator"] for labels, _ in api.now(f'zoray_run_info{{run="{run}"}}')}
    for panel in panels():
        for expression in panel.queries:
            if _OF_SCORES.search(expression) or (_OF_LOSSES if rewards else _OF_REWARDS).search(expression):
                continue
            if _OF_GROUPS.search(expression) and not (rewards and "backprop" in estimators):
                continue
            if _OF_WAITING.search(expression) or (_OF_NOISE.search(expression) and not noise):
                continue
            named = re.findall(r'estimator="(\w+)"', expression)
            if _OF_OTHER_RUNS.search(expression) or not estimators.issuperset(named):
                continue
            if not _has_value(api, expand(expression, run, window)):
                missing.append((panel.title, expression))
    return missing


def empty_panels(api: Api, run: str, window: str) -> list[str]:
    """Return the titles of the open panels in which no query has a finite value."""
    return [
        panel.title
        for panel in panels()
        if panel.is_open and not any(_has_value(api, expand(query, run, window)) for query in panel.queries)
    ]


def _has_value(api: Api, expression: str) -> bool:
    return any(math.isfinite(value) for _, points in api.now(expression) for _, value in points)
