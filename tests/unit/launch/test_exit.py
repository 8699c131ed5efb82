"""A process that spares its modules the garbage collector ends without Triton's list of leaks."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Triton is installed only on Linux")

PROGRAMS = [
    pytest.param("from zoray.__main__ import main; main()", id="command"),
    pytest.param(
        "from actors.replica.actor import _import_libraries; _import_libraries()",
        id="replica",
        marks=pytest.mark.release,
    ),
]


@pytest.mark.parametrize("program", PROGRAMS)
def test_the_error_stream_stays_empty(program):
    command = [sys.executable, "-c", f"import triton; {program}", "--version"]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    assert ended.stderr == ""
