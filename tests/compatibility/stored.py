"""The runs of tests/model that earlier code has stored, and what that code made of them.

| folder | 0.2.0   | bdb4d72 | 0.3.0   | 0.4.0    | 0.5.0    | 0.6.0    | 0.7.0    | 0.8.0    | 0.9.0    | 0.10.0   |
| commit | 6c840fd | bdb4d72 | 26f9306 | e9e16f71 | 881d8c06 | ca7c5d12 | bc0b71d1 | 8ea3d700 | 8e43a414 | b2736a86 |

To add one, train it with `git archive COMMIT` on `PYTHONPATH`, and put "@MODEL@" in place of the model's path. The
entry in expected.json has the last digest that its replicas recorded, and the `tensors` of that code's export.
Prefer `--adapter`, since CPUs round a merge differently.

- quantized-lora was made as on a CPU without avx512_bf16. With it, 0.2.0 could not open its own 4-bit runs. There is no
  classifier of 0.2.0: the digest of its base model covers a head that `normal_` has drawn, which depends on the CPU.
- v3-stored-format trains data/four-bit-model, a random model that comes in bitsandbytes. Its export and its `loss` are
  those of 0.9.0. 0.3.0 could not export it, and found a loss that is 0.03 lower.
- The adapter that v7-kept continues is gone on purpose, and its base had a chat template that tests/model lacks.
- v8-classes has the classes Zebra, apple and Éclair, in that order.
- v8-owned has moved since it became the owner of snapshots/v8-owned.
- v9-python and v10-python were stored by the program in 0.9.0/program. The paths in their pickles were made relative
  afterwards.
- The runs of 0.11.0 were stored by the program in its folder. v11-python has the source of its reward.
- v10-chats has scores and a delay, and v10-from-run continues it by SPSA. The base model's path in the adapter's files
  leads nowhere, and stays because their digest covers it.
"""

import hashlib
import json
import re
import shutil
import sys
from pathlib import Path

from launch.results.export import export
from launch.results.verify import verify
from tests.support.paths import MODEL

HERE = Path(__file__).parent
RELEASES = ["0.2.0", "bdb4d72", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0"]
RUNS = {
    name: run
    for release in RELEASES
    for name, run in json.loads((HERE / release / "expected.json").read_text())["runs"].items()
}

KEYS = {"v3-private": "key", "v9-private": "v9-key"}
"""The folder of each private run's key."""

PICKLED_BY = {"v4-python": (3, 11), "v9-python": (3, 11), "v10-python": (3, 14)}
"""The Python that can run the bytecode of each run of `zoray.train`."""


def runnable(names):
    """Leave out the runs whose pickles are of another Python."""
    return [name for name in names if PICKLED_BY.get(name, sys.version_info[:2]) == sys.version_info[:2]]


def copy_runs(copy):
    """Copy all runs into one folder, since later ones read the data of earlier ones, and fill in the paths."""
    for release in RELEASES:
        shutil.copytree(HERE / release, copy, dirs_exist_ok=True)
    for config in copy.glob("*/config*.yaml"):
        config.write_text(config.read_text().replace('"@MODEL@"', json.dumps(str(MODEL))))
    for key in copy.glob("*/key.json"):
        key.write_text(key.read_text().replace('"@KEY@"', json.dumps(str(key.parent))))
    return copy


def tensors(folder):
    """Type, shape and SHA-256 of each tensor in a folder's safetensors files."""
    described = {}
    for path in folder.glob("*.safetensors"):
        data = path.read_bytes()
        start = 8 + int.from_bytes(data[:8], "little")
        for name, about in json.loads(data[8:start]).items():
            if name != "__metadata__":
                begin, end = about["data_offsets"]
                digest = hashlib.sha256(data[start + begin : start + end]).hexdigest()
                described[name] = f"{about['dtype']} {about['shape']} {digest}"
    return described


def verified(run, capsys):
    """Return the digests that `zoray verify` has confirmed, by step."""
    capsys.readouterr()
    verify(str(run), "runs", trust=True)
    return {int(step): digest for step, digest in re.findall(r"step (\d+): digest (\w+)", capsys.readouterr().out)}


def exported(run, target):
    """Export a run as its entry in expected.json says, and return the tensors."""
    flags = RUNS[run.name]["export"]
    step = int(flags[flags.index("--step") + 1]) if "--step" in flags else None
    export(str(run), str(target), step, "--adapter" in flags, "runs", trust=True)
    return tensors(target)


def longer(name, steps=2):
    """Return the override that lets a run take more steps. One with a grown batch counts as more than one."""
    return f"max_steps={RUNS[name].get('resume_max_steps', RUNS[name]['steps'] + steps)}"
