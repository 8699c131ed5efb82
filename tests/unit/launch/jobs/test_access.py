"""What holds a run's rows, or what was learned from them, is closed to other users, and goes with the run."""

import io
import os
import shutil
import stat

import pytest

from launch.kubernetes import archive
from tests.support.run_builder import write_config
from tests.support.without_ray import without_ray
from zoray.data.examples import open_examples
from zoray.data.parts.users import used_by
from zoray.ledger.store import open_store
from zoray.system.files import cache_root, new_files


@pytest.fixture(autouse=True)
def _usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def open_to_others(top):
    """Return the files that another user can read, if the folder above `top` lets them in."""
    if top.is_file():
        return [top] if mode(top) & stat.S_IROTH else []
    return [file for path in top.iterdir() for file in open_to_others(path)] if mode(top) & stat.S_IXOTH else []


def cache_tokens(key, *runs):
    for run in runs:
        with used_by(str(run)):
            open_examples(key, lambda: [{"tokens": [1, 2, 3]}])
    return cache_root() / "tokenized" / key


@pytest.mark.slow
def test_others_can_read_nothing_that_a_run_leaves_and_its_tokens_go_with_it(zoray, tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    keys = {"output_dir": str(out / "runs"), "snapshot_dir": str(out / "snapshots"), "save_steps": 1}
    path = write_config(tmp_path / "project", optimizer="adamw", max_steps=2, replicas=1, **keys)
    run = str(out / "runs" / "tiny")
    with without_ray():
        assert zoray("train", str(path)).status == 0
    for command, to in (("export", "model"), ("copy", "copies/tiny"), ("plot", "page.html")):
        assert zoray(command, run, "--to", str(out / to)).status == 0
    assert list((out / "snapshots").rglob("*.safetensors")) and list(cache_root().glob("tokenized/*/index.json"))
    assert open_to_others(out) + open_to_others(cache_root()) == []
    said = zoray("delete", run, "--yes")
    assert said.status == 0 and str(cache_root()) in said.out
    assert list(cache_root().glob("tokenized/*/*")) == []


@pytest.mark.parametrize(
    ("umask", "folder", "file"), [(0o002, 0o770, 0o660), (0o022, 0o750, 0o640), (0o077, 0o700, 0o600)]
)
def test_the_group_keeps_what_the_umask_gives_it(umask, folder, file, tmp_path):
    os.umask(umask)
    open_store(str(tmp_path / "runs" / "a")).make(b"")
    with new_files(str(tmp_path / "export")) as staging:
        (staging / "weights").touch(0o600)
    stream = io.BytesIO()
    archive.send({"rows.jsonl": tmp_path / "export" / "weights"}, stream)
    archive.receive(io.BytesIO(stream.getvalue()), tmp_path)
    tokens = cache_tokens("key", tmp_path / "runs" / "a")
    assert {mode(path) for path in (tmp_path / "runs" / "a", tmp_path / "export", tokens, tokens.parent)} == {folder}
    assert {mode(tmp_path / "export" / "weights"), mode(tmp_path / "rows.jsonl"), mode(tokens / "index.json")} == {file}
    assert mode(tmp_path / "runs") == 0o777 & ~umask, "others may have runs beside this one"


def test_an_open_cache_is_closed_and_keeps_the_group_of_its_volume():
    """Kubernetes sets the setgid bit on the folders of a volume with an fsGroup."""
    folder = cache_root() / "tokenized"
    folder.mkdir(parents=True)
    os.chown(folder, -1, os.getgid())
    folder.chmod(0o2775)
    open_examples("key", lambda: [{"tokens": [1]}])
    assert mode(folder) == 0o2770


def test_an_open_run_is_closed_when_a_coordinator_starts(copied):
    copied.path.chmod(0o755)
    copied.store.keep_token("made-up")
    assert mode(copied.path) == 0o750


def test_delete_leaves_the_tokens_that_another_run_uses(zoray, copied, tmp_path):
    other = shutil.copytree(copied.path, tmp_path / "runs" / "other")
    own = cache_tokens("own", copied.path, tmp_path / "runs" / "removed-by-hand")
    shared = cache_tokens("shared", copied.path, other)
    of_other = cache_tokens("of-other", other)
    in_bucket = cache_tokens("in-bucket", copied.path, "s3://bucket/runs/a")
    assert zoray("delete", copied.address, "--yes").status == 0
    assert [folder.exists() for folder in (own, shared, of_other, in_bucket)] == [False, True, True, True]
    assert zoray("delete", str(other), "--yes").status == 0
    assert [folder.exists() for folder in (shared, of_other, in_bucket)] == [False, False, True]


def test_delete_finds_the_tokens_of_a_run_that_has_moved(zoray, copied, tmp_path):
    tokens = cache_tokens("key", copied.path)
    moved = copied.path.rename(tmp_path / "moved")
    assert zoray("delete", str(moved), "--yes").status == 0
    assert not tokens.exists()
