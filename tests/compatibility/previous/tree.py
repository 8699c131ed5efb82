"""Makes a tree with a release's tests, manual and examples, and with today's code. Then runs pytest in it.

The release's own code is never unpacked, so no process can import it.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from pydantic import BaseModel, ValidationError

from tests.compatibility.previous.public import Source
from tests.support.paths import ROOT

HERE = Path(__file__).parent

TODAYS = ("actors", "benchmarks", "k8s", "launch", "zoray")

ENTRY_POINTS = {"as_arguments", "find_code", "keep_code", "import_name", "compact", "make_key"}
"""Private functions that count as public: tests call them in place of `zoray.train`, `compact` and `keygen`."""

LEFT_OUT = (
    # They test the repository, and not the product.
    "tests/compatibility/previous/",
    "tests/docs/test_design.py",
    "tests/docs/test_pages.py",
    "tests/docs/test_results.py",
    "tests/docs/test_scripts.py",
    "tests/unit/repository/",
    # They drive the private protocol.
    "tests/simulation/",
    # They need installations of their own.
    "tests/environments/",
    "tests/kubernetes/",
)


class Release(BaseModel, extra="forbid", str_min_length=1):
    """The contents of release.toml, which explains them."""

    commit: str
    corrected: dict[str, str] = {}
    wording: dict[str, str] = {}
    renamed: dict[str, str] = {}


def read_release(path: Path = HERE / "release.toml") -> Release:
    try:
        return Release.model_validate(tomllib.loads(path.read_text("utf-8")))
    except (tomllib.TOMLDecodeError, ValidationError) as error:
        sys.exit(f"Correct {path}: {error}")


def run(checkout: Path, release: Release, arguments: list[str]) -> int:
    """Make the tree in a checkout's build/previous, and return the exit status of pytest with these arguments."""
    tree = checkout / "build" / "previous"
    _unpack(checkout, release.commit, tree)
    _rename(tree, release.renamed)
    is_unchanged = _keep_public_tests(checkout, tree)
    failures = release.corrected | release.wording
    if unknown := [test for test in failures if test.partition("[")[0] not in is_unchanged]:
        sys.exit(f"These are no public tests of the release. Remove them from release.toml: {', '.join(unknown)}")
    unchanged = list(filter(is_unchanged.get, is_unchanged))
    (tree / "plan.json").write_text(json.dumps({"failures": failures, "unchanged": unchanged}, indent=1))
    shutil.copy(HERE / "plugin.py", tree / "conftest.py")
    changed = len(is_unchanged) - len(unchanged)
    print(f"{release.commit:.8} has {len(is_unchanged)} public tests; {changed} are changed or gone today", flush=True)
    search_path = os.pathsep.join(filter(None, [str(tree), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {"PYTHONPATH": search_path}
    environment.pop("ZORAY_FORK_SERVER", None)  # it may have imported other code
    return subprocess.call([sys.executable, "-m", "pytest", *arguments], cwd=tree, env=environment)


def _unpack(checkout: Path, commit: str, tree: Path) -> None:
    command = ["git", "archive", commit, "--", ".", *(f":!{folder}" for folder in TODAYS)]
    archive = subprocess.run(command, cwd=checkout, stdout=subprocess.PIPE)
    if archive.returncode:
        sys.exit(f"git cannot read the release's commit {commit}. In a shallow clone, run `git fetch --unshallow`.")
    if tree.exists():
        shutil.rmtree(tree)
    tree.mkdir(parents=True)
    subprocess.run(["tar", "-xf", "-"], cwd=tree, input=archive.stdout, check=True)
    for folder in TODAYS:
        shutil.copytree(checkout / folder, tree / folder, symlinks=True)
    shutil.copy(checkout / "pyproject.toml", tree)


def _rename(tree: Path, renamed: dict[str, str]) -> None:
    for old, new in renamed.items():
        paths = [path for path in tree.glob("tests/**/*.py") if old in path.read_text("utf-8")]
        if not paths:
            sys.exit(f"The release's tests do not have the text {old!r}. Remove it from release.toml.")
        for path in paths:
            path.write_text(path.read_text("utf-8").replace(old, new), "utf-8")


def _keep_public_tests(checkout: Path, tree: Path) -> dict[str, bool]:
    """Delete the other tests. Return for each that stays whether the checkout still has it, with the same code."""
    offered = ENTRY_POINTS | {
        re.split(r"[.(]", entry)[0]
        for path in tree.glob("tests/compatibility/*/names.json")
        for entries in json.loads(path.read_text("utf-8")).values()
        for entry in entries
    }
    is_unchanged = {}
    for path in sorted(tree.glob("tests/**/test_*.py")):
        file = path.relative_to(tree).as_posix()
        text = "" if file.startswith(LEFT_OUT) else Source(path.read_text("utf-8")).public_part(offered)
        tests = Source(text).tests()
        path.write_text(text if tests else "", "utf-8")
        today = checkout / file
        todays_tests = Source(today.read_text("utf-8")).tests() if tests and today.exists() else {}
        is_unchanged |= {f"{file}::{name}": code == todays_tests.get(name) for name, code in tests.items()}
    return is_unchanged


if __name__ == "__main__":
    sys.exit(run(ROOT, read_release(), sys.argv[1:]))
