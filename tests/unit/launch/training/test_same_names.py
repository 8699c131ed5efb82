"""Runs, copies and users' files may have the same names. A command changes only the run that it was given."""

import os
import shutil
from contextlib import chdir
from pathlib import Path
from tempfile import mkdtemp

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from launch.jobs.job_client import FOLDER_KEY
from launch.results.delete import delete
from tests.support.compaction import extend, floor_at, new_run
from tests.support.run_builder import write_config
from tests.support.without_ray import without_ray
from zoray.errors import RunError
from zoray.run.compaction import sweep
from zoray.run.folder import RunFolder
from zoray.run.retention import Shelf, prune_unclaimed, remove_incomplete
from zoray.run.snapshot_owner import OWNER, take_for_new_run, take_for_stored_run

PLACES = st.sampled_from(["runs", ".", "backup", "runs/a", "runs/a/snapshots", "shelf"])
SHELVES = st.sampled_from(["shelf", "shelf", None, "runs"])
FOLDERS = st.sampled_from(["", "inputs", "metrics", "ledger", "tokens", "snapshots/best", "snapshots/step-2", "step-2"])
FILES = st.sampled_from(["notes.jsonl", "model.safetensors", "step-3", ".new-idea", "token/config.yaml", "wandb"])
EVENTS = st.one_of(
    st.tuples(st.just("train"), PLACES, SHELVES),
    st.tuples(st.just("copy"), PLACES, st.integers(0, 3)),
    st.tuples(st.just("write"), st.integers(0, 3), st.booleans(), FOLDERS, FILES),
)


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def write(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(str(path))
    return path


def start(output_dir, snapshot_dir):
    """Make the run `a`, with a snapshot of step 2."""
    folder, config = new_run(str(output_dir), snapshot_dir=snapshot_dir and str(snapshot_dir))
    take_for_new_run(folder, config)
    with folder.store.lock(), folder.store.create_ledger({}) as ledger:
        extend(ledger, 2)
    folder.append("steps", {"step": 0})
    for name in ("part-0-of-1.safetensors", "snapshot.json"):
        write(Path(folder.snapshots_of(config), "step-2", name))
    return folder


class World:
    """Makes runs called `a` and users' files, and has its own record of the run for which each file was written."""

    def __init__(self, root):
        self.root = root
        self.runs = []
        self.owners = {}

    def train(self, place, shelf):
        run = self.root / place / "a"
        if run.exists() or (shelf and (self.root / shelf / "a/step-3").exists()):  # both are refused
            return
        if shelf:  # as the refusal of a second run advises
            shutil.rmtree(self.root / shelf / "a/step-2", ignore_errors=True)
        before = contents(self.root)
        start(run.parent, shelf and self.root / shelf)
        self.owners |= {path: run for path, _ in contents(self.root).items() - before.items()}
        self.runs.append(run)

    def copy(self, place, number):
        source = self.runs[number % len(self.runs)]
        run = self.root / place / "a"
        if run.exists():
            return
        for path in contents(source):
            relative = path.relative_to(source)
            if self.owners.get(path) == source and relative.parts[0] not in ("step-2", OWNER):
                self.owners[shutil.copyfile(path, write(run / relative))] = run
        self.runs.append(run)

    def write(self, number, is_on_shelf, folder, name):
        write((self.root / "shelf/a" if is_on_shelf else self.runs[number % len(self.runs)]) / folder / name)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [25, pytest.param(500, marks=pytest.mark.release)])
def test_deleting_one_run_leaves_all_else_unchanged(tmp_path, monkeypatch, examples):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)

    @seed(0)
    @settings(max_examples=examples, database=None)
    @given(PLACES, SHELVES, st.lists(EVENTS, min_size=5, max_size=9), st.integers(0, 3), st.booleans())
    def check(place, shelf, events, number, by_name):
        world = World(Path(mkdtemp(dir=tmp_path)))
        for event, *arguments in [("train", place, shelf), *events]:
            getattr(world, event)(*arguments)
        run = world.runs[number % len(world.runs)]
        before = contents(world.root)
        with chdir(world.root):
            words = ("a", True, os.path.relpath(run.parent)) if by_name else (str(run), True, "runs")
            if by_name and world.root / "a" in set(world.runs) - {run}:
                with pytest.raises(RunError, match=f"{world.root}/a.*{run}"):
                    delete(*words)
                assert contents(world.root) == before
                return
            delete(*words)
        assert contents(world.root) == {path: old for path, old in before.items() if world.owners.get(path) != run}

    check()


def test_a_name_of_two_runs_is_refused_by_the_verbs_that_destroy(zoray, tmp_path):
    here = start(Path.cwd(), None)
    below = start(Path.cwd() / "runs", None)
    before = contents(tmp_path)
    for words in (["delete", "--yes"], ["compact", "--yes"]):
        said = zoray(*words, "a")
        assert said.status == 6 and here.address in said.err and below.address in said.err
    with without_ray():
        assert below.address in zoray("resume", "a", "--repair").err
    assert contents(tmp_path) == before
    assert RunFolder.find(below.reference).address == RunFolder.find("a", below.output_dir).address == below.address


@pytest.mark.parametrize(
    ("only", "words"),
    [(".", "a --output-dir backup"), (".", "a/ --output-dir runs"), ("runs", "./a"), ("b", "b/a --output-dir backup")],
)
def test_no_other_run_stands_in_for_one_that_is_gone(zoray, only, words):
    folder = start(Path.cwd() / only, None)
    assert zoray("delete", *words.split(), "--yes").status == 6 and folder.store.has_ledger()


def test_ray_address_alone_deletes_nothing_on_a_cluster(zoray, head, monkeypatch):
    folder = start(Path.cwd() / "runs", None)
    monkeypatch.setenv("RAY_ADDRESS", f"http://{head.address}")
    for words in (["delete", "--yes"], ["resume", "--repair"]):
        said = zoray(*words, "a")
        assert said.status == 6 and folder.address in said.err and "RAY_ADDRESS" in said.err
    assert zoray("delete", "runs/a", "--yes").status == 0 and not folder.path.exists()
    assert "--address" in zoray("delete", "a", "--yes").err and not head.commands


def test_a_name_of_two_runs_on_a_cluster_is_refused(zoray, head):
    head.replies["GET "] = [{"metadata": {FOLDER_KEY: path}, "start_time": 0} for path in ("/one/a", "/two/a")]
    for words in (["delete", "--yes"], ["compact", "--yes"], ["resume", "--repair"]):
        said = zoray(*words, "a", "--address", head.address)
        assert said.status == 6 and "/one/a" in said.err and "/two/a" in said.err and not head.commands


def take(path):
    folder = RunFolder(path)
    with folder.store.open_ledger() as ledger:
        take_for_stored_run(folder, folder.config(), ledger)


def test_snapshots_follow_a_move_but_not_a_copy_or_a_path(tmp_path):
    shelf = tmp_path / "shelf"
    first = start(tmp_path / "runs", shelf).path
    old = shutil.copytree(first, tmp_path / "old/a")
    with pytest.raises(RunError, match=str(first)):
        take(old)
    shutil.rmtree(first)
    take(old)
    shutil.rmtree(shelf / "a/step-2")
    with RunFolder(old).store.lock(), pytest.raises(RunError, match=str(old)):  # it has no snapshot yet
        start(tmp_path / "meanwhile", shelf)
    start(tmp_path / "runs", shelf).path.rename(tmp_path / "second")
    old.rename(first)
    before = contents(shelf)
    with pytest.raises(RunError, match=str(shelf)):
        take(first)
    delete(str(first), True, "runs")
    assert contents(shelf) == before


def test_a_copy_of_runs_with_their_snapshots_owns_those(tmp_path):
    start(tmp_path / "project/runs", "../shelf")
    before = contents(tmp_path)
    run = shutil.copytree(tmp_path / "project", tmp_path / "copy") / "runs/a"
    take(run)
    delete(str(run), True, "runs")
    assert contents(tmp_path) == before


def test_compaction_leaves_an_export_in_the_folder_of_a_snapshot(tmp_path):
    folder = start(tmp_path, None)
    places = [parent / f"step-1-{'0' * 16}" for parent in (folder.snapshots, folder.ledger / "floor")]
    for place in places:
        write(place / "snapshot.json")
        write(place / "model.safetensors")
    with folder.store.open_ledger(writable=True) as ledger:
        ledger.drop(floor_at(ledger, 2))
        sweep(ledger, Shelf(folder, folder.config()), lambda: None)
    assert list(map(os.listdir, places)) == [["model.safetensors"]] * 2


@pytest.mark.parametrize("name", ["metrics/ratings.csv", ".git/HEAD", "ledger/floor/step-2/moments.safetensors"])
def test_or_resume_clears_no_folder_with_weights_or_files_of_the_user(zoray, built, tmp_path, monkeypatch, name):
    monkeypatch.setattr("time.sleep", lambda seconds: None)
    file = write(new_run(str(tmp_path))[0].path / name)
    with without_ray():
        said = zoray("train", "--or-resume", str(built.folder.config_path), "run_name=a", f"output_dir={tmp_path}")
    assert said.status == 6 and file.exists()


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("has_record", [True, False])
def test_a_trial_and_a_copy_leave_the_only_copies_of_a_run(zoray, tmp_path, has_record):
    shelf = tmp_path / "shelf/tiny"
    file = str(write_config(tmp_path, snapshot_dir=str(shelf.parent), replicas=1))
    with without_ray():
        assert zoray("train", file, "output_dir=trial", "max_steps=4").status == 0
        shutil.rmtree(shelf)
        keys = ["output_dir=real", "seed=1", "max_steps=4", "save_steps=2", "compact=true"]
        assert zoray("train", file, *keys).status == 0
        if not has_record:  # as in release 0.7.0
            (shelf / OWNER).unlink()
        shutil.copytree("real", "copy")
        before = contents(shelf)
        for run in ("trial/tiny", "copy/tiny"):
            for verb, *words in (["compact", "--yes"], ["resume", "--repair", "max_steps=6"]):
                said = zoray(verb, run, *words, "save_total_limit=1")
                assert said.status == 6 and str(shelf) in said.err
            assert str(shelf) in zoray("delete", run, "--yes").out and not os.path.exists(run)
        assert contents(shelf) == before
        assert zoray("resume", "real/tiny", "max_steps=6").status == 0
    assert zoray("export", "real/tiny", "--step=2", "--to=out").status == 0
    assert zoray("delete", "real/tiny", "--yes").status == 0
    assert not shelf.exists() and not os.listdir("real")


def test_rotation_leaves_an_export_in_the_folder_of_a_snapshot(tmp_path):
    folder, config = new_run(str(tmp_path))
    shelf = Shelf(folder, config)
    exports = [write(folder.snapshots / f"step-{step}/model.safetensors") for step in range(1, 6)]
    manifests = [write(export.with_name("snapshot.json")) for export in exports[1:]]
    remove_incomplete(shelf.place, 5)
    prune_unclaimed(shelf.place, 5, keep=3)
    shelf.prune(shelf.look(5, None))
    assert contents(folder.snapshots).keys() == {*exports, *manifests[-2:]}
