"""The panels of the dashboards in k8s/monitoring, and their queries to a Prometheus.

    zoray monitor                           # in another terminal, and left running
    zoray train CONFIG run_name=NAME
    python -m benchmarks.dashboards NAME [NAME ...]

writes docs/monitoring-run.png: our own plot of the panels' queries without Grafana. No run has data for all panels, so
each shows the first of the runs in which it changes, or else the first that has data.
"""

from __future__ import annotations

import json
import math
import re
import sys
import urllib.parse
import urllib.request
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[1]

_OF_REWARDS = re.compile(r"zoray_(\w*reward|answer|completion)")
_OF_GROUPS = re.compile(r"zoray_(groups_without|cut_completions|entropy)")
_OF_OTHER_RUNS = re.compile(r"zoray_(site|privacy|guest|episode)_")
_OF_LOSSES = re.compile(r"zoray_(loss|eval_loss|gradient_noise)")
_OF_NOISE = re.compile(r"zoray_(noise_scale|useful_replicas)")
_OF_WAITING = re.compile(r"zoray_(waiting|advised)_")
_OF_SCORES = re.compile(r"zoray_eval_(accuracy|score)")

Series = tuple[dict[str, str], list[tuple[float, float]]]
"""Labels, and pairs of time (Unix, seconds) and value."""


@dataclass(frozen=True)
class Panel:
    """What a panel asks for.

    Attributes:
        kind: stat, timeseries or table.
        queries: pairs of a legend and a PromQL expression with Grafana's variables in it.
        options: unit, min, max and `custom` of the panel.
    """

    title: str
    kind: str
    queries: tuple[tuple[str, str], ...]
    options: dict[str, Any]


def panels(path: Path) -> list[Panel]:
    """The panels of a dashboard that ask for something."""
    return [
        Panel(
            title=panel["title"],
            kind=panel["type"],
            queries=tuple((target["legendFormat"], target["expr"]) for target in panel["targets"]),
            options=panel["fieldConfig"]["defaults"],
        )
        for panel in json.loads(path.read_text())["panels"]
        if panel["type"] != "row"
    ]


def expand(expression: str, run: str, window: str) -> str:
    """An expression with Grafana's variables put in: all clusters and namespaces, some runs, `$__rate_interval`."""
    values = {"cluster": ".*", "namespace": ".*", "run": run, "__rate_interval": window}
    return re.sub(r"\$(\w+)", lambda match: values[match[1]], expression)


@dataclass(frozen=True)
class Api:
    """The HTTP API of a Prometheus."""

    url: str

    def over(self, expression: str, start: float, end: float) -> list[Series]:
        """The values of an expression at 400 moments between two times."""
        reply = self._ask("query_range", query=expression, start=start, end=end, step=(end - start) / 400)
        return [(series["metric"], [(t, float(v)) for t, v in series["values"]]) for series in reply["result"]]

    def now(self, expression: str) -> list[Series]:
        """The value of an expression now."""
        reply = self._ask("query", query=expression)
        return [(series["metric"], [(series["value"][0], float(series["value"][1]))]) for series in reply["result"]]

    def _ask(self, what: str, **parameters: object) -> Any:
        url = f"{self.url}/api/v1/{what}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=30) as reply:
            return json.load(reply)["data"]


def unanswered(api: Api, run: str, window: str, rewards: bool = False, noise: bool = False) -> list[tuple[str, str]]:
    """Title and expression of each query of the dashboards that should have a finite value for a run, and has none.

    Left out are the queries for sites, privacy, guests, episodes, the other estimator, scores, and for losses or for
    `rewards`. So are those for waiting, which takes some steps with the same replicas, and those for the noise scale,
    which takes some steps of two passes, unless `noise` asks for them.
    """
    missing = []
    estimators = {labels["estimator"] for labels, _ in api.now(f'zoray_run_info{{run="{run}"}}')}
    for path in sorted((ROOT / "k8s" / "monitoring").glob("*.json")):
        for panel in panels(path):
            for _, expression in panel.queries:
                if _OF_SCORES.search(expression) or (_OF_LOSSES if rewards else _OF_REWARDS).search(expression):
                    continue
                if _OF_GROUPS.search(expression) and not (rewards and "backprop" in estimators):
                    continue
                if _OF_WAITING.search(expression) or (_OF_NOISE.search(expression) and not noise):
                    continue
                named = re.findall(r'estimator="(\w+)"', expression)
                if _OF_OTHER_RUNS.search(expression) or not estimators.issuperset(named):
                    continue
                series = api.now(expand(expression, run, window))
                if not any(math.isfinite(value) for _, points in series for _, value in points):
                    missing.append((panel.title, expression))
    return missing


class Span(NamedTuple):
    """A run, with the Unix times between which it had active replicas."""

    run: str
    start: float
    end: float


def span_of(run: str, api: Api) -> Span:
    """Ask Prometheus when a run of the last day was at work. A private run's folder does not have its steps' times."""
    times = f'timestamp(sum(zoray_replicas{{run="{run}", state="active"}}) > 0)[1d:1s]'
    ends = [points[0][1] for end in ("min", "max") for _, points in api.now(f"{end}_over_time({times})")]
    if not ends:
        raise SystemExit(f"Prometheus has not seen a run {run} in the last day. Train it while `zoray monitor` runs.")
    return Span(run, *ends)


def curves(panel: Panel, api: Api, span: Span) -> list[tuple[str, list[tuple[float, float]]]]:
    """Return the legend and the points of each curve of a graph that has a finite value."""
    window = f"{max(20, (span.end - span.start) / 3):.0f}s"
    found = []
    for legend, expression in panel.queries:
        for labels, points in api.over(expand(expression, span.run, window), span.start, span.end):
            name = re.sub(r"\{\{(\w+)\}\}", lambda match, labels=labels: labels.get(match[1], ""), legend)
            if any(math.isfinite(value) for _, value in points):
                found.append((name, points))
    return found


def draw(path: Path, api: Api, spans: Sequence[Span], to: Path) -> None:
    """Draw all graphs of a dashboard, four to a row.

    Raises:
        SystemExit: A graph has data in none of the runs.
    """
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    graphs = [panel for panel in panels(path) if panel.kind == "timeseries"]
    shown = [_span_to_show(panel, api, spans) for panel in graphs]
    if empty := [panel.title for panel, span in zip(graphs, shown, strict=True) if span is None]:
        raise SystemExit(f"None of the runs has data for: {'; '.join(empty)}. Name further runs.")
    rows = math.ceil(len(graphs) / 4)
    figure, axes = plt.subplots(rows, 4, figsize=(20, 2.6 * rows), layout="constrained")
    for axis, panel, span in zip(axes.flat, graphs, shown, strict=False):
        _draw_panel(axis, panel, api, span)
    for axis in axes.flat[len(graphs) :]:
        axis.axis("off")
    figure.suptitle("seconds since the first replica joined", fontsize=11)
    figure.savefig(to, dpi=70, format="png")
    plt.close(figure)


def _span_to_show(panel: Panel, api: Api, spans: Sequence[Span]) -> Span | None:
    with_data = {span: lines for span in spans if (lines := curves(panel, api, span))}
    for span, lines in with_data.items():
        if any(len({value for _, value in points if math.isfinite(value)}) > 1 for _, points in lines):
            return span
    return next(iter(with_data), None)


def _draw_panel(axis: Any, panel: Panel, api: Api, span: Span) -> None:
    for name, points in curves(panel, api, span):
        axis.plot([t - span.start for t, _ in points], [v for _, v in points], label=name, linewidth=1.5)
    if "scaleDistribution" in panel.options.get("custom", {}):
        axis.set_yscale("log")
    unit = panel.options["unit"]
    axis.set_title(f"{panel.title} [{unit}]" if unit in ("s", "bytes") else panel.title, fontsize=10, loc="left")
    axis.set_title(f"run {span.run}", fontsize=9, loc="right", color="#666666")
    axis.set_xlim(0, span.end - span.start)
    axis.grid(alpha=0.3)
    if axis.get_legend_handles_labels()[1]:
        axis.legend(fontsize=7, ncols=2)


def main() -> None:
    """Draw the dashboard of the runs that the command line names."""
    api = Api("http://127.0.0.1:9090")
    spans = [span_of(run, api) for run in sys.argv[1:]]
    board = ROOT / "k8s" / "monitoring" / "zoray-run.json"
    draw(board, api, spans, ROOT / "docs" / "monitoring-run.png")


if __name__ == "__main__":
    main()
