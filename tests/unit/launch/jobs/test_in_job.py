"""What a command does differently in a Ray job."""

from unittest.mock import Mock

import pytest

from launch.jobs.in_job import JOB_CONFIG
from launch.results import host_memory, stored
from zoray.data.parts.contents import local_key
from zoray.system.files import list_files


@pytest.fixture
def small_head(monkeypatch):
    monkeypatch.setenv(JOB_CONFIG, "{}")
    monkeypatch.setattr(host_memory, "free_host_bytes", lambda: host_memory._SPARE_BYTES + 100)


def test_a_model_without_room_is_refused_before_it_is_loaded(zoray, built, small_head, monkeypatch):
    monkeypatch.setattr(stored, "load_model", Mock(side_effect=AssertionError))
    for command in (["eval"], ["verify", "--check-base"]):
        said = zoray(*command, built.folder.address)
        assert said.status == 7 and "zoray copy" in said.err


@pytest.mark.slow
def test_an_export_needs_no_such_room(zoray, built, small_head, tmp_path):
    assert zoray("export", built.folder.address, "--to", str(tmp_path / "export")).status == 0


def test_the_tokens_of_uploaded_data_are_found_by_their_content(tmp_path):
    def key(package, text):
        file = tmp_path / "runtime_resources" / package / "train.jsonl"
        file.parent.mkdir(parents=True)
        file.write_text(text)
        return local_key(list_files(str(file)), "recipe")

    assert key("working_dir_files/a", "one") == key("py_modules_files/b", "one") != key("py_modules_files/c", "two")
