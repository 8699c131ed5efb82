"""The section "Adding a part" of docs/design.md, followed to the letter in a copy of the package."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

TRAIN = """
import json, sys
from pathlib import Path
from tests.support.run_builder import build_run, weights
from launch.cli import app
from zoray.step.loading.load import load_model
from tests.support.given_completions import score_completions
from tests.support.local_run import LocalRun

keys = {"method": "clipped", "learning_rate": None, "trainable": "attention", "estimator": "one_batch"}
run = build_run(Path(sys.argv[1]), task={"max_length": 32}, max_steps=2, **keys)
before, after = weights(load_model(run.config)), weights(run.model)
for command in (["preview", str(run.folder.config_path)], ["verify", str(run.folder.path)]):
    app(command, standalone_mode=False)

task = {"prompt": "{text}", "reward": "tests.support.reward_functions:same", "max_new_tokens": 2, "max_length": 32}
task = LocalRun(build_run(Path(sys.argv[1] + "-reward"), kind="reward", task=task, max_steps=1).config).task
print(score_completions(task, ["a", "b"], task.batch([0, 0]), [[1], [1, 2, 3]]).sums.diff().item())
print(json.dumps([name for name in before if not before[name].equal(after[name])]))
"""


def follow_the_page(copy: Path) -> None:
    page = (ROOT / "docs" / "design.md").read_text()
    for text, title, code in re.findall(r'(.*?)```\w+ title="(.+?)"\n(.*?)```', page, re.DOTALL):
        if title.endswith(".py"):
            (copy / title).write_text(code)
            continue
        table = copy / re.search(r"In `(\S+\.py)`", text)[1]
        imports = re.findall(r"`(from zoray\S+ import \w+)`", text)
        (opening,) = re.findall(rf"^{title}\b.*\n", table.read_text(), re.MULTILINE)
        table.write_text(table.read_text().replace(opening, "\n".join([*imports, opening + code])))


@pytest.mark.release
def test_a_run_trains_with_what_the_page_adds(tmp_path):
    copy = tmp_path / "clone"
    shutil.copytree(ROOT / "zoray", copy / "zoray")
    follow_the_page(copy)
    environment = {**os.environ, "PYTHONPATH": f"{copy}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-c", TRAIN, str(tmp_path / "run")]
    done = subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    *said, cost_of_two_tokens, trained = done.stdout.splitlines()
    assert "verified" in said
    assert float(cost_of_two_tokens) == pytest.approx(0.02)
    assert json.loads(trained) and all("attn" in name for name in json.loads(trained))
