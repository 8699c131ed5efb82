"""Commands that only show a run import none of its code, and load none of its pickles."""

import json
import sys

import pytest

import zoray as package
from tests.support.run_builder import write_config
from tests.support.without_ray import without_ray
from zoray.run.folder import RunFolder
from zoray.run_file.yaml12 import dump_yaml, read_document

PARTS = """
import zoray
from zoray.step.gradients.losses import Likelihood
from zoray.schema.tasks import CausalLMTask

class Sign(zoray.SlopeOptimizer):
    def direction(self, gradient, moments, count):
        return gradient.sign()

class Own(Likelihood):
    pass

class Points(CausalLMTask):
    kind: str
    metric = zoray.Metric("points", -1)
"""


def plant(module):
    """Write a module that leaves a mark if it is imported, and return the mark's path."""
    sys.modules.pop(module.stem, None)
    mark = module.with_suffix(".mark")
    mark.unlink(missing_ok=True)
    module.write_text(f"open({str(mark)!r}, 'w').close()\n{PARTS}")
    return mark


@pytest.mark.slow
def test_no_command_that_shows_a_run_imports_its_classes(zoray, tmp_path):
    project = tmp_path / "project"
    keys = {"optimizer": "shown_parts:Sign", "loss": "shown_parts:Own", "task": {"kind": "shown_parts:Points"}}
    path = write_config(project, learning_rate=1e-3, max_steps=2, replicas=1, **keys)
    (project / "shown_parts.py").write_text(PARTS)
    with without_ray():
        said = zoray("train", str(path))
    assert said.status == 0, said.err
    mark = plant(project / "shown_parts.py")

    run = str(project / "runs" / "tiny")
    (listed,) = json.loads(zoray("list", "--json", "--output-dir", str(project / "runs")).out)
    assert (listed["state"], listed["max_steps"], listed["metric"]) == ("done", 2, {"name": "points", "sign": -1})
    for command in (["status"], ["status", "--json"], ["watch"], ["ledger"], ["plot", "--to", "page.html"]):
        assert zoray(*command, run).status == 0, command
    opened = package.open(run)
    assert opened.status().state == "done" and "points" in opened.history().column_names and repr(opened.wait())
    refused = zoray("ledger", run, "--schedule")
    assert refused.status and "--trust" in refused.err
    assert not mark.exists()
    assert zoray("ledger", run, "--schedule", "--trust").status == 0 and mark.exists()
    mark = plant(project / "shown_parts.py")
    assert zoray("delete", run, "--yes").status == 0 and not mark.exists()


@pytest.mark.parametrize("key", ["optimizer", "loss", "task.kind"])
def test_nor_is_a_class_imported_that_an_edited_configuration_names(zoray, copied: RunFolder, key, tmp_path):
    """A key with a dot counts as one of its section, and a run of an earlier release has no metric.json."""
    mark = plant(tmp_path / "planted_parts.py")
    keys = read_document(copied.path / "config.yaml").data
    keys["task"]["functions_dir"] = str(tmp_path)
    if key == "task.kind":
        del keys["task"]["kind"]
    backprop = {"estimator": "backprop", "optimizer": "adamw", "method": None}
    (copied.path / "config.yaml").write_text(dump_yaml(keys | backprop | {key: "planted_parts:Own"}))
    copied.write_state({"state": "done", "text": "done"})
    status = json.loads(zoray("status", copied.address, "--json").out)
    assert (status["state"], status["max_steps"]) == ("done", keys["max_steps"]) and not mark.exists()
    zoray("verify", copied.address)
    assert mark.exists(), "checking this configuration does import the class"
