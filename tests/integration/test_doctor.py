"""`zoray doctor` as a user runs it."""

import re
import subprocess

import pytest

from tests.support.commands import ZORAY


@pytest.mark.release
@pytest.mark.parametrize(("kind", "prefetch"), [("zero3", "passed"), ("pipeline", "not run")])
def test_a_sharded_replica_passes_and_the_checks_for_gpus_are_not_run(kind, prefetch, tmp_path, fresh_workers):
    """The fork server starts after Ray, from the command's own process, as it does for `zoray tune`."""
    pytest.importorskip("deepspeed", reason="DeepSpeed is not installed (the extra zero3)")
    keys = ["gpus_per_replica=0", f"memory={{kind: {kind}, shards: 2}}", "task.max_length=8"]
    if kind == "pipeline":
        keys.append("trainable=lora")  # the sample run trains all weights, which a pipeline refuses
    command = [*ZORAY, "doctor", *keys]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    report = done.stdout.split("```")[1]
    statuses = {
        check: status for status, check in re.findall(r"^(passed|failed|not run) +(\S+(?: \w+)?) ", report, re.M)
    }
    assert [check for check in ("versions", "collective", "self-check", "step") if statuses[check] != "passed"] == []
    assert statuses["prefetch"] == prefetch
    assert statuses["driver"] == statuses["GPU kernels"] == "not run" and "gloo" in report
    assert not (tmp_path / "runs").exists()
