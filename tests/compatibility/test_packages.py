"""The packages of release 0.3.0 have moved, and every way of importing them still works. Each takes a new process."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import zoray

pytestmark = pytest.mark.slow

PROGRAMS = {
    "a function with its module's name": """
import zoray.config.load
from zoray.config import load
from zoray.config.load import dump
assert load.__name__ == "load" and callable(load) and callable(dump)
""",
    "attributes": """
import zoray
assert zoray.ledger.commits.Commit is zoray.Commit and zoray.replica.Replica is zoray.Replica
assert not hasattr(zoray, "nothing") and not hasattr(zoray.ledger, "nothing")
""",
    "no Ray and no torch": """
import sys
import zoray.estimators.backprop, zoray.losses.dpo, zoray.optimizers.adamw, zoray.registry
assert not {"actors", "ray", "torch"} & sys.modules.keys()
""",
    "stars": """
from zoray.config import *
from zoray.schema import *
from zoray.methods import *
from zoray.ledger.commits import *
from zoray.estimators import *
from zoray.estimators.backprop import *
from zoray.losses.base import *
from zoray.optimizers.adamw import *
from zoray.methods.passes import *
from zoray.registry import *
load, RunConfig, METHODS, Commit, make_estimator, Backprop, Loss, PassLoss, AdamW, PassResult, ESTIMATORS, Registry
""",
    "pickles": r"""
import pickle
names = [
    "zoray.methods.mezo Mezo", "zoray.ledger.commits Commit", "zoray.schema.run RunConfig",
    "zoray.estimators.backprop Backprop", "zoray.optimizers.adamw AdamW", "zoray.methods.passes PassResult",
]
_, _, _, Backprop, AdamW, _ = (pickle.loads(("c%s\n%s\n." % tuple(name.split())).encode()) for name in names)
estimator = Backprop(4, 2, 1000, optimizer=AdamW(beta1=0.5))
assert pickle.loads(pickle.dumps(estimator)) == estimator
""",
}


@pytest.mark.every(3)
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_a_program_imports(program):
    subprocess.run([sys.executable, "-c", program], check=True)


def test_folders_that_an_upgrade_has_left_with_their_bytecode_hide_nothing(tmp_path):
    shutil.copytree(Path(zoray.__file__).parent, tmp_path / "zoray")
    for name in ("ledger", "estimators", "methods", "schema/tasks"):
        (tmp_path / "zoray" / name / "__pycache__").mkdir(parents=True, exist_ok=True)
    program = f"""
import zoray
from zoray.estimators import make_estimator
from zoray.ledger.commits import Commit
from zoray.methods import METHODS
from zoray.schema.tasks import TaskSection
assert zoray.__file__.startswith({str(tmp_path)!r}) and Commit is zoray.Commit
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
