"""Old names and old calls do what they did. test_releases.py checks that none is missing."""

import pickle
import subprocess
import sys
from dataclasses import asdict, replace
from importlib import import_module

import pytest

from zoray.aliases import with_old_keys


def test_a_moved_module_is_the_same_object_so_that_patches_and_pickles_reach_it():
    assert import_module("actors.lock") is import_module("actors.storage.lock")
    assert pickle.loads(b"cactors.lock\nTerm\n.") is import_module("actors.storage.lock").Term


def test_a_package_of_the_user_with_one_of_our_names_gets_no_aliases(tmp_path):
    (tmp_path / "launch").mkdir()
    (tmp_path / "launch" / "__init__.py").touch()
    (tmp_path / "launch" / "train.py").write_text("mine = True")
    subprocess.run([sys.executable, "-c", "import zoray; from launch.train import mine"], cwd=tmp_path, check=True)


def test_settings_take_the_keys_of_spsa():
    from zoray.estimators.one_sided import OneSided
    from zoray.methods import METHODS
    from zoray.protocol.state import Settings

    old = Settings(10, 6, float, 4, METHODS["fzoo"], snapshot_patience=5.0)
    assert old == Settings(10, OneSided(6, 4, METHODS["fzoo"]), float, snapshot_timeout=5.0)
    assert (old.directions, old.directions_per_pass, old.method) == (6, 4, METHODS["fzoo"])


def test_an_estimator_with_its_own_decide_may_send_what_it_likes():
    from zoray.estimators.two_sided import TwoSided
    from zoray.methods.passes import PassResult

    class Doubled(TwoSided):
        def decide(self, step, results, **keys):
            return super().decide(step, [replace(result, slopes=result.slopes[::2]) for result in results], **keys)

    two_slopes = PassResult((5, -7), 0.01, 2.0)
    assert Doubled(3).defect(0, two_slopes) is None and TwoSided(3).defect(0, two_slopes)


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


@pytest.mark.slow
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
