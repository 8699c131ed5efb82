"""A stored run, as a guest finds it."""

import pickle
from functools import cache

import yaml

from zoray.run.folder import RunFolder
from zoray.run_file.load import dump
from zoray.schema import RunConfig

BASE = {"model": "owner/model", "optimizer": "adamw", "learning_rate": 0.1, "max_steps": 5, "dtype": "float32"}
BASE["revision"] = "a" * 40  # a site takes only a commit of the hub
TASK = {"kind": "causal_lm", "prompt": "Q:A"}
LOSS = "import pathlib\npathlib.Path({flag!r}).touch()\nfrom zoray.step.gradients.losses import Likelihood as Mine\n"


@cache
def _dumped(pickled_keys):
    """Most callers edit one configuration in hundreds of ways."""
    return dump(RunConfig.model_validate(pickle.loads(pickled_keys)))


def stored(folder, edit=None, **keys):
    """Return a run whose config.yaml has these keys, and then the unchecked `edit`."""
    task = TASK if "sites" in keys else TASK | {"train": "owner/data"}
    text = yaml.load(_dumped(pickle.dumps({**BASE, "task": task, **keys})), yaml.CSafeLoader)
    for name, value in (edit or {}).items():
        section, _, key = name.rpartition("/")
        (text[section] if section else text)[key] = value
    run = RunFolder(folder / "runs" / "first")
    run.path.mkdir(parents=True, exist_ok=True)
    run.config_path.write_text(yaml.dump(text, Dumper=yaml.CSafeDumper))
    return run
