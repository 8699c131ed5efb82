"""`zoray monitor`: the files and processes of Prometheus and Grafana."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.parse import urljoin
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml

from launch.watching import monitor
from launch.watching.monitor import SHIPPED, Server, find_prometheus, write_settings, write_targets
from tests.support.paths import ROOT
from tests.support.run_builder import write_config
from zoray.errors import ResourceError
from zoray.ledger.store.folder_lock import FolderLock
from zoray.run.folder import RunFolder
from zoray.run_file.load import load


def test_the_package_has_the_files_of_the_checkout() -> None:
    assert SHIPPED.resolve() == ROOT / "k8s" / "monitoring"
    patterns = re.search(r"^launch = (\[.*\])", (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    assert patterns is not None
    packed = {path.name for pattern in json.loads(patterns[1]) for path in (ROOT / "launch").glob(pattern)}
    assert {"zoray-run.json", "zoray-fleet.json", "rules.yaml"} <= packed


def test_runs_in_progress_are_found_and_others_are_not(tmp_path: Path) -> None:
    config, runs, site = load(write_config(tmp_path)), tmp_path / "runs", tmp_path / "site"
    write_settings(site, "http://127.0.0.1:9099", 2.5)
    assert write_targets(site, runs) == []
    folders = {name: RunFolder.create(config.model_copy(update={"run_name": name}), name) for name in ("a", "b", "c")}
    for name, state in (("a", "running"), ("b", "done"), ("c", "running")):
        folders[name].write_state({"state": state, "metrics_url": "http://192.0.2.1:77/metrics"})
    with FolderLock(folders["a"].path), FolderLock(folders["b"].path):
        assert write_targets(site, runs) == ["a"]
        (group,) = json.loads((site / "targets.json").read_text())
        assert group == {"targets": ["192.0.2.1:77"], "labels": {"cluster": "local", "namespace": "runs"}}
    assert write_targets(site, runs) == []
    (source,) = yaml.safe_load((site / "provisioning/datasources/zoray.yaml").read_text())["datasources"]
    assert source["url"] == "http://127.0.0.1:9099" and source["jsonData"]["timeInterval"] == "2500ms"


def test_without_prometheus_it_is_said_how_to_get_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ResourceError) as caught:
        find_prometheus()
    assert caught.value.advice is not None and "apt-get install prometheus" in caught.value.advice


def test_a_server_that_ends_by_itself_is_said_with_its_last_words(tmp_path: Path) -> None:
    server = Server("server", [sys.executable, "-c", "import sys; sys.exit('port 9090 is taken')"], tmp_path)
    with pytest.raises(ResourceError, match="status 1: port 9090 is taken"):
        server.wait_until_ready("http://127.0.0.1:1")
    server.end()


def test_a_packages_grafana_starts_without_its_wrapper_and_prometheus_outlives_it(tmp_path, monkeypatch, capsys):
    programs = {
        "sbin/prometheus": "exec /bin/sleep 600",
        "sbin/grafana": "echo wrapper; exit 1",
        "share/grafana/bin/grafana": "echo updates: $GF_PLUGINS_PREINSTALL_AUTO_UPDATE; exit 1",
        "share/grafana/conf/defaults.ini": "",
    }
    for name, text in programs.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    printed = []

    def interrupt_a_round_after_the_warning(seconds: float) -> None:
        if printed and "warning" in printed[-1]:
            raise KeyboardInterrupt
        printed.append(capsys.readouterr().out)

    monkeypatch.setenv("PATH", str(tmp_path / "sbin"))
    monkeypatch.setattr(Server, "wait_until_ready", lambda *_: None)
    monkeypatch.setattr(monitor.signal, "signal", lambda *_: None)
    monkeypatch.setattr(monitor, "time", SimpleNamespace(sleep=interrupt_a_round_after_the_warning))
    monitor.monitor(str(tmp_path / "runs"), 1, 2, 1.0)
    assert "updates: false" in printed[-1] and not capsys.readouterr().out


def test_nobody_can_log_in_to_grafana(tmp_path):
    settings = monitor.grafana_settings(tmp_path, 1)
    assert (settings["GF_AUTH_BASIC_ENABLED"], settings["GF_AUTH_DISABLE_LOGIN_FORM"]) == ("false", "true")
    assert settings["GF_AUTH_ANONYMOUS_ORG_ROLE"] == "Viewer"


def test_the_pages_need_no_other_program(tmp_path, monkeypatch, capsys):
    replies = []

    def look_and_interrupt(seconds: float) -> None:
        (url,) = re.findall(r"http://\S+", capsys.readouterr().out)
        replies.append(json.load(build_opener(ProxyHandler({})).open(f"{url}page.json")))
        with pytest.raises(HTTPError, match="403"):
            build_opener(ProxyHandler({})).open(urljoin(url, "/page.json"))
        raise KeyboardInterrupt

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(monitor.signal, "signal", lambda *_: None)
    monkeypatch.setattr(monitor, "time", SimpleNamespace(sleep=look_and_interrupt))
    monitor.monitor(str(tmp_path / "runs"), 1, 2, 1.0)
    assert replies == [{"listing": []}] and not (tmp_path / "runs").exists()
