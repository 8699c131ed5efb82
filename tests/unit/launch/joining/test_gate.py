"""All that a run can make a guest open passes one gate, and the guest uses nothing else until it ends."""

import json
import sys
import threading
import typing
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from pydantic import BaseModel

from actors.guests.host import TurnedAway
from actors.replica.actor import ReplicaActor
from launch.joining import terms
from launch.joining.gate import ROLES, Role, is_plain
from launch.joining.site_file import Site
from launch.joining.terms import Offer, accept, for_takeover
from launch.training import join
from launch.watching.plot import plot
from tests.support.joining import BASE, LOSS, TASK, stored
from tests.support.paths import MODEL
from zoray.errors import ModelError, RunError, ZorayError
from zoray.ledger.store.folder import FolderStore
from zoray.model.weights.confined import with_confined_models
from zoray.run.folder import RunFolder, StorageError
from zoray.run_file.load import _PATHS, dump
from zoray.schema import RunConfig
from zoray.schema.tasks import TASKS
from zoray.system import file_clients, files
from zoray.system.deleting import Proof
from zoray.system.files import cache_root
from zoray.user_code.pickles import write_stub
from zoray.user_code.portable import PYTHON

SITES = {"sites": {"north": None}}
SITE = Site(name="north", train=["/site/rows.csv"])


def text_keys(annotation, key=()):
    """Yield the keys below a type that can hold a free text."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is typing.Literal or annotation in (int, float, bool, type(None)):
        return
    if origin is typing.Annotated:
        yield from text_keys(arguments[0], key)
    elif origin is dict:
        inner = set(text_keys(arguments[1], (*key, "*")))
        yield from (key if found == (*key, "*") else found for found in inner)
    elif origin is not None:
        for argument in arguments:
            yield from () if argument is ... else text_keys(argument, key)
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, field in annotation.model_fields.items():
            yield from text_keys(field.annotation, (*key, name))
    else:
        yield key


def with_role(*roles):
    return [".".join(key) for key, role in ROLES.items() if role in roles]


def naming(key, value):
    """Return the edit that gives a key a value."""
    first, *rest = key.replace("*", "north").split(".")
    if first == "task":
        return {f"task/{rest[0]}": value}
    for name in reversed(rest):
        value = {name: value}
    return {first: value}


@pytest.fixture
def opened(monkeypatch):
    """The addresses that were handed to fsspec. None is opened."""
    addresses = []

    def connect(path, *arguments, **keywords):
        addresses.append(path)
        raise FileNotFoundError(path)

    monkeypatch.setattr(file_clients, "connect", connect)
    monkeypatch.setattr(files, "connect", connect)
    return addresses


@pytest.fixture
def marking(tmp_path, monkeypatch):
    """A folder with the module `mark`, and the file that importing it makes."""
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    folder = tmp_path / "code1"
    folder.mkdir()
    (folder / "mark.py").write_text(LOSS.format(flag=str(tmp_path / "imported")))
    return SimpleNamespace(folder=folder, flag=tmp_path / "imported")


def test_every_key_that_holds_a_text_has_a_role():
    sections = TASKS.values()
    keys = {*text_keys(RunConfig), *(key for section in sections for key in text_keys(section, ("task",)))}
    assert not keys - ROLES.keys(), "give these keys a role in launch/joining/gate.py"
    assert {key for key, role in ROLES.items() if role is Role.TEXT} <= keys
    assert all(ROLES[key] is not Role.TEXT for key in _PATHS)


def test_a_new_key_would_be_noticed():
    class Inner(BaseModel):
        paths: list[str] | None

    class New(BaseModel):
        number: int | typing.Literal["auto"]
        anything: typing.Any
        by_name: dict[str, Inner]

    assert set(text_keys(New)) == {("anything",), ("by_name", "*", "paths")}


@pytest.mark.slow
@pytest.mark.parametrize("key", with_role(Role.MODEL, Role.FILE, Role.CODE_FOLDER, Role.PLACE))
def test_no_key_makes_a_guest_open_another_protocol(key, tmp_path, opened):
    code = {"loss": "mark:Mine", "trust_remote_code": True}
    addresses = [f"file://{tmp_path}", "reference://x", "new://x", "S3://b/x", "s3://b/x::memory://y", "zip::x"]
    for address, site in zip(addresses, [None, SITE] * 3, strict=True):
        run = stored(tmp_path, code | naming(key, [address] if key.endswith("train") else address))
        with pytest.raises(RunError, match=f"in {key.replace('*', 'north')}, and a guest opens no"):
            accept(run, Offer(trust=True, site=site))
    assert not opened


@pytest.mark.slow
@pytest.mark.parametrize("key", with_role(Role.MODEL, Role.FILE, Role.CODE_FOLDER))
def test_no_key_makes_a_site_open_what_is_not_the_runs(key, tmp_path, marking, opened, monkeypatch):
    monkeypatch.chdir(tmp_path)
    inputs = tmp_path / "runs/first/inputs"
    (inputs / "with-link").mkdir(parents=True)
    (inputs / "link").symlink_to(marking.folder)
    (inputs / "with-link/mark.py").symlink_to(marking.folder / "mark.py")
    for path in (marking.folder, "code1", "s3://other/x", inputs / "link", inputs / "with-link", inputs / "../.."):
        run = stored(tmp_path, {"loss": "mark:Mine", "trust_remote_code": True} | naming(key, str(path)), **SITES)
        with pytest.raises(RunError, match=f"in {key}, and a site opens only"):
            accept(run, Offer(trust=True, site=SITE))
    assert not opened and not marking.flag.exists() and not (cache_root() / "code").exists()


@pytest.mark.slow
@pytest.mark.parametrize("key", with_role(Role.PLACE, Role.LEAD))
def test_a_site_has_its_own_value_or_refuses(key, tmp_path):
    try:
        accepted = accept(stored(tmp_path, naming(key, "/named/by/run1"), **SITES), Offer(site=SITE))
    except ZorayError:
        assert ROLES[tuple(key.split("."))] is Role.PLACE
        return
    assert "/named/by" not in dump(accepted.terms.config.at_site("north")) + accepted.terms.snapshots


@pytest.mark.slow
@pytest.mark.parametrize("key", with_role(Role.CODE))
def test_no_key_runs_code_without_trust(key, tmp_path, marking):
    for value in ("mark:Mine", ["mark:Mine"], "mark:Mine\n"):
        run = stored(tmp_path, {"task/functions_dir": str(marking.folder)} | naming(key, value))
        with pytest.raises(RunError, match=r"would execute|not as Zoray writes"):
            accept(run, Offer())
    assert not marking.flag.exists()


@pytest.mark.slow
@pytest.mark.parametrize("key", with_role(Role.TEXT))
def test_a_text_is_neither_opened_nor_imported(key, tmp_path, marking, opened):
    for value in ("mark:Mine", "memory://x"):
        run = stored(tmp_path, {"task/functions_dir": str(marking.folder)} | naming(key, value))
        with suppress(ZorayError):
            accept(run, Offer())
    assert not opened and not marking.flag.exists()


@pytest.mark.parametrize("key", with_role(Role.REVISION, Role.TEMPLATE))
def test_a_revision_or_a_template_is_no_path(key, tmp_path):
    for path in (str(tmp_path / "secret"), "../../secret"):
        with pytest.raises(RunError, match="not as Zoray writes"):
            accept(stored(tmp_path, naming(key, path)), Offer())


def test_a_site_uses_no_tracker_and_no_branch_of_the_hub(tmp_path, monkeypatch):
    monkeypatch.setattr(terms, "installed", lambda name: True)
    assert with_role(Role.TRACKERS) == ["report_to"]
    assert accept(stored(tmp_path, report_to=["wandb"], **SITES), Offer(site=SITE)).for_lead.report_to == []
    with pytest.raises(RunError, match="no commit"):
        accept(stored(tmp_path, revision="main", **SITES), Offer(site=SITE))


def test_the_user_may_name_what_the_run_may_not(tmp_path, marking):
    run = stored(tmp_path, {"task/train": "memory://rows.csv"})
    assert accept(run, Offer(["task.train=memory://rows.csv"])).terms.config.task.train == "memory://rows.csv"
    run = stored(tmp_path, {"loss": "mark:Mine", "task/functions_dir": "/lead"}, **SITES)
    accept(run, Offer([f"task.functions_dir={marking.folder}"], site=SITE, trust=True))
    assert marking.flag.exists()
    for override in ("task.functions_dir=", "task={kind: causal_lm}"):
        with pytest.raises(RunError, match="names /lead"):
            accept(run, Offer([override], site=SITE, trust=True))


def test_a_path_that_ends_in_a_digit_does_not_come_back(tmp_path, marking, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = stored(tmp_path, {"loss": "mark:Mine", "task/functions_dir": "code1", "model": "model1"})
    config = accept(run, Offer([f"model={MODEL}"], trust=True)).terms.config
    assert Path(config.task.functions_dir).is_relative_to(cache_root()) and config.model == str(MODEL)


def test_a_guest_finds_the_inputs_of_a_run_under_another_mount(tmp_path, marking):
    rows, code = "inputs/train-0123456789abcdef.parquet", "inputs/code-0123456789abcdef"
    run = stored(tmp_path, {"task/train": f"/lead/first/{rows}"})
    (run.path / "inputs").mkdir()
    (run.path / rows).touch()
    marking.folder.rename(run.path / code)
    assert accept(run, Offer()).terms.config.task.train == str(run.path / rows)
    run = stored(tmp_path, {"loss": "mark:Mine", "task/functions_dir": f"/lead/first/{code}"}, **SITES)
    assert list(accept(run, Offer(site=SITE, trust=True)).code.files) == ["mark.py"]


def test_the_version_of_a_living_lead_is_compared_first(tmp_path):
    run = stored(tmp_path, {"new_key": 1})
    with run.store.lock().acquire() as lock:
        run.write_state({"state": "running", "job": lock.term.job, "version": "9.0"})
        with pytest.raises(RunError, match=r"Zoray 9\.0"):
            accept(run, Offer())
        run = stored(tmp_path)
        for state in ({"job": "an earlier one", "version": "0.4.1"}, {}):
            run.write_state({"state": "running", **state})
            accept(run, Offer())


# One pinned configuration


def as_guest(run, offer):
    accepted = accept(run, offer)
    return join.Guest(run, accepted, offer, lambda: for_takeover(run, accepted, offer), join._Screen(join.Display(run)))


def with_pickled_loss(marking):
    entry = {"file": f"{'0' * 64}.pickle", "python": PYTHON, "versions": {}, "imports": []}
    write_stub(marking.folder / "pickled.py", {"loss": entry})
    return {"loss": "pickled:loss", "task/functions_dir": str(marking.folder)}


@pytest.mark.parametrize("has_pickle", [False, True])
def test_the_end_of_a_run_is_shown_without_loading_its_configuration(has_pickle, tmp_path, marking, capsys):
    stay = as_guest(stored(tmp_path, **SITES), Offer(site=SITE, may_lead=False))
    edit = with_pickled_loss(marking) if has_pickle else {"task/functions_dir": str(marking.folder)}
    run = stored(tmp_path, edit | {"task/kind": "mark:Mine"}, **SITES)
    run.write_state({"state": "stopped", "text": "stopped by a request"})
    join._show_end(stay.folder)
    assert not marking.flag.exists() and "5 steps are left" in capsys.readouterr().out


def test_a_takeover_drops_a_limit_that_a_resume_has_removed(tmp_path):
    accepted = accept(stored(tmp_path, save_total_limit=1, compact=True), Offer())
    config = for_takeover(stored(tmp_path), accepted, Offer())
    assert (config.save_total_limit, config.compact) == (None, False)


def test_a_takeover_follows_the_runs_numbers_and_nothing_else(tmp_path, marking):
    constant = {"lr_scheduler_type": "constant", "warmup_steps": 0}
    offer = Offer(["save_steps=3"])
    accepted = accept(stored(tmp_path, **constant, dtype="auto"), offer)
    edit = {"model": "other/model", "loss": "mark:Mine", "task/functions_dir": str(marking.folder)}
    edit |= {"trust_remote_code": True, "snapshot_dir": "/other", "report_to": "all", "task/train": "/other"}
    config = for_takeover(stored(tmp_path, edit, **constant, max_steps=9, save_steps=7), accepted, offer)
    assert (config.max_steps, config.dtype, config.save_steps) == (9, "float32", 3)
    named = [name for name in RunConfig.model_fields if not is_plain(name)]
    assert all(getattr(config, name) == getattr(accepted.for_lead, name) for name in named)
    assert not marking.flag.exists()
    with pytest.raises(RunError, match="seed"):
        for_takeover(stored(tmp_path, **constant, seed=77), accepted, offer)


@pytest.mark.slow
def test_plot_loads_no_pickle(tmp_path, marking):
    run = stored(tmp_path, with_pickled_loss(marking))  # the pickle is missing, so loading it would fail
    (run.path / "metrics").mkdir()
    run.append("steps", {"step": 0, "loss": 1.0, "gradient_rms": 1.0, "epsilon": 1.0})
    plot(run.address, tmp_path / "plot.png", "runs")
    assert (tmp_path / "plot.png").exists()


# A guest's life


def test_a_guest_that_is_turned_away_by_a_new_run_joins_that(tmp_path, monkeypatch):
    run = stored(tmp_path)
    run.write_state({"state": "running"})
    run.store.create_ledger({}).close()
    rates = []

    def stay(folder, accepted, offer, lead_config):
        rates.append(accepted.terms.config.learning_rate)
        stored(tmp_path, learning_rate=0.5)
        raise TurnedAway("another configuration")

    monkeypatch.setattr(join, "_stay", stay)
    with pytest.raises(TurnedAway):
        join.join.__wrapped__(run.address, "runs", Offer())
    assert rates == [0.1, 0.5]


def test_a_waiting_guest_outlasts_an_outage_and_warns_once(tmp_path, monkeypatch, capsys):
    run = stored(tmp_path)
    run.write_state({"state": "running"})
    replies = iter([StorageError("Denied."), False, StorageError("Slow down."), StorageError("Slower."), True])

    def has(store, name):
        if isinstance(reply := next(replies), Exception):
            raise reply
        return reply

    monkeypatch.setattr(FolderStore, "has", has)
    monkeypatch.setattr(join, "time", SimpleNamespace(sleep=lambda seconds: None))
    with pytest.raises(StorageError, match="Denied"):
        join._wait_for_run(run.address)
    assert join._wait_for_run(run.address)[0].address == run.address
    assert capsys.readouterr().out.count("warning") == 1


def test_a_guest_says_that_it_waits_for_the_lock_of_a_silent_lead(tmp_path, capsys):
    run = stored(tmp_path)
    stay = as_guest(run, Offer())
    stay._host = SimpleNamespace(silence=60.0, has_lead=True)
    with run.store.lock().acquire():
        stay._watch_lead()
    assert "lock" in capsys.readouterr().out


@pytest.mark.slow
def test_a_missing_bucket_is_told_from_an_empty_one(s3):
    assert join._lacks_bucket(RunFolder(f"s3://{s3.bucket}-missing/runs/first"))
    assert not join._lacks_bucket(RunFolder(f"s3://{s3.bucket}/runs/first"))


@pytest.mark.slow
@pytest.mark.parametrize("keeps_ledger", [False, True])
def test_a_guest_that_leads_a_deleted_run_stops_it_and_frees_its_name(keeps_ledger, s3, monkeypatch):
    from actors.coordinator.supervision import supervisor

    config = RunConfig.model_validate({**BASE, "task": TASK | {"train": "owner/data"}})
    run = RunFolder(f"s3://{s3.bucket}/runs/first")
    run.write_config(config)
    run.store.create_ledger({}).close()

    class Supervisor:
        interrupted = False

        def __init__(self, folder, *arguments):
            self.folder = folder
            self.stopped = threading.Event()

        def __enter__(self):
            return self

        def __exit__(self, *raised):
            pass

        def prepare(self):
            names = ["config.yaml"] if keeps_ledger else list(run.store.objects.sizes())
            run.store.objects.remove(names, Proof(run.address))

        def stop(self):
            self.interrupted = True
            self.stopped.set()

        def run(self):
            self.folder.store.create(f"ledger/slots/{0:012d}/{9:012d}", b"a commit")
            assert self.stopped.wait(30)
            return SimpleNamespace(reason="stopped")

    monkeypatch.setattr(supervisor, "Supervisor", Supervisor)
    monkeypatch.setattr("launch.joining.life._DELETION_INTERVAL", 0.05)
    farewells = []
    stay = as_guest(run, Offer(name="desk"))
    stay._host = SimpleNamespace(leave=farewells.append)
    stay._embedded = True
    stay._take_over()
    assert farewells == ["the run is deleted"]
    assert bool(run.store.objects.sizes()) == keeps_ledger


# The files of a model


def at_north(model):
    keys = {"model": model, "revision": None, "task": TASK, "sites": {"north": {"train": "rows.csv"}}}
    return RunConfig.model_validate(BASE | keys).at_site("north")


def upload(s3, **changes):
    """Return the configuration of a site whose model is an upload, with these settings added to its files."""
    contents = {file.name: file.read_bytes() for file in MODEL.iterdir()}
    for name, settings in changes.items():
        contents[name] = json.dumps(json.loads(contents.get(name, "{}")) | settings).encode()
    for name, content in contents.items():
        s3.client.put_object(Bucket=s3.bucket, Key=f"runs/.inputs/0/model/{name}", Body=content)
    return at_north(f"s3://{s3.bucket}/runs/.inputs/0/model")


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("model.safetensors.index.json", {"weight_map": {"a": "/site/weights"}}),
        ("pytorch_model.bin.index.json", {"weight_map": {"a": "../weights"}}),
        ("tokenizer_config.json", {"tokenizer_class": "BertTokenizer", "vocab": "/site/rows.csv"}),
        ("tokenizer_config.json", {"init_inputs": ["rows.csv"]}),
        ("special_tokens_map.json", {"vocab_file": "~/key.json"}),
        ("tokenizer.json", {"model": {"vocab": "/site/rows.csv"}}),
        ("config.json", {"transformers_weights": "other.safetensors.index.json"}),
        ("config.json", {"attn_implementation": {"text_config": "owner/kernel"}}),
        ("adapter_config.json", {"base_model_name_or_path": "/site/model"}),
    ],
    ids=str,
)
def test_a_model_cannot_name_a_file_of_the_site(name, settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.csv").touch()
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / name).write_text(json.dumps(settings))
    monkeypatch.setattr("zoray.model.weights.bucket.download_folder", lambda uri, weights: tmp_path)
    with pytest.raises(ModelError, match=f"model's {name} names"):
        with_confined_models(at_north("s3://bucket/model"))


@pytest.mark.slow
def test_a_site_loads_the_copy_that_it_has_checked(s3):
    harmless = {"name_or_path": "/lead/model", "sep_token": "/", "vocab_file": "vocab.txt"}
    config = with_confined_models(upload(s3, **{"tokenizer_config.json": harmless}))
    changed = upload(s3, **{"tokenizer_config.json": {"vocab": "/site/rows.csv"}})
    with pytest.raises(ModelError, match="vocab"):
        ReplicaActor().load("r0", changed, "snapshots")
    assert "rows.csv" not in Path(config.model, "tokenizer_config.json").read_text()
    assert Path(config.model, "model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.parametrize("loader", ["zoray.model.weights.source.load_tokenizer", "zoray.step.loading.load.load_placed"])
def test_the_errors_of_loading_a_model_stay_at_the_site(loader, monkeypatch):
    def fail(*arguments, **keywords):
        raise ModelError("It has read alice's row.")

    monkeypatch.setattr(loader, fail)
    with pytest.raises(ModelError) as raised:
        ReplicaActor().load("r1", at_north(str(MODEL)), "snapshots")
    assert "alice" not in str(raised.value) and "alice" in (cache_root() / "logs/replicas.log").read_text()
