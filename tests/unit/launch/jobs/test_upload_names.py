"""Messages name an uploaded file as the run file does, and not by its place on the cluster."""

import json

import pytest
from typer.testing import CliRunner

from launch.cli import app
from tests.support.paths import ROOT
from tests.support.without_ray import without_ray
from zoray.errors import DataError, ModelError, RunError
from zoray.upload_names import with_submitted_names

UPLOADS = [
    "/tmp/ray/session_1/runtime_resources/py_modules_files/_ray_pkg_1/zoray-upload",
    "/tmp/ray/session_1/runtime_resources/working_dir_files/_ray_pkg_1",
    "/runs/first/inputs/zoray-upload",
    "s3://bucket/first/inputs/zoray-upload",
]


@pytest.mark.parametrize("root", UPLOADS)
def test_each_uploaded_path_in_a_text_gets_its_name_back(root):
    text = "/a/b.csv, {0}data/my rows.csv, row 3: '{0}{1}.x/m' ({0}{1}/data/c.txt) differs"
    assert with_submitted_names(text.format(f"{root}/", "@")) == text.format("", "")
    assert with_submitted_names(f"no module in {root}, or {root}") == "no module in ., or ."
    for kind in (DataError, ModelError):
        assert str(kind(f"{root}/a is bad.", where=f"{root}/a, row 2")) == str(kind("a is bad.", where="a, row 2"))
    assert RunError("It cannot be written.", where=f"{root}/a").where == f"{root}/a"


def test_other_paths_stay():
    text = "/data/zoray-uploads/a.csv, /data/my-zoray-upload/a.csv and inputs/zoray-upload/a.csv"
    assert with_submitted_names(text) == text


@pytest.mark.slow
def test_no_command_shows_the_folder_of_an_upload(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    upload = tmp_path / UPLOADS[0].removeprefix("/tmp/")
    (upload / "data").mkdir(parents=True)
    (upload / "model").symlink_to(ROOT / "tests" / "model")
    (upload / "data" / "train.csv").write_text('text,label\nFine,a\nDull,b\nGood,A\n"Bad,b\nPoor",b\n')
    task = {
        "kind": "classification",
        "train": f"{upload}/data",
        "eval": f"{upload}/data/train.csv",
        "score_trained_rows": True,
        "accept": ["quoted_rows"],
    }
    keys = {"model": f"{upload}/model", "optimizer": "adamw", "max_steps": 1, "batch_size": 2, "replicas": 1}
    (tmp_path / "run.yaml").write_text(json.dumps(keys | {"run_name": "r", "task": task}))
    texts = {}
    with without_ray():
        for command in ("preview run.yaml", "plan run.yaml", "train run.yaml", "eval r", "export r --to out --adapter"):
            texts[command] = CliRunner().invoke(app, command.split(), catch_exceptions=False).output
    for name in ("runs/r/log.txt", "out/README.md"):
        texts[name] = (tmp_path / name).read_text()
    assert not [name for name, text in texts.items() if "_ray_pkg" in text]
    for name in ("preview run.yaml", "eval r", "runs/r/log.txt"):
        assert " data/train.csv, lines 5 to 6" in texts[name]
