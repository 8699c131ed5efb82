"""`task.metrics` for a user who has only the address of a cluster: the functions' files are on the laptop alone."""

import json
import shutil

import pytest

from tests.cluster.apart import machines_apart
from tests.support.paths import MODEL
from zoray.run.folder import RunFolder
from zoray.run_file.yaml12 import dump_yaml

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(1200)]

LENGTH = "def length(answers, answer):\n    return [{} * len(text) / len(one) for text, one in zip(answers, answer)]\n"


def test_submit_and_eval_upload_the_functions(tmp_path):
    with machines_apart(tmp_path) as apart:
        apart.start_head(jobs=True, **{"num-cpus": "0"})
        apart.add_worker("one", cpus="1")
        shutil.copytree(MODEL, apart.laptop / "model")
        for name, numbers in {"train": range(8), "eval": range(20, 24)}.items():
            rows = ({"prompt": f"{number} plus one is", "completion": f" {number + 1}."} for number in numbers)
            (apart.laptop / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        (apart.laptop / "single.py").write_text(LENGTH.format(1))
        task = {"train": "train.jsonl", "eval": "eval.jsonl", "metrics": ["single:length"]}
        keys = {"model": "model", "optimizer": "adamw", "max_steps": 2, "replicas": 1, "task": task}
        (apart.laptop / "run.yaml").write_text(dump_yaml(keys | {"run_name": "r", "output_dir": str(apart.runs)}))
        assert "held-out length" in apart.shell("zoray submit run.yaml && zoray logs r --follow")
        first, last = (row["metrics/length"] for row in RunFolder(apart.runs / "r").rows("evaluations"))

        (apart.laptop / "double.py").write_text(LENGTH.format(2))
        scores = json.loads(apart.shell("zoray eval r 'task.metrics=[double:length]' --json 2>/dev/null"))
        assert [scores["base/metrics/length"], scores["metrics/length"]] == pytest.approx([2 * first, 2 * last])
        assert first > 0
