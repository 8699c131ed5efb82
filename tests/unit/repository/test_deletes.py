"""The linter refuses a call that deletes, outside of the modules that take a proof."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.parametrize(("module", "is_refused"), [("launch/tidy.py", True), ("zoray/system/deleting.py", False)])
def test_only_the_door_may_delete(tmp_path, module, is_refused):
    source = tmp_path / module
    source.parent.mkdir(parents=True)
    source.write_text("import shutil\n\nshutil.rmtree(path)\npath.unlink()\n")
    methods = subprocess.run([sys.executable, ROOT / ".ci/deletes.py"], cwd=tmp_path, capture_output=True, text=True)
    ruff = [sys.executable, "-m", "ruff", "check", "--select", "TID251", "--stdin-filename", module]
    functions = subprocess.run(ruff, cwd=ROOT, input=source.read_text(), capture_output=True, text=True)
    assert (f"{module}:4" in methods.stderr, methods.returncode, functions.returncode) == (is_refused,) * 3
