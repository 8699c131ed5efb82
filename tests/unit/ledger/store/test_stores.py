"""Data, models and exports on a server of the S3 protocol are used as if they were local."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from launch.results.export import export
from tests.support.run_builder import build_run
from tests.support.s3 import S3
from tests.support.tiny_models import SENTENCES
from zoray.data.source import find_files, read_rows
from zoray.errors import DataError, ModelError
from zoray.model.weights.source import find
from zoray.schema import RunConfig
from zoray.system import files as stores
from zoray.system.files import StoreError


def config(model: str, train: str = "t") -> RunConfig:
    return RunConfig.model_validate({"model": model, "max_steps": 1, "task": {"kind": "causal_lm", "train": train}})


@pytest.mark.slow
def test_data_of_every_format_is_read(s3: S3, tmp_path: Path) -> None:
    lines = "".join(json.dumps({"text": text}) + "\n" for text in SENTENCES).encode()
    pq.write_table(pa.table({"text": SENTENCES}), tmp_path / "p.parquet")
    s3.write(lines, "data", "a.jsonl")
    s3.write(gzip.compress(lines), "data", "b.jsonl.gz")
    s3.write(b"text\n" + "\n".join(SENTENCES).encode(), "data", "c.csv")
    s3.write((tmp_path / "p.parquet").read_bytes(), "data", "d.parquet")
    rows = read_rows(find_files(s3.uri("data")), {"text": "text"})
    assert [cells["text"] for cells, _ in rows] == SENTENCES * 4


@pytest.mark.slow
def test_a_file_of_equal_size_has_another_version(s3: S3) -> None:
    versions = []
    for content in (b"one", b"two"):
        s3.write(content, "x")
        versions += [file.version for file in stores.list_files(s3.uri("x"))]
    assert len(set(versions)) == 2


@pytest.mark.slow
def test_a_model_is_downloaded_once_and_again_when_it_changes(s3: S3) -> None:
    contents = {"config.json": b"{}", "model.safetensors": b"weights", "tokenizer.json": b"{}"}
    for name, content in {**contents, "pytorch_model.bin": b"the same weights"}.items():
        s3.write(content, "m", name)

    def folder(**options: bool) -> Path:
        return Path(find(config(s3.uri("m")), **options)["pretrained_model_name_or_path"])

    first = folder()
    assert {file.name: file.read_bytes() for file in first.iterdir()} == contents
    (first / "marker").touch()
    assert folder() == first and (first / "marker").exists()
    s3.write(b"[]", "m", "config.json")
    assert folder() != first and (folder() / "config.json").read_bytes() == b"[]"
    assert {file.name for file in folder(weights=False).iterdir()} == {"config.json", "tokenizer.json"}


@pytest.mark.slow
def test_a_local_copy_has_only_the_needed_files(s3: S3) -> None:
    for name in "abc":
        s3.write(name.encode(), "run", name)
    with stores.local_folder(s3.uri("run"), {"b"}) as folder:
        assert {file.name: file.read_bytes() for file in folder.iterdir()} == {"a": b"a", "c": b"c"}
    assert not folder.exists()


def test_an_upload_that_breaks_off_has_no_last_file(s3: S3) -> None:
    with pytest.raises(StoreError), stores.new_files(s3.uri("new"), last="a") as new:
        (new / "a").touch()
        (new / "b").symlink_to("nowhere")
    assert s3.names() == []


@pytest.mark.parametrize(
    ("uri", "words"),
    [
        ("s3://no-such-bucket/x", "no file or folder s3://no-such-bucket/x"),
        ("s3://KEY:SE/CRET@bucket/x", "s3://bucket/x was given with credentials"),
        ("s4://bucket/x", "s4"),
    ],
)
def test_faults_are_named_without_credentials(s3_server: str, uri: str, words: str) -> None:
    for call in (stores.list_files, stores.check_writable):
        with pytest.raises(StoreError, match=words) as caught:
            call(uri)
        assert "CRET" not in str(caught.value) and caught.value.advice


@pytest.mark.slow
def test_a_store_that_is_gone_is_given_up_soon(s3: S3, monkeypatch: pytest.MonkeyPatch, connections) -> None:
    s3.stop(monkeypatch)
    with pytest.raises(ModelError, match="Could not connect"):
        find(config(s3.uri("m")))
    with pytest.raises(DataError, match="Could not connect"):
        find_files(s3.uri("data"))
    assert 2 <= connections.count(("127.0.0.1", 9)) <= 4, "two attempts for each"


def test_credentials_are_told_from_names() -> None:
    for uri in ("s3://KEY:SEC/RET@bucket/a", "https://host/a?token=1"):
        assert stores.has_keys(uri) and not stores.has_keys(stores.shown(uri))
    for path in ("s3://bucket/a@b", "gs://bucket/a:b", "/a local/path?", "owner/name"):
        assert not stores.has_keys(path) and stores.shown(path) == path


def test_folders_are_moved_as_well_and_the_group_may_read_the_files(s3: S3, tmp_path: Path) -> None:
    """As a tokenizer's further chat templates, and weights that safetensors wrote."""
    for to in (s3.uri("out"), str(tmp_path / "out")):
        with stores.new_files(to) as new:
            (new / "weights").touch(mode=0o600)
            (new / "templates").mkdir()
            (new / "templates" / "a").write_text("{{ a }}")
    assert s3.read("out", "templates", "a") == (tmp_path / "out" / "templates" / "a").read_bytes() == b"{{ a }}"
    (tmp_path / "any").touch(0o660)
    assert (tmp_path / "out" / "weights").stat().st_mode == (tmp_path / "any").stat().st_mode


@pytest.mark.slow
def test_an_export_is_the_same_folder(s3: S3, tmp_path: Path) -> None:
    run = build_run(tmp_path / "run", max_steps=1)
    for to in (s3.uri("exports", "one"), str(tmp_path / "one")):
        export("tiny", to, None, False, run.output_dir)
    names = sorted(path.name for path in (tmp_path / "one").iterdir())
    assert names == stores.list_names(s3.uri("exports", "one"))
    assert all(s3.read("exports", "one", name) == (tmp_path / "one" / name).read_bytes() for name in names)
