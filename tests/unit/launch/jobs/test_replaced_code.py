"""What a resume replaces stays in the run."""

from pathlib import Path
from tempfile import mkdtemp

import pytest

from launch.inputs import with_inputs_in_bucket
from launch.jobs.in_job import keep_uploads
from launch.jobs.replaced_code import REPLACED
from zoray.run.folder import RunFolder
from zoray.run_file.uploads import KEPT, UPLOAD
from zoray.schema import RunConfig
from zoray.system.files import local_copy

CODE = {"rewards.py": "import lib.scale", "lib/scale.py": "FACTOR = 1"}
ROWS = {"eval.jsonl": '{"prompt": "a"}'}


def start_job(tmp_path, runs, files):
    """Store an upload with the run, as a job does."""
    upload = Path(mkdtemp(dir=tmp_path), UPLOAD)
    (upload / "lib").mkdir(parents=True)
    for name, text in files.items():
        (upload / name).write_text(text)
    task = {"kind": "reward", "reward": "rewards:score", "train": "t", "prompt": "{prompt}"}
    task |= {"functions_dir": str(upload), "eval": str(upload / "eval.jsonl")}
    keys = {"model": "m", "max_steps": 9, "task": task, "output_dir": runs, "run_name": "a"}
    config = with_inputs_in_bucket(RunConfig.model_validate(keys), runs)
    folder = RunFolder.at(runs, "a")
    if not folder.store.exists():
        folder = RunFolder.create(config, "")
    keep_uploads(config, folder)
    folder.write_config(config)
    return folder


def texts(folder, name):
    root = Path(local_copy(folder.store.locate(name)))
    return {str(file.relative_to(root)): file.read_text() for file in root.rglob("*") if file.is_file()}


def versions(folder):
    return [texts(folder, f"{REPLACED}/{name}") for name in folder.store.names(REPLACED)]


@pytest.mark.parametrize("place", ["folder", pytest.param("bucket", marks=pytest.mark.release)])
def test_each_replaced_version_of_the_code_stays_whole(place, tmp_path, request, capsys):
    runs = request.getfixturevalue("s3").uri("runs") if place == "bucket" else str(tmp_path / "runs")
    for _ in range(2):
        assert not versions(start_job(tmp_path, runs, CODE | ROWS))
    second = CODE | {"lib/scale.py": "FACTOR = 2"}
    assert versions(start_job(tmp_path, runs, second | ROWS)) == [CODE]
    assert REPLACED in capsys.readouterr().err
    folder = start_job(tmp_path, runs, {"rewards.py": "pass"} | ROWS)
    assert versions(folder) in ([CODE, second], [second, CODE])
    assert Path(local_copy(folder.config().task.functions_dir), "rewards.py").read_text() == "pass"


def test_replaced_held_out_rows_stay_too(tmp_path):
    runs = str(tmp_path / "runs")
    start_job(tmp_path, runs, CODE | ROWS)
    edited = CODE | {"eval.jsonl": '{"prompt": "b"}'}
    folder = start_job(tmp_path, runs, edited)
    assert versions(folder) == [CODE | ROWS]
    assert texts(folder, KEPT) == edited
