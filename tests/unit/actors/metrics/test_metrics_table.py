"""One entry of metrics.toml reaches Prometheus, the trackers, the page, Grafana and the manual."""

import json
import math
import runpy
from dataclasses import replace

import pytest

from actors.metrics.exporter import Exporter
from actors.metrics.journal import Journal
from actors.metrics.metrics import METRICS, Declared, Panel
from actors.metrics.page.data import run_data
from actors.metrics.record import RecordReader
from actors.metrics.status import RunStatus
from actors.metrics.trackers import Trackers
from docs import metrics as manual
from launch.stored.code import Outline
from launch.stored.summary import stored_status
from tests.support.journal import CONFIG, journal_of, record
from tests.support.paths import ROOT
from zoray.run.folder import RunFolder

NEW = Declared(
    "step_tokens",
    "Tokens of the last step.",
    column="tokens",
    tracker="train/step_tokens",
    chart="Tokens",
    panel=Panel("Speed and memory", "Tokens in a step", "tokens", "Of the last step."),
)


@pytest.fixture
def declared():
    METRICS.append(NEW)
    yield
    METRICS.remove(NEW)


def after_a_step(journal):
    journal.begin(0, "", tokens=48)
    journal.report(record(epsilons=(0.5,)) if journal.progress.hides_times else record())
    journal.close()
    return journal


def exported(journal):
    families = journal.exporter.registry.collect()
    return {sample.name: sample.value for family in families for sample in family.samples}


def test_an_entry_is_all_that_a_column_needs(declared, tmp_path, monkeypatch):
    logged = {}
    monkeypatch.setattr(Trackers, "_log", lambda self, step, values: logged.update(values))
    journal = after_a_step(journal_of(tmp_path))
    assert exported(journal)["zoray_step_tokens"] == logged["train/step_tokens"] == 48
    page = run_data(RecordReader(journal.folder), RunStatus("r", "running", 1, (), journal.progress, {}), [], False)
    assert page["steps"]["tokens"] == [48] and page["charts"][-1]["title"] == "Tokens"
    assert "| `zoray_step_tokens` | gauge |" in manual.markdown()
    assert "zoray_step_tokens{" in json.dumps(runpy.run_path(ROOT / "k8s" / "dashboards.py")["run"]())


def test_a_private_run_reports_only_what_the_table_allows(tmp_path):
    (tmp_path / "metrics").mkdir()
    folder = RunFolder(tmp_path)
    journal = after_a_step(Journal(folder, Exporter("r", "m", 10), 10, Trackers(CONFIG, folder), private=True))
    hidden = [metric for metric in METRICS if not metric.with_privacy]
    values = exported(journal)
    assert values["zoray_privacy_epsilon"] == 0.5
    assert not [name for name in values if values[name] and name[6:].removesuffix("_sum") in {m.name for m in hidden}]
    assert all(math.isnan(folder.last("steps").get(metric.column, math.nan)) for metric in hidden)


def test_each_panel_is_on_the_dashboard():
    dashboard = (ROOT / "k8s" / "monitoring" / "zoray-run.json").read_text()
    assert all(json.dumps(metric.panel.description) in dashboard for metric in METRICS if metric.panel)


def test_a_stored_run_has_the_figures_that_it_had_live(tmp_path):
    journal = journal_of(tmp_path)
    journal.exchanged(sent=7, received=9)
    journal.gathered(1000)
    live = after_a_step(journal).progress
    stored = stored_status(journal.folder, Outline.of(CONFIG)).progress
    only_live = ("activity", "hides_times", "split", "tokens_per_second", "replica_steps", "curve", "machine_seconds")
    assert replace(stored, **{name: getattr(live, name) for name in only_live}) == live
