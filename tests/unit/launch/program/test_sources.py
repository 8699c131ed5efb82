"""What `zoray.train` stores loads on a later Python."""

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

import cloudpickle
import pytest

from launch.program.sources import source_of
from tests.support.paths import ROOT

LOAD = """
import sys
from zoray.user_code import portable
from zoray.user_code.moved import Unpickler

portable.PYTHON = "another one"
with open(sys.argv[1], "rb") as file:
    Unpickler(file).load()["pickled:check"]()
"""

LATER = f"python3.{sys.version_info.minor + 1}"


@pytest.mark.slow
@pytest.mark.parametrize("python", [sys.executable, LATER], ids=["this", "later"])
def test_functions_and_classes_work_without_their_bytecode(python, tmp_path):
    if not shutil.which(python) or subprocess.run([python, "-V"], cwd=tmp_path, capture_output=True).returncode:
        pytest.skip(f"{python} is not installed")
    program = [sys.executable, ROOT / "tests/support/programs/many_functions.py", tmp_path / "code.pickle"]
    assert subprocess.check_output(program, text=True).strip() == "portable"
    (tmp_path / "cloudpickle").symlink_to(Path(cloudpickle.__file__).parent)
    (tmp_path / "zoray").symlink_to(ROOT / "zoray")
    subprocess.run([python, "-B", "-c", LOAD, "code.pickle"], cwd=tmp_path, check=True)


def test_a_file_that_was_edited_since_its_import_is_no_source(tmp_path):
    path = tmp_path / "edited.py"
    path.write_text("def reward(answer):\n    return len(answer) + 1  # a note\n")
    spec = importlib.util.spec_from_file_location("edited", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    text = source_of(module.reward.__code__).text
    assert "len(answer) + 1" in text and "a note" not in text
    path.write_text("def reward(answer):\n    return len(answer) - 1\n")
    assert source_of(module.reward.__code__) is None
