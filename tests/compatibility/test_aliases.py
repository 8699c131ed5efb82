"""Every function, class and constant of release 0.2.0 can be imported from where it was."""

import json
import subprocess
import sys
from dataclasses import asdict
from importlib import import_module
from pathlib import Path

import pytest

from zoray.aliases import with_old_keys

NAMES = json.loads((Path(__file__).parent / "0.2.0" / "names.json").read_text())


@pytest.mark.slow
def test_all_names_of_the_release_are_there():
    missing = [
        f"{module}:{name}" for module in NAMES for name in NAMES[module] if not hasattr(import_module(module), name)
    ]
    assert missing == []


@pytest.mark.slow
def test_an_old_name_is_the_same_object():
    from zoray.models.core import Core
    from zoray.trainables.linear_probe import LinearProbe

    assert Core is LinearProbe
    with pytest.raises(ImportError):
        from zoray.models.core import Nothing  # noqa: F401


@pytest.mark.slow
def test_the_flag_rewards_stands_for_the_metric():
    from actors.status import Progress
    from zoray.evaluation import Evaluation, named

    evaluation = Evaluation(-2.0, 1.0, 4, 0)
    assert evaluation.text(True) == evaluation.text(rewards=True) == "reward 0.5000 ± 0.0000"
    assert named(-0.5, False) == "loss -0.5000"
    progress = Progress(0, 1, rewards=True)
    assert progress.rewards is asdict(progress, dict_factory=with_old_keys)["rewards"] is True


@pytest.mark.slow
def test_old_members_of_a_configuration():
    from zoray.config import RunConfig

    task = {"kind": "reward", "train": "t", "reward": "zoray.rewards:exact", "engine": "vllm"}
    config = RunConfig.model_validate({"model": "m", "trainable": "core", "task": task})
    assert (config.has_core, config.in_vllm, config.trainable.core.numbers) == (True, True, 256)


@pytest.mark.parametrize("module", ["actors.status", "launch.summary", "launch.job_server"])
def test_a_module_with_old_names_may_be_the_first_import(module):
    subprocess.run([sys.executable, "-c", f"import {module}"], check=True)


@pytest.mark.slow
def test_a_subclass_may_override_an_old_name():
    from zoray.forward.objective import Objective

    class Doubled(Objective):
        writes = True

        def minimised(self, losses, batch):
            return 2 * super().minimised(losses, batch)

    assert (Doubled().minimized(3, {}), Doubled().generates) == (6, True)
