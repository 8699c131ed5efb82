"""Headless Chromium, for the tests and the benchmark of a run's page."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

TIMEOUT_MS = 120_000

_OFFLINE = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def find() -> str:
    """Return the browser on the PATH. As root, install Debian's if there is none; otherwise skip the test."""
    for name in ("chromium", "google-chrome", "chromium-browser"):
        if program := shutil.which(name):
            return program
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        pytest.skip("there is no Chromium on the PATH")
    apt = ["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=200"]
    for words in (["update"], ["install", "--yes", "--no-install-recommends", "chromium"]):
        subprocess.run([*apt, *words], check=True, env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"})
    return "/usr/bin/chromium"


@contextmanager
def chromium() -> Iterator[Browser]:
    """Yield a browser that reaches nothing but 127.0.0.1."""
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as driver, driver.chromium.launch(executable_path=find(), args=_OFFLINE) as browser:
        yield browser


@contextmanager
def opened(browser: Browser, url: str, width: int = 1280, **options: Any) -> Iterator[Page]:
    """Yield a page once it is drawn. Its scripts must not fail, and it must only read, and only from its own place."""
    faults = []
    requests = []
    with browser.new_page(viewport={"width": width, "height": 720}, **options) as page:
        page.set_default_timeout(TIMEOUT_MS)
        page.on("pageerror", lambda error: faults.append(error))
        page.on("console", lambda line: faults.extend([line.text] * ("Content Security Policy" in line.text)))
        page.on("request", lambda request: requests.append((request.method, request.url.rpartition("/")[0])))
        page.goto(url)
        page.wait_for_selector("h1")
        assert not faults, faults
        yield page
    assert not faults, faults
    assert set(requests) == {("GET", url.rpartition("/")[0])}
