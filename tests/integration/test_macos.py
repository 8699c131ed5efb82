"""Training, joining and exporting need nothing that only Linux has. On a Mac, the same tests run without imitation."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress

import pytest

import zoray
from tests.support.macos import as_on_macos

ZORAY = ("-m", "zoray")

EXPORT = "import zoray; zoray.open('mac').export('adapter', adapter=True)"
TRAIN = "import zoray; zoray.train('run.yaml', max_steps=10**6)"


@pytest.fixture
def python(inputs, tmp_path):
    """`python(*words)` starts Python as on a Mac, beside a run.yaml."""
    keys = {"output_dir": "runs", "run_name": "mac", "replicas": 1}
    (tmp_path / "run.yaml").write_text(json.dumps({**inputs.base, **keys}))

    @contextmanager
    def running(words):
        with subprocess.Popen([sys.executable, *words], cwd=tmp_path, env=as_on_macos()) as process:
            try:
                yield process
            finally:
                process.terminate()

    with ExitStack() as processes:
        yield lambda *words: processes.enter_context(running(words))


@pytest.mark.release
def test_a_run_trains_by_command_and_a_program_exports_it(python, tmp_path):
    assert python(*ZORAY, "train", "run.yaml", "trainable=lora").wait() == 0
    run = zoray.open("mac", tmp_path / "runs")
    assert run.status().state == "done" and "fork server" not in run.folder.log.read_text()
    assert python("-c", EXPORT).wait() == 0
    assert (tmp_path / "adapter" / "adapter_model.safetensors").exists()


@pytest.mark.release
def test_a_program_trains_a_guest_joins_and_the_command_exports(python, tmp_path):
    guest = python(*ZORAY, "join", "mac", "--name", "laptop")
    lead = python("-c", TRAIN)
    while True:
        assert lead.poll() is None and guest.poll() is None
        with suppress(zoray.ZorayError):  # the run is still starting
            run = zoray.open("mac", tmp_path / "runs")
            if run.status().count("active") == 2:
                break
        time.sleep(0.2)
    run.stop()
    assert lead.wait() == 0
    assert guest.wait() == 0
    assert python(*ZORAY, "export", "mac", "--to", "model").wait() == 0
    assert (tmp_path / "model" / "model.safetensors").exists()
