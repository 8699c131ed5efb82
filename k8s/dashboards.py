"""Writes the dashboards of k8s/monitoring with Grafana's Foundation SDK: `python k8s/dashboards.py`.

A run may have had several coordinators, each in a pod of its own. So every query takes the largest value or the sum.
"""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from string import ascii_uppercase
from textwrap import dedent
from typing import Any

from grafana_foundation_sdk.builders import common, dashboard, prometheus, stat, table, timeseries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import common as styles
from grafana_foundation_sdk.models import dashboard as models
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

from actors.metrics.metrics import METRICS

FOLDER = Path(__file__).parent / "monitoring"
DESCRIPTIONS = Path(__file__).with_name("panels.toml")
TITLES = {"zoray-run": "Zoray / one run", "zoray-fleet": "Zoray / all runs"}
SOURCE = models.DataSourceRef("prometheus", "${datasource}")
CHOSEN = 'cluster=~"$cluster",namespace=~"$namespace",run=~"$run"'
EACH_RUN = "cluster, namespace, run"
ACTIVE = ',state="active"'
TAKEOVERS = ',kind="takeovers"'
SLOW = "15m"
"""Window for what each step adds to: a step may take minutes."""

UNITS = {"number": "short", "scientific": "sci", "share": "percentunit", "seconds": "s", "bytes": "bytes"}
"""Grafana's name for each unit of metrics.toml."""

Query = tuple[str, str]
"""A legend and a PromQL expression."""

Panel = stat.Panel | table.Panel | timeseries.Panel

Rows = dict[str, list[Panel]]
"""Panels by the title of their row."""


# Queries


def latest(metric: str, by: str = "run", more: str = "") -> str:
    """The largest value of a metric; `more` are further matchers."""
    return f"max by ({by}) (zoray_{metric}{{{CHOSEN}{more}}})"


def rate(metric: str, by: str = "run") -> str:
    """Increase of a counter per second."""
    return f"sum by ({by}) (rate(zoray_{metric}{{{CHOSEN}}}[{SLOW}]))"


def smooth(metric: str, by: str = "run") -> str:
    """Mean of a gauge over five minutes."""
    return f"max by ({by}) (avg_over_time(zoray_{metric}{{{CHOSEN}}}[5m]))"


def increase(metric: str, by: str = "run", more: str = "") -> str:
    """Increase of a counter since the last point of a graph. The windows overlap, so this counts no events."""
    return f"sum by ({by}) (increase(zoray_{metric}{{{CHOSEN}{more}}}[$__rate_interval]))"


def quantiles(metric: str) -> list[Query]:
    """Median and 95th percentile of a histogram."""
    buckets = rate(f"{metric}_bucket", "le")
    return [(f"{percent}th percentile", f"histogram_quantile(0.{percent}, {buckets})") for percent in (50, 95)]


def progress(by: str = "run") -> str:
    """Return the share of a run that is done."""
    return f"{latest('progress_steps', by)} / {latest('max_steps', by)}"


def batch(by: str) -> str:
    """Return the distinct examples of a step."""
    return latest("step_distinct_examples", by)


def speed(by: str = "run") -> str:
    """Return the distinct examples per second. Gauges follow a scaling at once, unlike a counter's rate."""
    return latest("examples_per_second", by)


def only(estimator: str, expression: str) -> str:
    """An expression by run, for the runs that have this estimator."""
    return f'({expression}) and on (run) zoray_run_info{{{CHOSEN},estimator="{estimator}"}}'


def of_gpus(aggregate: str, metric: str, of_ray: str, factor: float) -> str:
    """Return a metric of GPUs by host. For a run without it, return Ray's series of all machines, times a factor."""
    by_address = f'{aggregate} by (ip) (ray_node_{of_ray}{{cluster=~"$cluster",namespace=~"$namespace"}})'
    return f"{aggregate} by (host) ({latest(metric, 'host, gpu')}) or on () {factor} * {by_address}"


# Panels


def targets(*queries: Query) -> list[Any]:
    """The queries of a panel, named A, B, ..."""
    return [
        prometheus.Dataquery().datasource(SOURCE).ref_id(name).legend_format(legend).expr(expression)
        for name, (legend, expression) in zip(ascii_uppercase, queries, strict=False)
    ]


def number(title: str, expression: str, unit: str = "short", legend: str = "__auto") -> stat.Panel:
    """A panel with one number. Its query is an instant one: over a range, it would show runs that have ended."""
    panel = stat.Panel().title(title).datasource(SOURCE).unit(unit).span(3).height(4)
    panel.reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
    # Grafana's default thresholds would color every value above 80 red.
    panel.color_mode(styles.BigValueColorMode.NONE).graph_mode(styles.BigValueGraphMode.NONE)
    return panel.targets([target.instant() for target in targets((legend, expression))])


def graph(title: str, *queries: Query, unit: str = "short") -> timeseries.Panel:
    """A panel with curves, a third of a row wide."""
    panel = timeseries.Panel().title(title).datasource(SOURCE).unit(unit).span(8).height(8)
    panel.legend(common.VizLegendOptions().show_legend(True))
    return panel.line_width(1).fill_opacity(10).targets(targets(*queries))


def stack(title: str, query: Query, unit: str = "short") -> timeseries.Panel:
    """A graph of the parts of a whole."""
    stacked = common.StackingConfig().mode(styles.StackingMode.NORMAL)
    return graph(title, query, unit=unit).stacking(stacked).fill_opacity(60)


def stairs(title: str, *queries: Query) -> timeseries.Panel:
    """A graph of whole numbers."""
    return graph(title, *queries).line_interpolation(styles.LineInterpolation.STEP_AFTER).decimals(0)


def logarithmic(title: str, *queries: Query, unit: str = "short") -> timeseries.Panel:
    """A graph with a logarithmic axis."""
    scale = common.ScaleDistributionConfig().type(styles.ScaleDistribution.LOG).log(10)
    return graph(title, *queries, unit=unit).scale_distribution(scale)


def plain_panels(row: str) -> list[Panel]:
    """Return the graphs of single metrics that metrics.toml puts into a row."""
    panels: list[Panel] = []
    for metric in METRICS:
        if metric.panel and metric.panel.row == row:
            query = (metric.panel.legend, latest(metric.name, ", ".join(metric.labels) or "run"))
            panels.append(graph(metric.panel.title, query, unit=UNITS[metric.unit]).span(metric.panel.width))
    return panels


def run_table(title: str, labels: str, columns: dict[str, tuple[str, str]]) -> table.Panel:
    """A panel with a line per run.

    Args:
        title: of the panel.
        labels: an expression whose labels are columns. Those that name the run come first, and the others last.
        columns: the unit and the expression of each further column, by its heading.
    """
    panel = table.Panel().title(title).datasource(SOURCE).unit("none").span(24).height(9)
    expressions = [labels, *(expression for _, expression in columns.values())]
    for target in targets(*(("__auto", expression) for expression in expressions)):
        panel.with_target(target.instant().format(PromQueryFormat.TABLE))
    headings = {f"Value #{name}": heading for name, heading in zip(ascii_uppercase[1:], columns, strict=False)}
    order = {name: place for place, name in enumerate(["run", "namespace", "cluster", *headings])}
    tidy = {"excludeByName": {"Time": True, "Value #A": True}, "indexByName": order, "renameByName": headings}
    panel.with_transformation(models.DataTransformerConfig(id_val="merge", options={}))
    panel.with_transformation(models.DataTransformerConfig(id_val="organize", options=tidy))
    for heading, (unit, _) in columns.items():
        panel.override_by_name(heading, [models.DynamicConfigValue("unit", unit)])
    return panel


# Dashboards


def label_variable(label: str, matchers: str, several: bool) -> dashboard.QueryVariable:
    """A menu of a label's values, of which one or `several` can be chosen."""
    variable = dashboard.QueryVariable(label).datasource(SOURCE)
    variable.query(f"label_values(zoray_run_info{{{matchers}}}, {label})")
    variable.refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED).sort(models.VariableSort.ALPHABETICAL_ASC)
    if several:
        variable.multi(True).include_all(True).all_value(".*")
        variable.current(models.VariableOption(text="All", value="$__all"))
    return variable


def board(uid: str, rows: Rows, collapsed: Rows, several_runs: bool) -> dashboard.Dashboard:
    """A dashboard with open rows, then collapsed ones, and a link to the other dashboard."""
    builder = dashboard.Dashboard(TITLES[uid]).uid(uid).tags(["zoray"]).refresh("10s").time("now-1h", "now")
    builder.tooltip(models.DashboardCursorSync.CROSSHAIR)
    default = models.VariableOption(text="default", value="default")  # or Grafana takes the first by name
    builder.with_variable(dashboard.DatasourceVariable("datasource").type("prometheus").current(default))
    builder.with_variable(label_variable("cluster", "", several=True))
    builder.with_variable(label_variable("namespace", 'cluster=~"$cluster"', several=True))
    builder.with_variable(label_variable("run", 'cluster=~"$cluster",namespace=~"$namespace"', several_runs))
    for heading, panels in rows.items():
        builder.with_row(dashboard.Row(heading))
        for panel in panels:
            builder.with_panel(panel)
    for heading, panels in collapsed.items():
        row = dashboard.Row(heading)
        for panel in panels:
            row.with_panel(panel)
        builder.with_row(row)
    (other,) = TITLES.keys() - {uid}
    link = dashboard.DashboardLink(TITLES[other]).type(models.DashboardLinkType.LINK).icon("dashboard")
    kept = "&".join(f"${{{name}:queryparam}}" for name in ("datasource", "cluster", "namespace"))
    return builder.link(link.url(f"/d/{other}?{kept}").keep_time(True))


def as_json(builder: dashboard.Dashboard) -> dict[str, Any]:
    """The dashboard as Grafana reads it, with an id and a description for each panel."""
    content = dict(json.loads(JSONEncoder().encode(builder.build())))
    descriptions = tomllib.loads(DESCRIPTIONS.read_text())
    descriptions |= {metric.panel.title: metric.panel.description for metric in METRICS if metric.panel}
    panels = [panel for outer in content["panels"] for panel in (outer, *outer.get("panels", ()))]
    for panel_id, panel in enumerate(panels, start=1):
        panel["id"] = panel_id
        if panel["type"] != "row":
            panel["description"] = descriptions[panel["title"]]
    return content


def overview_panels() -> list[Panel]:
    """Return the first screen: whether one run works, and whether it learns."""
    absent = 'label_replace(vector(1), "state", "not running", "", "")'
    earlier_release = f'label_replace({latest("run_info")}, "state", "running", "", "")'
    state = f"{latest('run_state', 'state')} or on () {earlier_release} or on () {absent}"
    curves = [
        query
        for name in ("loss", "reward")
        for query in (
            (name, latest(name)),
            (f"{name}, mean of 5 minutes", smooth(name)),
            (f"eval {name}", latest(f"eval_{name}")),
        )
    ]
    return [
        number("State", state, legend="{{state}}").text_mode(styles.BigValueTextMode.NAME),
        number("Since the last commit", f"time() - {latest('last_commit_timestamp_seconds')}", "s"),
        number("Wanted replicas", latest("target_replicas")),
        number("Working replicas", latest("replicas", more=ACTIVE)),
        number("Steps committed", latest("committed_steps"), "none"),
        number("Progress", progress(), "percentunit"),
        number("Time left", latest("remaining_seconds"), "s"),
        number("Last loss or reward", f"{latest('loss')} or {latest('reward')}").decimals(4),
        graph("Loss or reward", *curves).span(12),
        graph("Examples per second", ("examples", speed())).span(12),
    ]


def scaling_panels() -> list[Panel]:
    """Return the panels of what replicas buy: the batch, the waiting and the noise scale."""
    return [
        stairs(
            "Replicas at work",
            ("active", latest("replicas", more=ACTIVE)),
            ("passes in a step", latest("step_passes")),
        ),
        waiting_panel(),
        logarithmic("Useful replicas", ("{{bound}}", latest("useful_replicas", "bound"))),
        logarithmic(
            "Batch and noise scale",
            ("examples in a step", latest("step_examples")),
            ("noise scale, {{bound}}", latest("noise_scale_examples", "bound")),
        ),
        *plain_panels("Scaling"),
    ]


def spsa_panels() -> list[Panel]:
    """The slopes of the zeroth-order estimator."""
    left_out = f"{rate('nonfinite_directions_total')} / {rate('directions_total')}"
    return [
        graph("SPSA: slopes", ("root mean square", only("spsa", latest("projected_gradient_rms")))),
        graph(
            "SPSA: noise and step length",
            ("share of noise, mean of 5 minutes", only("spsa", smooth("gradient_noise_ratio"))),
            ("step factor", only("spsa", latest("step_factor"))),
        ),
        graph("SPSA: directions that are not finite", ("share", only("spsa", left_out)), unit="percentunit"),
    ]


def backprop_panels() -> list[Panel]:
    """Return the panels of the backprop estimator."""
    left_out = f"{rate('nonfinite_directions_total')} / {rate('directions_total')}"
    return [
        graph("Backprop: slopes", ("root mean square", only("backprop", latest("projected_gradient_rms")))),
        stairs("Backprop: outlier passes", ("so far", only("backprop", latest("outlier_passes_total")))),
        graph("Backprop: passes that are not finite", ("share", only("backprop", left_out)), unit="percentunit"),
    ]


def reward_panels() -> list[Panel]:
    """Rewards, and the completions that they are given to."""
    without_reward = f"{rate('failed_rewards_total')} / {rate('answers_total')}"
    return [
        graph(
            "Reward",
            ("training", latest("reward")),
            ("training, mean of 5 minutes", smooth("reward")),
            ("held-out", latest("eval_reward")),
            ("standard deviation", latest("reward_spread")),
        ),
        logarithmic(
            "Completions",
            ("completions per second", rate("answers_total")),
            ("tokens per second", rate("answer_tokens_total")),
        ),
        graph("Completions without a reward", ("share", without_reward), unit="percentunit"),
        graph("Each reward function", ("{{function}}", latest("function_reward", "function"))),
        graph(
            "Wasted samples",
            ("groups without a signal", latest("groups_without_signal_ratio")),
            ("completions that were cut", latest("cut_completions_ratio")),
            unit="percentunit",
        ),
        logarithmic("Length and entropy", ("tokens", latest("completion_tokens")), ("nats a token", latest("entropy"))),
        graph("Episodes", ("turns", latest("episode_turns")), ("tool calls", latest("episode_tool_calls"))),
        graph(
            "Faults in an episode",
            ("tool errors", latest("episode_tool_errors")),
            ("cut replies", latest("episode_cut_replies")),
        ),
        *plain_panels("Rewards"),
        graph("Best and worst completion", ("{{rank}}", latest("sample_reward", "rank"))),
    ]


def site_panels() -> list[Panel]:
    """Return the panels of a run with sites."""
    return [
        stairs("Sites: replicas", ("{{site}}", latest("site_replicas", "site"))),
        *plain_panels("Sites"),
    ]


def guest_panels() -> list[Panel]:
    """Return the panels of the machines that have joined through the run's store."""
    return [
        stairs("Guests: replicas", ("{{guest}}", latest("guest_replicas", "guest", ACTIVE))).span(12),
        graph("Guests: passes per second", ("{{guest}}", rate("guest_passes_total", "guest"))).span(12),
    ]


def speed_panels() -> list[Panel]:
    """Time, bytes and memory."""
    phases = rate("step_phase_seconds_total", "run, phase")
    steps = rate("step_duration_seconds_count", "run")
    by_phase = ("{{phase}}", f"{phases} / ignoring (phase) group_left () {steps}")
    return [
        stack("Time of a step, per replica", by_phase, unit="s"),
        graph("Duration of a step", *quantiles("step_duration_seconds"), unit="s"),
        graph("Writing a commit", *quantiles("ledger_append_seconds"), unit="s"),
        logarithmic(
            "Throughput",
            ("tokens per second", rate("tokens_total")),
            ("directions per second", rate("directions_total")),
        ),
        logarithmic(
            "Bytes per second",
            ("between replicas, {{flow}}", rate("exchanged_bytes_total", "flow")),
            ("inside replicas", rate("gathered_bytes_total")),
            ("inside pipelines", rate("activation_bytes_total")),
            ("data-parallel training", rate("data_parallel_bytes_total")),
            unit="Bps",
        ),
        graph(
            "Memory",
            ("{{replica}} {{kind}}", latest("replica_memory_bytes", "replica, kind")),
            ("coordinator", latest("coordinator_memory_bytes")),
            unit="bytes",
        ),
        *plain_panels("Speed and memory"),
    ]


def waiting_panel() -> timeseries.Panel:
    """Return the graph of waiting. While a delay is advised, a second curve names it in the legend."""
    waiting = latest("waiting_ratio")
    advice = [
        (f"a new run with delay: {delay} would wait less", f"{waiting} and {latest('advised_delay')} == {delay}")
        for delay in (1, 2)
    ]
    return graph("Waiting", ("share of the replicas' time in recent steps", waiting), *advice, unit="percentunit")


def fault_panels() -> list[Panel]:
    """Replicas, coordinators, and what goes wrong with them."""
    host_memory = latest("host_memory_bytes", "host, kind", ',kind!="peak"')
    utilization = of_gpus("avg", "gpu_utilization_ratio", "gpus_utilization", 0.01)
    gpu_memory = of_gpus("sum", "gpu_memory_bytes", "gram_used", 1 << 20)
    by_use = latest("machine_seconds", "use")
    return [
        stairs("Replicas", ("{{state}}", latest("replicas", "state")), ("wanted", latest("target_replicas"))).span(6),
        stairs("Replicas joined and lost", ("{{event}} so far", latest("replica_events_total", "event"))).span(6),
        stairs(
            "Stuck replicas, and machines left out",
            ("{{replica}} on {{host}} is stuck", latest("replica_stuck", "replica, host")),
            ("{{host}} is left out", latest("machine_left_out", "host")),
            ("{{machine}} {{gpu}} is faulty", latest("device_faulty", "machine, gpu")),
        ).span(6),
        graph("Replica lag", ("{{replica}}", latest("replica_lag_steps", "replica"))).span(6),
        stairs("Takeovers so far", ("takeovers", latest("faults_total", more=TAKEOVERS))),
        stairs(
            "Checks so far",
            ("passes repeated", latest("checks_total")),
            ("steps done again", latest("steps_redone_total")),
            ("{{kind}}", latest("faults_total", "kind", ',kind=~"wrong_slopes|undecided|diverged"')),
        ),
        stairs(
            "Faults so far",
            ("{{kind}}", latest("faults_total", "kind")),
            ("skipped steps", latest("skipped_steps_total")),
        ),
        *plain_panels("Replicas and faults"),
        graph("Memory by host", ("{{host}} {{kind}}", host_memory), unit="bytes").span(6),
        graph("GPU utilization by host", ("{{host}}{{ip}}", utilization), unit="percentunit").span(6),
        graph("GPU memory by host", ("{{host}}{{ip}}", gpu_memory), unit="bytes").span(6),
        stack("Machine-hours", ("{{use}}", f"{by_use} / 3600")).span(12),
        stack("Shares of the machine time", ("{{use}}", f"{by_use} / scalar(sum({by_use}))"), "percentunit").span(12),
    ]


def run() -> dict[str, Any]:
    """The dashboard of one run."""
    rows = {"Overview": overview_panels(), "Replicas and faults": fault_panels(), "Speed and memory": speed_panels()}
    collapsed = {
        "Scores, learning rate and privacy": plain_panels("Scores, learning rate and privacy"),
        "Scaling": scaling_panels(),
        "Estimator: SPSA": spsa_panels(),
        "Estimator: backprop": backprop_panels(),
        "Rewards": reward_panels(),
        "Sites": site_panels(),
        "Guests": guest_panels(),
    }
    builder = board("zoray-run", rows, collapsed, several_runs=False)
    lost = increase("replica_events_total", more=',event="lost"')
    takeovers = f"zoray_faults_total{{{CHOSEN}{TAKEOVERS}}}"
    before = f"max_over_time({takeovers}[10m] offset $__rate_interval)"
    marks = (
        ("replica lost", "orange", f"{lost} > 0"),
        ("takeover", "red", f"max by (run) ({takeovers}) > max by (run) ({before})"),
    )
    for name, color, expression in marks:
        builder.annotation(dashboard.AnnotationQuery().name(name).datasource(SOURCE).icon_color(color).expr(expression))
    content = as_json(builder)
    for mark in content["annotations"]["list"]:
        mark["titleFormat"] = mark["name"]  # an option of Prometheus' data source, which the SDK lacks
    return content


def fleet() -> dict[str, Any]:
    """The dashboard of all runs."""
    since_commit = f"time() - {latest('last_commit_timestamp_seconds', EACH_RUN)}"
    active = latest("replicas", EACH_RUN, ACTIVE)
    tokens = rate("tokens_total", EACH_RUN)
    by_kind = latest("faults_total", f"{EACH_RUN}, kind")
    failures = f"max by ({EACH_RUN}) (max_over_time(zoray_failure_timestamp_seconds{{{CHOSEN}}}[1h]))"
    name = "{{namespace}} {{run}}"
    columns = {
        "step": ("none", latest("committed_steps", EACH_RUN)),
        "done": ("percentunit", progress(EACH_RUN)),
        "batch": ("none", batch(EACH_RUN)),
        "loss": ("none", latest("loss", EACH_RUN)),
        "held-out loss": ("none", latest("eval_loss", EACH_RUN)),
        "reward": ("none", latest("reward", EACH_RUN)),
        "held-out reward": ("none", latest("eval_reward", EACH_RUN)),
        "replicas": ("none", active),
        "wanted": ("none", latest("target_replicas", EACH_RUN)),
        "can use": ("short", latest("useful_replicas", EACH_RUN)),
        "machine-hours": ("short", f"sum by ({EACH_RUN}) ({latest('machine_seconds', EACH_RUN + ', use')}) / 3600"),
        "goodput": ("percentunit", latest("goodput_ratio", EACH_RUN)),
        "waiting": ("percentunit", latest("waiting_ratio", EACH_RUN)),
        "takeovers": ("none", latest("faults_total", EACH_RUN, TAKEOVERS)),
        "checks": ("none", latest("checks_total", EACH_RUN)),
        "left": ("s", latest("remaining_seconds", EACH_RUN)),
        "since the last commit": ("s", since_commit),
    }
    runs = run_table("Runs", latest("run_info", f"{EACH_RUN}, model, estimator, version"), columns)
    row = "var-run=${__value.raw}&var-namespace=${__data.fields.namespace}&var-cluster=${__data.fields.cluster}"
    url = f"/d/zoray-run?{row}&${{datasource:queryparam}}&${{__url_time_range}}"
    runs.override_by_name("run", [models.DynamicConfigValue("links", [{"title": "Open this run", "url": url}])])
    rows: Rows = {
        "Overview": [
            number("Runs in progress", f"count({latest('run_info', EACH_RUN)}) or vector(0)").span(4),
            number("Working replicas", f"sum({active}) or vector(0)").span(4),
            number("Tokens per second", f"sum({tokens})").span(4),
            number("Runs without a commit for 15 minutes", f"count({since_commit} > 900) or vector(0)").span(6),
            number("Runs that failed in the last hour", f"count({failures}) or vector(0)").span(6),
            runs,
        ],
        "Replicas and faults": [
            stairs("Working replicas", (name, active)),
            stairs("Takeovers so far", (name, latest("faults_total", EACH_RUN, TAKEOVERS))),
            stairs("Faults so far", (name, f"sum by ({EACH_RUN}) ({by_kind})")),
        ],
        "Learning and speed": [
            graph("Progress", (name, progress(EACH_RUN)), unit="percentunit"),
            graph("Loss, mean of 5 minutes", (name, smooth("loss", EACH_RUN))),
            graph("Held-out loss", (name, latest("eval_loss", EACH_RUN))),
            graph("Examples per second", (name, speed(EACH_RUN))),
            graph("Tokens per second", (name, tokens)),
            stairs("Examples in a step", (name, batch(EACH_RUN))),
        ],
    }
    rewards: list[Panel] = [
        graph("Reward, mean of 5 minutes", (name, smooth("reward", EACH_RUN))).span(12),
        graph("Held-out reward", (name, latest("eval_reward", EACH_RUN))).span(12),
    ]
    return as_json(board("zoray-fleet", rows, {"Rewards": rewards}, several_runs=True))


def plain_rules() -> str:
    """Return the PrometheusRule as a rule file, for a Prometheus without the operator."""
    _, groups = (FOLDER / "prometheusrule.yaml").read_text().split("\nspec:\n")
    return f"# For `rule_files`. `python k8s/dashboards.py` writes this from prometheusrule.yaml.\n{dedent(groups)}"


if __name__ == "__main__":
    for content in (run(), fleet()):
        (FOLDER / f"{content['uid']}.json").write_text(json.dumps(content, indent=2) + "\n")
    (FOLDER / "rules.yaml").write_text(plain_rules())
