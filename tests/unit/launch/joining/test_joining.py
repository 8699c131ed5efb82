"""What a guest accepts of a run: no code that it has not pinned, and at a site nothing beyond the site's file."""

import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from launch.cli import app
from launch.joining.site_file import read_site
from launch.joining.terms import Offer, accept, guest_name, on_machines
from tests.support.joining import LOSS, stored
from zoray.errors import ConfigError, RunError, ZorayError
from zoray.privacy.key import make_key
from zoray.run_file.load import dump


def test_a_guest_has_its_own_replicas_and_memory(tmp_path):
    run = stored(tmp_path, replicas=9, metrics_port=80, memory={"kind": "streamed", "nvme_path": "/lead"})

    def placed(gpus, *overrides):
        offer = Offer(overrides)
        config = on_machines(accept(run, offer), offer, gpus).config
        return config.replicas, config.gpus_per_replica, config.memory.kind, config.metrics_port

    assert placed(0) == (1, 0, "resident", 0)
    assert placed(4) == (4, 1, "resident", 0)
    assert placed(4, "memory={kind: zero3, shards: 2}") == (2, 1, "zero3", 0)
    assert placed(4, "replicas=3") == (3, 1, "resident", 0)
    assert placed(1, "gpus_per_replica=0.5") == (2, 0.5, "resident", 0)
    with pytest.raises(ConfigError, match="seed"):
        placed(0, "seed=5")


def test_code_is_shown_before_it_runs_and_only_that_code_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    flag = tmp_path / "imported"
    module = tmp_path / "code" / "guest_loss.py"
    module.parent.mkdir()
    module.write_text(LOSS.format(flag=str(flag)))
    run = stored(tmp_path, {"loss": "guest_loss:Mine", "task/functions_dir": str(module.parent)})
    with pytest.raises(RunError, match=r"(?s)loss: guest_loss:Mine.*guest_loss\.py.*--trust") as shown:
        accept(run, Offer())
    assert not flag.exists()

    accepted = accept(run, Offer(trust=True))
    assert flag.exists() and accepted.code.digest in shown.value.advice
    module.write_text("raise SystemExit('other code')\n")
    assert "Mine" in Path(accepted.terms.config.task.functions_dir, module.name).read_text()
    for offer in (Offer(trust=True), Offer(trust=True), Offer(pin=accepted.code.digest)):
        with pytest.raises(RunError, match="has changed"):
            accept(run, offer)


@pytest.mark.parametrize(
    "edit",
    [
        {"objective": "os:system"},
        {"optimizer": "os:system"},
        {"task/kind": "os:system"},
        {"task/reward": ["zoray.rewards:exact", "zoray.rewards:tests"]},
        {"task/reward": "zoray.rewards:os"},
        {"task/tools": ["os:system"]},
        {"task/engine_args": ["--trust-remote-code"]},
        {"trust_remote_code": True},
    ],
    ids=str,
)
def test_these_need_trust(edit, tmp_path):
    with pytest.raises(RunError, match="would execute"):
        accept(stored(tmp_path, edit), Offer())


def test_a_models_own_code_is_pinned_too(tmp_path):
    model = tmp_path / "model"
    model.mkdir()
    for name in ("config.json", "modeling.py", "model.safetensors"):
        (model / name).write_text("{}")
    run = stored(tmp_path, model=str(model), trust_remote_code=True)
    copy = Path(accept(run, Offer(trust=True)).terms.config.model)
    (model / "modeling.py").write_text("other")
    assert (copy / "modeling.py").read_text() == "{}" and (copy / "model.safetensors").is_file()
    with pytest.raises(RunError, match="has changed"):
        accept(run, Offer(trust=True))


@pytest.mark.parametrize("edit", [{"task/chat_template": "/etc/hostname"}, {"task.chat_template": "/etc/hostname"}])
def test_a_run_cannot_have_a_file_read_while_its_keys_are_checked(edit, tmp_path):
    with pytest.raises(RunError, match="not as Zoray writes it"):
        accept(stored(tmp_path, edit), Offer(trust=True))


@pytest.fixture
def site(tmp_path):
    keys = {"name": "north", "train": "rows.csv", "key": make_key(str(tmp_path / "key"), ["north"]), "epsilon": 3}
    (tmp_path / "site.yaml").write_text(json.dumps(keys))
    return read_site(str(tmp_path / "site.yaml"))


PRIVATE = {"sites": {"north": None, "south": None}, "privacy": {"epsilon": 3.0}}


def test_a_site_uses_its_own_paths_whatever_the_run_names(site, tmp_path):
    named = {"sites": {"north": {"train": "/etc/shadow"}}, "privacy": {"epsilon": 2.0, "key": "/mine"}}
    accepted = accept(stored(tmp_path, snapshot_dir="/site", **named), Offer(site=site))
    config = accepted.terms.config.at_site("north")
    assert (config.task.train, config.privacy.key) == ([str(tmp_path / "rows.csv")], str(tmp_path / "key"))
    assert accepted.terms.snapshots == str(tmp_path / "runs/first/snapshots")
    assert "rows.csv" not in dump(accepted.for_lead) and site.key not in dump(accepted.for_lead)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "of_site", "refusal"),
    [
        ({"privacy": None}, {}, "has no privacy"),
        ({"privacy": {"epsilon": 3.5}}, {}, "epsilon 3.5"),
        ({"privacy": {"epsilon": 1.0, "delta": 0.01}}, {}, "delta 0.01"),
        ({}, {"unit": "patient"}, "single rows"),
        ({}, {"key": None}, "has no key"),
        (
            {"sites": {"north": {"eval": True}}, "privacy": {"epsilon": 1.0, "public_eval": True}},
            {"eval": "e"},
            "exact",
        ),
        ({"sites": {"north": {"eval": True}}, "privacy": None}, {"key": None}, "no such data"),
        ({"sites": {"south": None}}, {}, "no site north"),
        ({"model": "/site/model"}, {}, "names /site/model"),
        ({"model": "s3://of-the-site/model"}, {}, "names s3://"),
        ({"model": "runs"}, {}, "names .*runs"),
        (
            {"trainable": {"subspace": {"file": "/site/bases"}}, "optimizer": None, "privacy": None},
            {},
            "names /site/bases",
        ),
    ],
)
def test_a_site_refuses_what_its_file_does_not_allow(keys, of_site, refusal, site, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RunError, match=refusal):
        accept(stored(tmp_path, **PRIVATE | keys), Offer(site=site.model_copy(update=of_site)))


def test_a_site_may_name_a_model_itself_and_only_sites_join_a_run_of_sites(site, tmp_path):
    run = stored(tmp_path, model=str(tmp_path), **PRIVATE)
    offer = Offer([f"model={tmp_path}"], site=site)
    assert accept(run, offer).terms.owners == ("north",)
    with pytest.raises(RunError, match="--site"):
        accept(run, replace(offer, site=None))
    with pytest.raises(ConfigError, match="own name"):
        guest_name("south", site)


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("name: north\ntrain: a\nepsilom: 3\nkey: k", r"(?s)line 3.*mean epsilon"),
        ("name: north\ntrain: a\nepsilon: 3", "both key and epsilon"),
        ("name: North Wing\ntrain: a", "cannot be the name"),
        ("name: north", "train"),
    ],
)
def test_a_wrong_site_file_says_what_and_where(text, fault, tmp_path):
    (tmp_path / "site.yaml").write_text(text)
    with pytest.raises(ConfigError, match=fault):
        read_site(str(tmp_path / "site.yaml"))


def render(*words):
    return CliRunner().invoke(app, ["render", *words], catch_exceptions=False).stdout


def test_a_rendered_guest_runs_join_on_each_pod_and_takes_no_connection():
    words = ["s3://b/runs/First_Run", "--guest=desk", "--no-lead", "--pin=ab", "replicas=3", "gpus_per_replica=1"]
    _, policy, job = yaml.safe_load_all(render(*words, "model=$(HOME)"))
    (guest,) = job["spec"]["template"]["spec"]["containers"]
    options = ["--name=desk", "--replicas=1", "--pin=ab", "--no-lead"]
    assert guest["command"] == ["zoray", "join", *options, "--", words[0], "gpus_per_replica=1", "model=$$(HOME)"]
    assert (job["spec"]["parallelism"], guest["resources"]["limits"]["nvidia.com/gpu"]) == (3, "1")
    assert "ports" not in guest and "ingress" not in policy["spec"] and "persistentVolumeClaim" not in str(job)


@pytest.mark.parametrize(
    "words",
    [["run.yaml", "--guest=a"], ["s3://b/r", "--guest=A"], ["s3://b/r", "--guest=a", "--plain"], ["r", "--pin=a"]],
)
def test_options_that_do_not_fit_a_guest_are_refused(words):
    with pytest.raises(ZorayError, match="guest"):
        render(*words)
