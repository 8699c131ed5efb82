"""What can be checked of the guides to clusters without one. tests/cluster and tests/kubernetes run their commands."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml
from ray.scripts.scripts import cli as ray

from benchmarks.support.dashboards import panels
from launch.cli import app
from tests.support.commands import shell
from tests.support.manual import DOCS, README, guide_commands, readme_commands, sections, table_rows
from tests.support.paths import ROOT
from tests.support.tutorial_folder import write_tutorial_folder

KUBERNETES = DOCS / "kubernetes.md"


def calls_of(program: str, page: Path) -> list[list[str]]:
    """Return the arguments of each call of a program in a guide."""
    lines = [command for command, _ in guide_commands(page)]
    return [shlex.split(call) for line in lines for call in re.findall(rf"(?:^|-- ){program} ([^|>&#]*)", line)]


@pytest.mark.parametrize("guide", ["chats.md", "cluster.md", "spot.md", "kubernetes.md"])
def test_every_command_of_zoray_and_ray_parses(guide: str) -> None:
    commands: Any = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    calls = calls_of("zoray", DOCS / guide)
    assert len(calls) >= 4
    for name, *arguments in calls:
        overrides = commands[name].make_context(name, arguments).params.get("overrides") or ()
        # A command that takes overrides takes an unknown option for one.
        assert not [override for override in overrides if override.startswith("-")]
    for name, *arguments in calls_of("ray", DOCS / guide):
        ray.commands[name].make_context(name, arguments)


def test_the_guide_to_chats_has_fewer_than_1500_words_with_its_code() -> None:
    assert len((DOCS / "chats.md").read_text("utf-8").split()) < 1500


def test_the_readmes_commands_for_a_cluster_are_those_of_the_guide() -> None:
    on_cluster = [shlex.split(command)[1:] for command in readme_commands() if "--address" in command]
    assert on_cluster
    assert [call for call in on_cluster if call not in calls_of("zoray", DOCS / "cluster.md")] == []


def test_the_readmes_commands_for_kubernetes_parse() -> None:
    commands: Any = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    calls = {name: arguments for name, *arguments in calls_of("zoray", README)}
    for name in ("upload", "render"):
        overrides = commands[name].make_context(name, calls[name]).params["overrides"] or ()
        assert not [override for override in overrides if override.startswith("-")]


def test_the_panels_that_the_guide_names_exist() -> None:
    _, *rows = table_rows(sections(KUBERNETES)["Prometheus and Grafana"])
    assert rows
    assert {title for _, title in rows} <= {panel.title for panel in panels() if panel.is_open}


@pytest.mark.slow
def test_kubectl_is_given_the_names_of_the_rendered_objects(tmp_path: Path) -> None:
    write_tutorial_folder(tmp_path)
    lines = [command for command, _ in guide_commands(KUBERNETES)]
    (render,) = [line for line in lines if line.startswith("zoray render")]
    shell(render, tmp_path)
    manifests = [manifest for manifest in yaml.safe_load_all((tmp_path / render.split()[-1]).read_text()) if manifest]
    rendered = {f"{manifest['kind'].lower()}/{manifest['metadata']['name']}" for manifest in manifests}
    named = set(re.findall(r"\b(?:job|deployment)/[\w-]+", "\n".join(lines)))
    assert len(named) == 2
    assert named <= rendered
    assert {manifest["metadata"]["namespace"] for manifest in manifests} == {"zoray"}
    paths = re.findall(r"\.\./(k8s/[\w./]*\w)", KUBERNETES.read_text("utf-8"))
    assert paths and all((ROOT / path).exists() for path in paths)
