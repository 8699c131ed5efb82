"""A command in this process, and a head for it to talk to."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from launch.cli import main
from launch.kubernetes import templates
from tests.support.cli import Said, Zoray
from tests.support.job_server import Head


@pytest.fixture(scope="package", autouse=True)
def _templates_parsed_once() -> Iterator[None]:
    """`read_template` copies what it has parsed, so the tests can share that."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(templates, "parse_all", cache(templates.parse_all))
        yield


@pytest.fixture
def zoray(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Zoray:
    """`zoray(word, ...)`: run the command in this process, in an empty folder."""
    # Set first, so that what --debug sets is taken back.
    monkeypatch.setenv("ZORAY_DEBUG", "")
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")

    def run(*words: str) -> Said:
        monkeypatch.setattr(sys, "argv", ["zoray", *words])
        capsys.readouterr()
        try:
            main()
            status: Any = 0
        except SystemExit as ended:
            status = ended.code
        said = capsys.readouterr()
        return Said(int(status or 0), said.out, said.err)

    return run


@pytest.fixture
def head() -> Iterator[Head]:
    with Head() as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
