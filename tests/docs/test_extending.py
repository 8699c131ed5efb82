"""The section "Parts of your own" of docs/python.md, followed to the letter in a user's folder."""

import re

import pytest

from launch.results.export import export
from launch.results.verify import verify
from tests.support.commands import shell
from tests.support.manual import DOCS, code_blocks, sections
from tests.support.paths import ROOT
from tests.support.run_builder import write_data
from zoray.errors import ConfigError, LedgerError
from zoray.run.folder import RunFolder
from zoray.run_file.load import load

PAGE = sections(DOCS / "python.md")["Parts of your own"]


@pytest.fixture
def folder(tmp_path):
    for name, text in re.findall(r'```\w+ title="(.+?)"\n(.*?)```', PAGE, re.DOTALL):
        (tmp_path / name).write_text(re.sub("model: .*", f"model: {ROOT}/tests/model\nmax_steps: 4", text))
    write_data(tmp_path, "causal_lm")
    (tmp_path / "train.jsonl").rename(tmp_path / "texts.jsonl")
    held_out = (tmp_path / "eval.jsonl").read_text().replace('"text": "', '"text": "and ')  # no trained row is scored
    (tmp_path / "held-out.jsonl").write_text(held_out)
    return tmp_path


@pytest.mark.release
def test_a_run_trains_with_the_users_own_parts(folder, tmp_path_factory):
    elsewhere = tmp_path_factory.mktemp("elsewhere")  # Ray's workers would find modules in the working directory
    (commands,) = code_blocks(PAGE, "sh")
    previewed, trained = (
        shell(line.replace("run.yaml", f"{folder}/run.yaml"), elsewhere) for line in commands.splitlines()
    )
    assert re.search(r"^\w.*⟦", previewed, re.MULTILINE) and "Lion" in trained
    run = RunFolder(elsewhere / "runs" / "endings")
    before, *_, after = run.rows("evaluations")
    assert after["loss"] < before["loss"]
    verify(str(run.path), "")
    for name in ("parts.py", "ending.py"):
        (elsewhere / name).write_text((folder / name).read_text().replace("0.99", "0.95"))
    with pytest.raises(LedgerError, match="optimizer"):
        export(str(run.path), str(folder / "out"), None, True, "", [f"task.functions_dir={elsewhere}"])


@pytest.mark.parametrize(
    ("key", "name", "fact"),
    [
        ("optimizer", "parts:Lyon", "Lyon"),
        ("optimizer", "nowhere:Lion", "beside the run file"),
        ("optimizer", "parts:PerExample", "subclass"),
        ("optimizer", "parts:SlopeOptimizer", "direction"),
        ("optimizer", "parts.Lion", "package.module:Class"),
        ("loss", "parts:Lion", "subclass"),
        ("loss", "likelyhood", "likelihood"),
        ("task.kind", "ending:EndingEncoder", "TaskSection"),
    ],
)
def test_a_wrong_name_is_refused_with_its_key(key, name, fact, folder):
    with pytest.raises(ConfigError) as caught:
        load(folder / "run.yaml", [f"{key}={name}"])
    assert fact in str(caught.value) and key in caught.value.where
