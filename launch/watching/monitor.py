"""`zoray monitor`: the pages of the runs, with Prometheus and Grafana if they are installed.

Those two use the rules and dashboards of k8s/monitoring. All their files are in `<output_dir>/.monitor`.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from aiohttp import web

from launch.terminal.console import plain_console
from launch.watching.distant import DistantPages
from launch.watching.page_server import serving
from launch.watching.pages import Pages
from zoray.errors import ResourceError
from zoray.run.folder import RunFolder
from zoray.run_file.yaml12 import dump_manifests, parse_all
from zoray.system import direct_http
from zoray.system.deleting import start_of
from zoray.system.files import local_or

SHIPPED = Path(__file__).with_name("monitoring")
"""The rules and dashboards: k8s/monitoring of a checkout, a copy of it in an installed package."""

_UNUSED_APPS = ("lokiexplore", "pyroscope", "exploretraces", "metricsdrilldown")

_PACKAGED_PLUGINS = "/var/lib/grafana/plugins-bundled"
"""Where the deb and rpm packages move the bundled plugins. From Grafana 13.2 on, Prometheus' data source is one."""


def monitor(
    output_dir: str, port: int, grafana_port: int, interval: float, page_port: int = 0, address: str | None = None
) -> None:
    """Watch the runs below a folder, or those that were submitted to the head at `address`, until Ctrl-C.

    Args:
        port, grafana_port, page_port: Ports of the servers, which listen on this machine only.
        interval: Seconds between two scrapes.

    Raises:
        ResourceError: The port of the pages is taken, or the head does not reply.
    """
    runs = RunFolder.at(output_dir).address
    say = plain_console().print
    folder = Path(local_or(runs, "runs"), ".monitor").absolute()
    # The end of the terminal, or of a job, is like Ctrl-C.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: sys.exit(0))
    with suppress(KeyboardInterrupt), ExitStack() as cleanup:
        if address:
            distant = DistantPages(address)
            url = cleanup.enter_context(serving(distant.load, page_port, [web.get("/metrics", distant.metrics)]))
            update_targets = partial(_write_distant_targets, folder, distant, url, address)
        else:
            url = cleanup.enter_context(serving(Pages(runs).load, page_port))
            update_targets = partial(write_targets, folder, runs)
        servers = _start_servers(cleanup, folder, port, grafana_port, interval)
        say(f"Pages       {url}")
        shown = None
        while True:
            if servers and (names := update_targets()) != shown:
                say(f"runs        {', '.join(names) or f'none in progress in {address or runs}'}")
                shown = names
            for server in tuple(servers):
                try:
                    server.check()
                except ResourceError as error:
                    say(f"warning: {error.what} ({error.where}). The pages go on without it")
                    servers.remove(server)
            time.sleep(1.0)


def _start_servers(cleanup: ExitStack, folder: Path, port: int, grafana_port: int, interval: float) -> list[Server]:
    """Start Prometheus and Grafana as far as that is possible, and say where they are or why not."""
    say = plain_console().print
    url = f"http://127.0.0.1:{port}"
    try:
        command = [find_prometheus(), "--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"]
        write_settings(folder, url, interval)
        prometheus = Server("prometheus", [*command, f"--web.listen-address=127.0.0.1:{port}"], folder)
        cleanup.callback(prometheus.end)
        prometheus.wait_until_ready(f"{url}/-/ready")
    except (ResourceError, OSError) as error:
        say(f"Prometheus  not started: {getattr(error, 'what', error)}")
        return []
    say(f"Prometheus  {url}/graph?g0.expr=zoray_loss&g0.tab=0")
    if (program := find_grafana()) is None:
        say("Grafana     not installed; docs/monitoring.md says how to use the dashboards elsewhere")
        return [prometheus]
    grafana = Server("grafana", program, folder, grafana_settings(folder, grafana_port))
    cleanup.callback(grafana.end)
    say(f"Grafana     http://127.0.0.1:{grafana_port}/d/zoray-fleet, ready in a few seconds")
    return [prometheus, grafana]


class Server:
    """A process that runs until `end`; its output goes to a log in its folder."""

    def __init__(self, name: str, command: list[str], folder: Path, environment: dict[str, str] | None = None) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        with self.log.open("wb") as log:
            # In a session of its own, because Ctrl-C is for this command, which ends its servers in order.
            self._process = subprocess.Popen(
                command,
                cwd=folder,
                env={**os.environ, **(environment or {})},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def check(self) -> None:
        """Raise a `ResourceError`, with the last line of its log, if the process has ended."""
        status = self._process.poll()
        if status is not None:
            last_line = (self.log.read_text(errors="replace").strip() or "nothing").splitlines()[-1]
            raise ResourceError(f"{self.name} has ended with status {status}: {last_line}", where=str(self.log))

    def wait_until_ready(self, url: str) -> None:
        """Wait until the process replies at `url`, and raise a `ResourceError` if it ends instead."""
        while True:
            self.check()
            with suppress(OSError):
                direct_http.request("GET", url, timeout=5.0)
                return
            time.sleep(0.1)

    def end(self) -> None:
        """End the process, and wait for it."""
        self._process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(10.0)
        self._process.kill()
        self._process.wait()


def write_settings(folder: Path, url: str, interval: float) -> None:
    """Write the rules, the configuration of Prometheus at `url`, and what Grafana is to show."""
    every = f"{max(1, round(1000 * interval))}ms"
    provider = {"name": "Zoray", "folder": "Zoray", "type": "file", "options": {"path": str(SHIPPED)}}
    source = {
        "name": "Prometheus",
        "uid": "zoray-prometheus",
        "type": "prometheus",
        "access": "proxy",
        "url": url,
        "isDefault": True,
        "jsonData": {"timeInterval": every},
    }
    files = {
        "rules.yaml": parse_all((SHIPPED / "rules.yaml").read_text())[0],
        "prometheus.yml": {
            "global": {"scrape_interval": every, "scrape_timeout": every, "evaluation_interval": every},
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{"job_name": "zoray", "file_sd_configs": [{"files": ["targets.json"]}]}],
        },
        "provisioning/datasources/zoray.yaml": {"apiVersion": 1, "datasources": [source]},
        "provisioning/dashboards/zoray.yaml": {"apiVersion": 1, "providers": [provider]},
    }
    is_own = b"job_name: zoray" in (start_of(folder / "prometheus.yml") or b"")
    if not is_own and any(folder.glob("*")):
        raise ResourceError(f"{folder} has files that Zoray has not written: move them away.")
    for name, content in sorted(files.items()):  # prometheus.yml first, which marks the folder
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(dump_manifests([content]))


def write_targets(folder: Path, runs: Path | str) -> list[str]:
    """Tell Prometheus of the runs in progress below a folder. Return their names."""
    urls = {
        run.name: run.read_state().get("metrics_url") for run in RunFolder.all(str(runs)) if run.store.in_progress()
    }
    targets = {name: urlsplit(url).netloc for name, url in urls.items() if url}
    labels = {"cluster": "local", "namespace": Path(runs).name}
    _write_groups(folder, [{"targets": [target], "labels": labels} for target in targets.values()])
    return list(targets)


def _write_distant_targets(folder: Path, distant: DistantPages, url: str, cluster: str) -> list[str]:
    """Tell Prometheus of a head's runs in progress, whose metrics the server at `url` passes on. Return their names."""
    names = distant.running()
    labels = [{"cluster": cluster, "instance": name, "__param_run": name} for name in names]
    _write_groups(folder, [{"targets": [urlsplit(url).netloc], "labels": of_run} for of_run in labels])
    return names


def _write_groups(folder: Path, groups: list[dict[str, object]]) -> None:
    content = json.dumps(groups)
    path = folder / "targets.json"
    if not path.exists() or path.read_text() != content:
        # Renamed, because Prometheus reads the file as soon as it changes.
        temporary = path.with_suffix(".tmp")
        temporary.write_text(content)
        temporary.replace(path)


def find_prometheus() -> str:
    """Return the path of the program, or raise a `ResourceError` if it is not installed."""
    program = shutil.which("prometheus")
    if program is None:
        advice = "`apt-get install prometheus` or `brew install prometheus`; `zoray watch` and `plot` work without it"
        raise ResourceError("There is no program `prometheus` on the PATH.", advice=advice)
    return program


def find_grafana() -> list[str] | None:
    """Return the command that starts Grafana's server, or None if it is not installed."""
    program = shutil.which("grafana")
    if program is None:
        return None
    beside = Path(program).resolve().parent.parent
    homes = (beside / "share" / "grafana", beside, Path("/usr/share/grafana"))
    home = next((home for home in homes if (home / "conf" / "defaults.ini").is_file()), None)
    if home is None:
        return None
    # In the deb and rpm packages, the program on the PATH is a wrapper. It adds a file that users may not read.
    return [shutil.which(home / "bin" / "grafana") or program, "server", "--homepath", str(home)]


def grafana_settings(folder: Path, port: int) -> dict[str, str]:
    """Return the environment variables of Grafana: everybody on this machine may look, and nobody can log in."""
    settings = {
        "GF_PATHS_PLUGINS": str(folder / "grafana" / "plugins"),
        # An update unloads a bundled plugin before it finds that it may not replace it.
        "GF_PLUGINS_PREINSTALL_AUTO_UPDATE": "false",
        # Otherwise Grafana reports its use, and downloads apps that no dashboard needs.
        "GF_ANALYTICS_REPORTING_ENABLED": "false",
        "GF_ANALYTICS_CHECK_FOR_UPDATES": "false",
        "GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES": "false",
        "GF_PLUGINS_DISABLE_PLUGINS": ",".join(f"grafana-{name}-app" for name in _UNUSED_APPS),
        "GF_PATHS_PROVISIONING": str(folder / "provisioning"),
        "GF_PATHS_DATA": str(folder / "grafana"),
        "GF_PATHS_LOGS": str(folder / "grafana"),
        "GF_SERVER_HTTP_ADDR": "127.0.0.1",
        "GF_SERVER_HTTP_PORT": str(port),
        "GF_AUTH_ANONYMOUS_ENABLED": "true",
        "GF_AUTH_ANONYMOUS_ORG_ROLE": "Viewer",
        # Its database may have the password `admin` from an earlier start, which no setting replaces.
        "GF_AUTH_BASIC_ENABLED": "false",
        "GF_AUTH_DISABLE_LOGIN_FORM": "true",
    }
    if os.path.isdir(_PACKAGED_PLUGINS):
        settings["GF_PATHS_BUNDLED_PLUGINS"] = _PACKAGED_PLUGINS
    return settings
