"""A download that is interrupted or slow, and a model that needs none."""

import json
import os
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from filelock import FileLock

from tests.support.configs import model_config
from zoray.model.weights import bucket_copy, hub_cache, source
from zoray.system import files, pulse

COMMIT = "a" * 40


@pytest.fixture
def repository(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(source, "_unasked", set())
    for folder in ("blobs", f"snapshots/{COMMIT}", f".no_exist/{COMMIT}"):
        (tmp_path / "models--some--model" / folder).mkdir(parents=True)
    return tmp_path / "models--some--model"


def test_only_partial_files_that_nobody_writes_are_deleted(repository):
    """On some shared disks, the lock of another machine's download is not seen."""
    blobs = repository / "blobs"
    for name in ("dead.1.incomplete", "dead.2.incomplete", "live.1.incomplete", "whole"):
        (blobs / name).touch()
        os.utime(blobs / name, (0, 0))
    for name in ("elsewhere.1.incomplete", "own.1.incomplete"):
        (blobs / name).touch()
    with FileLock(repository.parent / ".locks" / repository.name / "live.lock"):
        hub_cache.remove_partial_files("some/model", own={str(blobs.resolve() / "own.1.incomplete")})
    assert set(os.listdir(blobs)) == {"live.1.incomplete", "elsewhere.1.incomplete", "whole"}


@pytest.mark.parametrize("lacking", [None, "2.safetensors", "generation_config.json"])
def test_the_hub_is_asked_for_a_pinned_model_only_if_the_cache_lacks_a_part(lacking, repository, monkeypatch):
    present = {"config.json", "generation_config.json", "tokenizer.json", "1.safetensors", "2.safetensors"}
    for name in {*present, *hub_cache.SMALL_FILES} - {lacking}:
        (repository / ("snapshots" if name in present else ".no_exist") / COMMIT / name).write_text("{}")
    index = {"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}
    (repository / "snapshots" / COMMIT / "model.safetensors.index.json").write_text(json.dumps(index))
    monkeypatch.setattr(source, "_ask_hub", ask := Mock(return_value=COMMIT))
    found = source.find(model_config("some/model", revision=COMMIT).model_keys)
    assert (ask.called, found["local_files_only"]) == (bool(lacking), not lacking)


def test_a_buckets_finished_files_are_kept_and_its_progress_is_seen(tmp_path, monkeypatch):
    listed = [Mock(size=8192) for _ in range(3)]
    for file, name in zip(listed, ("config.json", "1.safetensors", "2.safetensors"), strict=True):
        file.name = name
    asked = []
    is_seen = threading.Event()

    def download(some, folder):
        asked.append(name := some[0].name)
        (folder / name).write_bytes(b"x" * 8192)
        if asked.count("2.safetensors") == 1 and name == "2.safetensors":
            assert is_seen.wait(60)
            raise ConnectionError

    monkeypatch.setattr(files, "download", download)
    monkeypatch.setattr(pulse, "advance", is_seen.set)
    monkeypatch.setattr(bucket_copy, "_WATCH_INTERVAL", 0.01)
    (folder := tmp_path / "model").mkdir()
    with pytest.raises(ConnectionError):
        bucket_copy.copy_missing(listed, folder, "config.json")
    assert [path.name for path in folder.iterdir()] == ["1.safetensors"]
    bucket_copy.copy_missing(listed, folder, "config.json")
    assert asked[2:] == ["2.safetensors", "config.json"] and len(list(folder.iterdir())) == 3


def test_a_model_from_a_bucket_has_only_its_own_files_while_they_arrive(tmp_path, monkeypatch):
    """A shard that finds config.json checks the folder at once, while the other may still be tidying up."""
    (folder := tmp_path / "model").mkdir()
    seen = set()

    def download(some, staging):
        (staging / some[0].name).touch()
        seen.update(os.listdir(folder))

    monkeypatch.setattr(files, "download", download)
    listed = [SimpleNamespace(name=name, size=0) for name in ("1.safetensors", "config.json")]
    bucket_copy.copy_missing(listed, folder, "config.json")
    assert seen == {"1.safetensors"}


def test_another_machines_copy_from_a_bucket_stays_until_it_is_old(tmp_path):
    for name in ("model.partial", "model.partial-old", "model.partial-new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.safetensors").touch()
        os.utime(tmp_path / name, (0, 0))
    os.utime(tmp_path / "model.partial-old/1.safetensors", (0, 0))
    bucket_copy.copy_missing([], tmp_path / "model", "config.json")
    assert sorted(path.name for path in tmp_path.glob("*.partial*")) == ["model.partial", "model.partial-new"]
