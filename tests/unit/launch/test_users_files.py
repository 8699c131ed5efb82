"""No verb deletes or overwrites a file of the user's, even if it has one of Zoray's own names."""

import json
import os
import socket
from contextlib import chdir, suppress
from pathlib import Path
from tempfile import mkdtemp

import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from launch.cli import app
from launch.jobs.replies import _staging_place
from launch.training import repeat
from launch.watching.monitor import write_settings
from tests.support.compaction import new_run
from tests.support.paths import MODEL
from tests.support.without_ray import without_ray
from zoray.errors import ResourceError, RunError, ZorayError
from zoray.run.own_files import remove_run
from zoray.system.deleting import Proof, Unproven, remove_tree
from zoray.system.files import new_files

HEX = "0123456789abcdef"
LEFTOVER = f".new-{socket.gethostname()}_99999999_abcd1234"

IN_A_RUN = [
    *("config.yaml", "config.spare.yaml", "log.txt", "plot.png", "state.json", "token", "lock", ".flock", ".id"),
    *("core.safetensors", "handover.json", "ledger/commits.bin", "ledger/floor/headers.bin", "metrics/steps.jsonl"),
    *(f"tokens/parts/{HEX}", f"tokens/drafts/{HEX}/a", f"inputs/tokenizer-{HEX}/tokenizer.json", f".new-{HEX}"),
    *("tensorboard/events.out.tfevents.1.host", "wandb/run-20260101_101010-abcd/output.log", f"requests/{HEX}.json"),
]
ON_A_SHELF = [
    *(".owner.json", ".zoray", ".pruned-by-coordinator-up-to-1", ".transfer-1f/a", f"{LEFTOVER}/a"),
    *("step-1/part-0-of-1.safetensors", "step-2/snapshot.json", "step-2/moments.safetensors"),
]
ELSEWHERE = [
    *("plot.png", "a.png", "page.html", "steps.parquet", "runs/.a.error", "runs/.b.error", f"runs/{LEFTOVER}/a"),
    *(f"runs/.new-{socket.gethostname()}_notes", "out/.zoray", "out/config.json", "out/README.md", "out/key.json"),
]
PLANTED = st.one_of(
    st.lists(st.sampled_from(IN_A_RUN), min_size=1, max_size=6).map(lambda names: [f"runs/a/{n}" for n in names]),
    st.lists(st.sampled_from(IN_A_RUN), min_size=1, max_size=3).map(lambda names: [f"out/{n}" for n in names]),
    st.lists(st.sampled_from(ON_A_SHELF), min_size=1, max_size=2).map(lambda names: [f"shelf/a/{n}" for n in names]),
    st.lists(st.sampled_from(ELSEWHERE), min_size=1, max_size=6),
)
VERBS = [
    "train run.yaml",
    "train run.yaml --or-resume",
    "train run.yaml --or-join",
    "train run.yaml --or-resume task.train=missing.jsonl",
    "train runs/a/config.yaml --or-resume",
    "resume a max_steps=3",
    "resume a --repair --break-lock",
    "compact a --yes",
    "delete a --yes",
    "delete out --yes",
    "export a --to out",
    "copy a --to out",
    "keygen out",
    "plot a --to plot.png",
    "plot a --to page.html",
    "ledger a --parquet steps.parquet",
]


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(repeat, "MAKING_SECONDS", 0.0)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


def run_file(root):
    rows = root / "rows.jsonl"
    rows.write_text(
        "".join(json.dumps({"prompt": f"{n} plus one is", "completion": f" {n + 1}"}) + "\n" for n in range(8))
    )
    keys = {"model": str(MODEL), "task": {"train": str(rows)}, "optimizer": "adamw", "batch_size": 2, "max_steps": 2}
    keys |= {"replicas": 1, "save_steps": 1, "save_total_limit": 1, "lr_scheduler_type": "constant"}
    return json.dumps(keys | {"output_dir": str(root / "runs"), "run_name": "a", "snapshot_dir": str(root / "shelf")})


def play(root, names, verbs):
    """Plant files, run verbs, and return the files that have changed. Any verb may refuse."""
    keys = run_file(root)
    planted = {root / name: f"# the user's {name}\n{keys}\n" for name in ("run.yaml", *names)}
    for path, text in planted.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    with chdir(root), without_ray():
        for verb in verbs:
            with suppress(ZorayError):
                app(verb.split(), standalone_mode=False)
    return [path for path, text in planted.items() if not (path.is_file() and path.read_text() == text)]


@pytest.mark.slow
@pytest.mark.parametrize("examples", [12, pytest.param(300, marks=[pytest.mark.release, pytest.mark.timeout(1200)])])
def test_verbs_leave_planted_files_unchanged(tmp_path, examples):
    @seed(0)
    @settings(max_examples=examples, database=None, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.lists(PLANTED, min_size=1, max_size=2), st.sampled_from(VERBS[:3]), st.permutations(VERBS))
    def check(groups, start, verbs):
        names = [name for group in groups for name in group]
        assert play(Path(mkdtemp(dir=tmp_path)), names, [start, *verbs[:6]]) == []

    check()


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        ["runs/a/config.yaml"],
        ["runs/a/config.yaml", f"runs/a/tokens/parts/{HEX}"],
        ["runs/a/config.yaml", "runs/a/lock", "runs/a/.flock", "runs/a/.id"],
        [f"runs/a/{name}" for name in IN_A_RUN],
        *([f"shelf/a/{name}"] for name in ON_A_SHELF[::2]),
    ],
)
def test_a_folder_is_not_taken_for_zorays_by_its_names(tmp_path, names):
    assert play(tmp_path, names, [*VERBS[:10], VERBS[1]]) == []


@pytest.mark.slow
def test_other_json_in_a_table_is_no_row(tmp_path):
    names = ["runs/a/config.yaml", "runs/a/metrics/steps.jsonl"]
    assert play(tmp_path, names, [*VERBS[:4], "plot a --to page.html", "plot a --to plot.png"]) == []


@pytest.mark.slow
def test_results_replace_earlier_results_and_nothing_else(tmp_path):
    assert play(tmp_path, ELSEWHERE, [VERBS[1], *VERBS[10:]]) == []
    for verb, name in (("plot a --to", "new.png"), ("plot a --to", "new.html"), ("ledger a --parquet", "new.parquet")):
        (tmp_path / name).touch()  # as `mktemp` leaves it
        with chdir(tmp_path):
            for _ in range(2):
                os.utime(name, (0, 0))
                app([*verb.split(), name], standalone_mode=False)
                assert os.stat(name).st_mtime > 0 < os.stat(name).st_size


def test_a_start_that_has_failed_leaves_what_the_user_has_added(tmp_path):
    folder, _ = new_run(str(tmp_path))
    (folder.path / "notes.md").write_text("mine")
    remove_run(folder)
    assert os.listdir(folder.path) == ["notes.md"]
    with pytest.raises(RunError):
        remove_run(folder)


def test_only_the_temporary_folders_of_dead_writers_are_cleared(tmp_path):
    with new_files(str(tmp_path)) as staging:
        inner = staging.name
    dead = tmp_path / LEFTOVER.replace("abcd", "dead") / inner
    mine = tmp_path / LEFTOVER / "mine"
    for folder in (dead, mine):
        folder.mkdir(parents=True)
    with new_files(str(tmp_path)):
        pass
    assert os.listdir(tmp_path) == [LEFTOVER]


def killed_export(folder):
    """Leave in a folder what an export does that is killed while it writes."""
    with new_files(str(folder)) as staging:
        draft = folder / LEFTOVER / staging.name
    draft.mkdir(parents=True)
    (draft / "model.safetensors").write_text("half")


@pytest.mark.slow
def test_a_killed_export_does_not_block_its_folder(zoray, built, tmp_path):
    killed_export(tmp_path / "out")
    assert zoray("export", built.folder.address, "--to", str(tmp_path / "out")).status == 0
    assert not list((tmp_path / "out").glob(".*"))


def test_a_killed_download_of_an_export_does_not_block_its_folder(tmp_path):
    killed_export(tmp_path)
    assert _staging_place(tmp_path) == tmp_path and not os.listdir(tmp_path)


def test_the_monitor_replaces_only_its_own_settings(tmp_path):
    for _ in range(2):
        write_settings(tmp_path / "own", "http://127.0.0.1:1", 5.0)
    (tmp_path / "prometheus.yml").write_text("mine")
    with pytest.raises(ResourceError):
        write_settings(tmp_path, "http://127.0.0.1:1", 5.0)
    assert (tmp_path / "prometheus.yml").read_text() == "mine"


@pytest.mark.parametrize("name", ["ab", "a/../ab", "."])
def test_a_proof_covers_nothing_outside_of_its_folder(tmp_path, name):
    for folder in ("a", "ab"):
        (tmp_path / folder).mkdir()
    with pytest.raises(Unproven):
        remove_tree(tmp_path / name, Proof.made(tmp_path / "a"))
    assert sorted(os.listdir(tmp_path)) == ["a", "ab"]
