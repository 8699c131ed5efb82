"""`zoray train --or-resume`, as far as it gets without Ray: which run it means, and when it waits or refuses."""

from __future__ import annotations

import shutil
import time
from contextlib import nullcontext
from pathlib import Path

import pytest

from launch.training import alike, repeat, train
from launch.training.train import Stopped
from tests.support.configs import with_traits
from tests.support.continuing import begun_run
from tests.support.paths import MODEL
from tests.support.run_builder import BuiltRun, build_run, write_config, write_data
from zoray.data.parts.with_run import RunTokens
from zoray.errors import ConfigError, DataError, RunError
from zoray.ledger.store.folder_lock import FolderLock
from zoray.run.folder import RunFolder
from zoray.run_file.load import load
from zoray.run_file.yaml12 import dump_yaml
from zoray.schema import RunConfig
from zoray.schema.fixed import changed
from zoray.schema.traits import Trait
from zoray.system.release import __version__


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> BuiltRun:
    return build_run(tmp_path_factory.mktemp("repeat"), max_steps=1)


def words(built: BuiltRun, *more: str) -> tuple[str, list[str]]:
    """The arguments that mean a run."""
    return str(built.folder.config_path), [f"run_name={built.name}", f"output_dir={built.output_dir}", *more]


@pytest.fixture
def new(built: BuiltRun, tmp_path: Path) -> RunFolder:
    """The folder of a run that was killed before its first step."""
    folder = RunFolder.create(built.config.model_copy(update={"output_dir": str(tmp_path), "run_name": "a"}), "x")
    (folder.path / "state.json.tmp").touch()
    return folder


def test_a_run_without_a_name_cannot_be_found_again(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="run_name is not given"):
        repeat.train_or_resume(str(write_config(tmp_path)), ["run_name=null"])


@pytest.mark.slow
def test_another_computation_under_the_same_name_is_refused(built: BuiltRun) -> None:
    before = built.folder.config_path.read_bytes()
    with pytest.raises(RunError, match=r"epsilon was .* and would become 0.5"):
        repeat.train_or_resume(*words(built, "epsilon=0.5"))
    assert built.folder.config_path.read_bytes() == before


@pytest.mark.slow
def test_another_schedule_is_refused_with_the_way_to_a_larger_batch(built: BuiltRun) -> None:
    with pytest.raises(RunError, match=r"(?s)directions was .* become \{0: \d+, 5: 64\}.*grow=replicas"):
        train.resume(str(built.folder.path), ["directions.5=64"])


@pytest.mark.parametrize("by_signal", [True, False])
def test_keys_that_change_no_result_count_from_then_on(
    built: BuiltRun, by_signal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And a run that `zoray stop` has stopped ends with status 0, or Kubernetes would start it again."""

    def stopped(folder: RunFolder, config: RunConfig) -> None:
        assert (folder.path, config.replicas) == (built.folder.path, 7)
        raise Stopped(by_signal)

    monkeypatch.setattr(repeat, "continue_run", stopped)
    with pytest.raises(Stopped) if by_signal else nullcontext():
        repeat.train_or_resume(*words(built, "replicas=7"))


def test_a_run_that_another_process_has_is_waited_for(built: BuiltRun, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    with FolderLock(built.folder.path) as lock:

        def the_other_ends(seconds: float) -> None:
            waits.append(seconds)
            if len(waits) == 3:
                lock.release()

        monkeypatch.setattr(time, "sleep", the_other_ends)
        monkeypatch.setattr(repeat, "continue_run", lambda *arguments: None)
        repeat.train_or_resume(*words(built))
    assert len(waits) == 3


@pytest.mark.slow
def test_two_commands_of_one_name_do_not_start_the_same_run(
    new: RunFolder, built: BuiltRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = str(built.folder.config_path), ["run_name=a", f"output_dir={new.path.parent}"]
    monkeypatch.setattr(repeat, "LOCK_TIMEOUT", 0.0)
    with FolderLock(new.path), pytest.raises(RunError, match="is being written by process"):
        repeat.train_or_resume(*command)
    assert new.config_path.is_file()
    monkeypatch.setattr(repeat, "train", lambda *arguments: None)
    repeat.train_or_resume(*command)
    assert not new.path.exists()


def test_a_run_that_is_just_starting_is_not_taken_for_an_abandoned_one(
    new: RunFolder, built: BuiltRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has no lock for an instant: before it takes one, and when it hands that to the coordinator."""
    lock = FolderLock(new.path)
    monkeypatch.setattr(repeat, "LOCK_TIMEOUT", 0.0)
    monkeypatch.setattr(time, "sleep", lambda seconds: seconds < 1.0 or lock.acquire())
    with pytest.raises(RunError, match="is being written by process"):
        repeat.train_or_resume(str(built.folder.config_path), ["run_name=a", f"output_dir={new.path.parent}"])
    assert new.config_path.is_file()
    lock.release()


@pytest.mark.slow
def test_a_folder_with_something_else_in_it_is_not_deleted(
    new: RunFolder, built: BuiltRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    (new.path / "notes.md").write_text("mine")
    with pytest.raises(RunError, match="exists already"):
        repeat.train_or_resume(str(built.folder.config_path), ["run_name=a", f"output_dir={new.path.parent}"])
    assert (new.path / "notes.md").exists()


def test_a_failed_start_deletes_its_own_folder_alone(
    built: BuiltRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another process may have taken it over by then."""
    command = str(built.folder.config_path), ["run_name=a", f"output_dir={tmp_path}"]
    path, others = tmp_path / "a", list[FolderLock]()

    def fail(folder: RunFolder, config: object, lock: FolderLock, **_) -> None:
        assert folder.path == path and path.exists()
        lock.release()
        if others:
            others[0].acquire()
        raise RunError("refused")

    monkeypatch.setattr(train, "_run", fail)
    with pytest.raises(RunError, match="refused"):
        train.train(*command)
    assert not path.exists()
    others.append(FolderLock(path))
    with pytest.raises(RunError, match="refused"):
        train.train(*command)
    assert path.exists()
    others[0].release()


@pytest.mark.parametrize(("key", "keys"), [("max_steps", {}), ("num_train_epochs", {"max_steps": None})])
def test_a_run_with_the_default_rate_is_lengthened_and_keeps_it(built, tmp_path, monkeypatch, capsys, key, keys):
    path = write_config(tmp_path, base=built.config.model, estimator="backprop", task={"prompt": "the"}, **keys)
    begun = load(path, [f"{key}=400"])
    shutil.copytree(built.folder.ledger, RunFolder.create(begun, "").ledger)
    continued = []
    monkeypatch.setattr(repeat, "continue_run", lambda folder, config: continued.append(config))
    repeat.train_or_resume(str(path), [f"{key}=800"])
    assert continued[0].max_steps == 2 * begun.max_steps and not changed(begun, continued[0])
    assert f"{begun.learning_rate:g}" in capsys.readouterr().err
    with pytest.raises(RunError, match="learning_rate"):
        repeat.train_or_resume(str(path), [f"{key}=800", "learning_rate=0.5"])


@pytest.mark.slow
def test_fewer_steps_than_are_committed_are_refused(built, tmp_path):
    folder = build_run(tmp_path, base=built.config.model, max_steps=3).folder
    before = folder.config_path.read_bytes()
    with pytest.raises(RunError, match=r"(?s)3 steps.*max_steps=5"):
        train.resume(str(folder.path), ["max_steps=2"])
    assert folder.config_path.read_bytes() == before


def test_files_of_an_upload_are_found_in_the_next_one(built, tmp_path, monkeypatch):
    old, new = (tmp_path / name / "runtime_resources/working_dir_files" / f"_ray_pkg_{name}" for name in "ab")
    old.mkdir(parents=True)
    config = load(write_config(old, base=built.config.model, output_dir=str(tmp_path)), [f"task.functions_dir={old}"])
    folder = RunFolder.create(config, "")
    shutil.copytree(built.folder.ledger, folder.ledger)
    monkeypatch.chdir(shutil.copytree(old, new))
    task = folder.config().task
    assert (task.train, task.eval, task.functions_dir) == (f"{new}/train.jsonl", f"{new}/eval.jsonl", str(new))
    monkeypatch.chdir(tmp_path)
    shutil.rmtree(old)
    with pytest.raises(DataError, match=r"(?s)train\.jsonl.*--working-dir"):
        train.resume(str(folder.path), [])


@pytest.mark.slow
@pytest.mark.parametrize("command", ["resume", "or-resume"])
def test_a_start_that_is_stopped_keeps_its_tokens_and_goes_on(built, tmp_path, monkeypatch, command):
    arguments = str(built.folder.config_path), ["run_name=a", f"output_dir={tmp_path}"]
    tokens = RunTokens(str(tmp_path / "a"))

    def stop(*_, **__):
        tokens.write("drafts/key/1", b"draft")
        tokens.write("turns/key/progress", b"note")
        raise train.Stopped(by_signal=True)

    monkeypatch.setattr(train, "_run", stop)
    with pytest.raises(train.Stopped):
        train.train(*arguments)
    found = []
    monkeypatch.setattr(
        train, "_run", lambda *_, **__: found.extend(map(tokens.read, ["drafts/key/1", "turns/key/progress"]))
    )
    if command == "resume":
        train.resume(tokens.run, [])
    else:
        monkeypatch.setattr(time, "sleep", lambda seconds: None)
        repeat.train_or_resume(*arguments)
    assert found == [b"draft", None]


@pytest.mark.slow
def test_or_join_works_for_the_job_that_has_the_run_and_otherwise_leads(built, monkeypatch):
    done = []
    monkeypatch.setattr(alike, "join_own_run", lambda folder, config: done.append(("joins", config.replicas)))
    monkeypatch.setattr(repeat, "continue_run", lambda folder, config: done.append(("leads", config.replicas)))
    built.folder.write_state({"state": "running"})
    with FolderLock(built.folder.path):
        alike.train_or_join(*words(built, "replicas=3"))
        with pytest.raises(RunError, match="another run under the same name"):
            alike.train_or_join(*words(built, "epsilon=0.5"))
    alike.train_or_join(*words(built, "replicas=4"))
    assert done == [("joins", 3), ("leads", 4)]


def test_or_join_joins_the_job_that_has_won_the_lock(built, monkeypatch):
    joined = []
    lock = FolderLock(built.folder.path)

    def lose(folder, config):
        lock.acquire()
        folder.store.lock().acquire()

    monkeypatch.setattr(time, "sleep", lambda _: None)
    monkeypatch.setattr(repeat, "continue_run", lose)
    monkeypatch.setattr(alike, "join_own_run", lambda folder, config: joined.append(folder.path))
    built.folder.write_state({"state": "running"})
    alike.train_or_join(*words(built))
    lock.release()
    assert joined == [built.folder.path]


BEGUN_WITH = [
    ["learning_rate=0.123", "batch_size=5", "trainable.lora.r=3", "task.max_length=9"],
    ["method=curvature", "directions=6"],
    ["find_rate=true"],
]


@pytest.fixture
def continued(tmp_path, monkeypatch):
    """Return a run with more keys than its file has, and the configuration with which the file continues it."""
    task = {"kind": "causal_lm", "train": write_data(tmp_path, "causal_lm")["train"]}
    path = tmp_path / "run.yaml"
    path.write_text(dump_yaml({"model": str(MODEL), "task": task, "max_steps": 5}))
    configs = []
    monkeypatch.setattr(repeat, "continue_run", lambda folder, config: configs.append(config))

    def continued(release, begun_with, *overrides, traits=()):
        folder = begun_run(with_traits(load(path, begun_with), *traits), tmp_path / "runs", release)
        repeat.train_or_resume(str(path), [f"run_name={folder.name}", f"output_dir={tmp_path / 'runs'}", *overrides])
        return folder.config(), configs.pop()

    return continued


@pytest.mark.parametrize("begun_with", BEGUN_WITH, ids=" ".join)
def test_a_run_of_another_release_keeps_all_keys_that_the_file_does_not_write(continued, begun_with):
    begun, config = continued("0.1.0", begun_with, "replicas=7", traits=[Trait.SEEDED_HEAD])
    assert not changed(begun, config) and (config.replicas, config.traits) == (7, {Trait.SEEDED_HEAD})


@pytest.mark.parametrize("begun_with", BEGUN_WITH, ids=" ".join)
def test_within_a_release_a_key_that_has_left_the_file_makes_another_run(continued, begun_with):
    with pytest.raises(RunError, match="would become"):
        continued(__version__, begun_with)


@pytest.mark.slow
@pytest.mark.parametrize("written", ["batch_size=7", "task.max_length=11", "method=curvature", "learning_rate=0.5"])
def test_a_written_key_must_be_that_of_a_run_of_another_release(continued, written):
    with pytest.raises(RunError, match="would become"):
        continued("0.1.0", BEGUN_WITH[0], written)


@pytest.mark.slow
@pytest.mark.parametrize("written", ["batch_size=5", "task.max_length=9", "trainable=lora", "trainable.lora.r=3"])
def test_a_written_key_leaves_the_other_keys_of_its_section_to_the_run(continued, written):
    assert not changed(*continued("0.1.0", [*BEGUN_WITH[0], "trainable.lora.lora_alpha=5"], written))
