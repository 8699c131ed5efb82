"""The commands on a run whose batch has changed, and what `zoray scale` says of growth."""

from __future__ import annotations

import json
import shlex
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest
import yaml

from actors.metrics.status import Progress, RunStatus
from launch.jobs.advice import for_remote_user
from launch.jobs.in_job import JOB_CONFIG
from launch.serving.served import Served
from launch.watching.client import RunClient
from tests.support.cli import Zoray
from tests.support.job_server import Head
from tests.support.local_run import LocalRun
from tests.support.private_runs import notes, run_file, write_rows
from tests.support.run_builder import BuiltRun, build_run
from tests.support.s3 import S3
from zoray.ledger.commits import Commit
from zoray.ledger.log import Ledger
from zoray.privacy.key import make_key
from zoray.run.folder import RunFolder
from zoray.run_file.load import RunFile, load
from zoray.step.pacing.history import PaceCheck
from zoray.step.pacing.pace import Pacing

pytestmark = pytest.mark.slow

WORKERS = [4, 2, 4, 4, 3, 1]
"""Number of replicas in each step. The last one stays."""

GROWS = {"grow": "replicas", "max_steps": 12, "lr_scheduler_type": "linear", "weight_decay": 0.1}
GROWS |= {"max_batch_size": 1024}  # so short a run would not grow by itself
SPSA = {"directions": 4, "directions_per_pass": 2}


def build_grown(folder: Path, workers: list[int] = WORKERS, **keys: Any) -> BuiltRun:
    stride = Pacing.stride

    def with_workers(self: Pacing, step: int, last: Any, _: int = 1) -> Any:
        return stride(self, step, last, workers[min(step, len(workers) - 1)])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Pacing, "stride", with_workers)
        built = build_run(folder, **(GROWS | keys))
    built.folder.write_state({"state": "done", "text": "the run is complete"})
    return built


@pytest.fixture(scope="module")
def grown(tmp_path_factory: pytest.TempPathFactory) -> BuiltRun:
    """A run that is complete after 8 of "10" steps, of 4, 4, 8, 8, 6, 4, 4 and 4 directions: its progress is 10.4."""
    return build_grown(
        tmp_path_factory.mktemp("grown"), **SPSA, max_steps=10, eval_steps=2, load_best_model_at_end=True
    )


@pytest.fixture
def folder(grown: BuiltRun, tmp_path: Path) -> RunFolder:
    return RunFolder(Path(shutil.copytree(grown.folder.path, tmp_path / "runs" / "tiny")))


def commits_of(folder: RunFolder) -> list[Commit]:
    with folder.store.open_ledger() as ledger:
        return list(ledger.commits())


@pytest.mark.every(3)
@pytest.mark.parametrize(
    ("keys", "workers"),
    [
        ({**SPSA, "method": "curvature", "learning_rate": None}, WORKERS),
        ({"estimator": "backprop", "batch_size": {0: 4, 3: 6, 6: 2}}, WORKERS),
        ({"optimizer": "adamw", "max_steps": None, "num_train_epochs": 1}, [2, 2, 5, 1, 7]),
        ({"optimizer": "adamw", "max_steps": None, "num_train_epochs": 2}, [7]),
        ({**SPSA, "grow": "noise", "max_steps": 52, "max_batch_size": 16}, [1]),
    ],
    ids=["spsa", "sketches with a schedule", "an epoch", "a cut last step", "noise"],
)
def test_the_printed_command_gives_the_same_weights(
    keys: dict[str, Any], workers: list[int], zoray: Zoray, tmp_path: Path
) -> None:
    built = build_grown(tmp_path / "first run", workers, **keys)
    said = zoray("ledger", built.folder.address, "--schedule")
    _, _, path, *overrides = shlex.split(said.err.splitlines()[-1])
    again = LocalRun(RunFile(path, overrides).complete())
    commits = list(again.steps())
    assert len(commits) == built.replica.step and commits[-1].pace == commits_of(built.folder)[-1].pace is not None
    assert again.replica.digest() == built.replica.digest()

    pasted = tmp_path / "first run" / "tiny.yaml"
    pasted.write_text(yaml.safe_dump(yaml.safe_load(pasted.read_text()) | yaml.safe_load(said.out)))
    assert Pacing.of(RunFile(pasted).complete()) == Pacing.of(again.config)
    rows = map(json.loads, zoray("ledger", built.folder.address, "--json").out.splitlines())
    assert [row["size"] for row in rows] == [commit.pace.size if commit.pace else 4 for commit in commits]
    checked = zoray("verify", built.folder.address)
    assert checked.status == 0 and "skipped or repeated" in checked.out, checked


@pytest.mark.parametrize("has_sites", [False, True], ids=["private", "sites"])
def test_the_paces_of_other_kinds_of_runs_pass_the_check(
    has_sites: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zoray.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))
    make_key(str(tmp_path / "key"))
    rows = write_rows(tmp_path / "rows.jsonl", notes(range(300)))
    keys: dict[str, Any] = {"batch_size": {0: 4, 1: 12}, "max_steps": 5}
    overrides = ["privacy=null", "per_pass_batch_size=2"] if has_sites else []
    if has_sites:
        keys["sites"] = {"a": {"train": rows}, "b": {"train": rows}}
    config = load(run_file(tmp_path, **keys), overrides)
    commits = list(LocalRun(config).steps())
    check = PaceCheck(Pacing.of(config), data_sets=1 + has_sites)
    assert commits[-1].pace and not any(map(check.defect, commits))


def test_the_schedule_in_other_forms_and_states(folder: RunFolder, zoray: Zoray) -> None:
    said = zoray("ledger", folder.address, "--schedule", "--json")
    assert json.loads(said.out) == {"directions": {"0": 4, "2": 8, "4": 6, "5": 4}, "grow": None}
    assert "up to step" not in said.err
    assert zoray("ledger", folder.address, "--schedule", "--last", "2").status == 2
    with Ledger.open(folder.ledger, writable=True) as ledger:
        ledger.cut(2)
    said = zoray("ledger", folder.address, "--schedule")
    assert said.out == "directions: 4\ngrow: null\n" and "up to step 2" in said.err


def test_the_schedule_of_a_long_run_keeps_its_delay(zoray, tmp_path, monkeypatch):
    monkeypatch.setattr("zoray.run_file.default_delay.LEAST_STEPS", 12)
    built = build_grown(tmp_path, [1], optimizer="adamw", max_batch_size=None)
    _, _, _, *overrides = shlex.split(zoray("ledger", built.folder.address, "--schedule").err.splitlines()[-1])
    assert load(tmp_path / "tiny.yaml", ["grow=null"]).delay == 1
    assert load(tmp_path / "tiny.yaml", overrides).delay == built.folder.config().delay == 0


def test_a_laptop_is_advised_no_path_of_the_head(folder, zoray, monkeypatch):
    monkeypatch.setenv(JOB_CONFIG, "{}")
    advice = for_remote_user(zoray("ledger", folder.address, "--schedule").err, "head:8265")
    words = shlex.split(advice.splitlines()[-1])
    assert folder.address not in advice and words[1] == "submit" and words[-2:] == ["--address", "head:8265"]


def test_a_pod_advises_an_export_from_its_volume(folder, zoray, monkeypatch):
    monkeypatch.setenv("ZORAY_JOB", f"job/{folder.name}")
    monkeypatch.setenv("POD_NAMESPACE", "team")
    export = for_remote_user(zoray("status", folder.address).out, "head:8265").splitlines()[-1]
    assert shlex.split(export, comments=True)[-3:] == ["--kubernetes", "--namespace", "team"]


def test_the_log_has_the_size_and_progress_of_every_step(folder: RunFolder, zoray: Zoray) -> None:
    rows = [json.loads(line) for line in zoray("ledger", folder.address, "--json").out.splitlines()]
    assert [row["size"] for row in rows] == [4, 4, 8, 8, 6, 4, 4, 4]
    assert [row["progress"] for row in rows] == pytest.approx([1, 2, 3.97, 5.94, 7.43, 8.43, 9.43, 10.43], abs=0.01)
    zoray("ledger", folder.address, "--parquet", "log.parquet")
    assert pyarrow.parquet.read_table("log.parquet")["progress"].to_pylist() == [row["progress"] for row in rows]
    titles, row = map(str.split, zoray("ledger", folder.address, "--last", "1").out.splitlines())
    assert row[titles.index("progress")].startswith("10.4")


def test_it_is_complete_for_every_command(folder: RunFolder, zoray: Zoray) -> None:
    assert "left" not in zoray("status", folder.address).out
    assert json.loads(zoray("status", folder.address, "--json").out)["done"] == 10
    assert "8 (100%)" in zoray("list", "--output-dir", folder.output_dir).out
    assert "finished" in zoray("resume", folder.address).out
    assert json.loads(zoray("eval", folder.address, "--json").out)["step"] == 8
    assert "step 8" in zoray("export", folder.address, "--to", "model").out
    best = {**folder.last("evaluations"), "step": 3, "loss_sum": 0.0}
    folder.append("evaluations", best)
    assert Served(folder.address, "runs").version == "tiny@3"


def test_status_tells_what_is_left_and_how_many_replicas_are_of_use(folder: RunFolder, zoray: Zoray) -> None:
    with Ledger.open(folder.ledger, writable=True) as ledger:
        ledger.cut(4)
    folder.forget("steps", after=3)
    folder.write_state({"state": "stopped", "text": "stopped at step 4"})
    figures = {"batch_size": 16, "passes": 4, "examples_per_second": 12.5, "noise_scale": 48.0, "useful_replicas": 12}
    figures |= {"noise_is_lower_bound": True, "batch_limit": 24}
    folder.append("steps", folder.last("steps") | {"batch_size": 8, "step": 2})
    folder.append("steps", folder.last("steps") | figures)
    text = zoray("status", folder.address).out
    assert all(part in text for part in ("41% of the run is left", "16 examples", "12.5", "least 12 replicas")), text
    assert "growth stops at 24 examples" in text
    assert json.loads(zoray("status", folder.address, "--json").out).items() >= figures.items()
    assert Path(zoray("plot", folder.address).out.strip()).is_file()


def test_verify_refuses_a_ledger_that_skips_examples(folder: RunFolder, zoray: Zoray) -> None:
    last = commits_of(folder)[-1]
    with Ledger.open(folder.ledger, writable=True) as ledger:
        ledger.cut(last.step)
        ledger.append(last.with_pace(last.pace._replace(examples=last.pace.examples + 2)))
    said = zoray("verify", folder.address)
    assert said.status and "Step 7 skips examples" in said.err


def test_a_copy_in_a_bucket_has_the_same_paces(folder: RunFolder, zoray: Zoray, s3: S3) -> None:
    remote = s3.uri("runs", "tiny")
    assert zoray("copy", folder.address, "--to", remote).status == 0
    assert commits_of(RunFolder(remote)) == commits_of(folder)
    for words in (["ledger", "--schedule"], ["ledger", "--json"], ["verify"]):
        assert zoray(*words, remote).out == zoray(*words, folder.address).out != ""
    assert zoray("copy", remote, "--to", "back").status == 0
    assert Path("back/ledger/commits.bin").read_bytes() == (folder.ledger / "commits.bin").read_bytes()


@pytest.fixture
def scale(folder: RunFolder, zoray: Zoray, monkeypatch: pytest.MonkeyPatch) -> Any:
    """`scale(word, ..., keys=, **progress)`: scale a run with other keys, whose coordinator reports this progress."""

    def run(*words: str, keys: tuple[str, ...] = ("grow=null",), **progress: Any) -> Any:
        config = folder.config(list(keys))
        folder.write_config(config)
        before = RunStatus("tiny", "running", 2, (), replace(Progress(3, 10), **progress), {}, grow=config.grow)
        monkeypatch.setattr(RunClient, "scale", lambda *_: before)
        return zoray("scale", folder.address, *words)

    return run


def test_scale_says_what_becomes_of_the_batch(scale: Any) -> None:
    said = scale("16")
    assert "about 1.0 times as fast as 2" in said.out and "with --grow" in said.out and "batch follows" not in said.out
    said = scale("16", "--grow")
    assert "64 examples a step" in said.out and "--schedule" in said.out and not said.err
    assert "worse eval loss" in said.out
    limited = ("grow=replicas", "max_batch_size=32")
    said = scale("16", keys=limited)
    assert "32 examples a step" in said.out and "max_batch_size" in said.err and "--grow" not in said.out
    assert "returns to the run file's 8 examples" in scale("2", "--no-grow", keys=limited).out


@pytest.mark.parametrize("keys", [("grow=null",), ("grow=replicas", "max_batch_size=32")])
def test_scale_prints_keys_that_give_all_replicas_work(scale: Any, folder: RunFolder, keys: tuple[str, ...]) -> None:
    line = scale("16", keys=keys).err.splitlines()[-1]
    config = load(folder.path / "config.yaml", shlex.split(line))
    assert config.replicas == Pacing.of(config).most_passes(0) == 16


def test_scale_counts_directions_if_they_share_examples(scale: Any) -> None:
    said = scale("16", keys=("method=grouped",), batch_size=8)
    assert "32 directions a step with 16 replicas, 4 now" in said.out


@pytest.mark.parametrize("flag", ["--grow", "--no-grow"])
def test_the_flag_reaches_a_cluster(flag: str, head: Head, zoray: Zoray) -> None:
    head.replies = {"GET ": []}
    zoray("scale", "a", "16", flag, "--address", head.address)
    assert head.commands[0].endswith(f"zoray scale runs/a 16 {flag}")
