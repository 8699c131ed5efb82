"""What the door for stored runs makes of them, and what a resume leaves in their folders."""

import json
import re

import pytest
import yaml

from launch.results.compact import compact
from launch.results.copy import copy
from launch.results.delete import delete
from launch.results.evaluate import evaluate
from launch.results.export import export
from launch.results.stored import open_run
from launch.training.train import resume
from tests.compatibility.stored import RUNS, exported, longer, runnable, verified
from tests.support.commands import shell, start
from tests.support.without_ray import without_ray
from zoray.config import load
from zoray.errors import ConfigError, LedgerError, RunError, ZorayError
from zoray.ledger.log import Ledger
from zoray.run.folder import RunFolder
from zoray.schema.fixed import fixed_keys
from zoray.system.release import FORMAT

pytestmark = pytest.mark.slow

OTHER_CHECKSUM = "another checksum"
CHANGED = "training data .* have changed"


def go_on(run, *overrides):
    """Resume a run, and return what that adds to its log."""
    log = run / "log.txt"
    before = log.read_text() if log.exists() else ""
    with without_ray():
        resume(str(run), list(overrides))
    return log.read_text().removeprefix(before)


def edit(data):
    data.write_text(data.read_text().replace("the", "a", 1))


def test_each_stored_run_is_written_in_todays_format_with_the_same_keys(runs):
    for name in runnable(RUNS):
        folder = RunFolder(runs / name)
        config = load(folder.config_path, stored=True)
        assert config == folder.config(), name
        folder.write_config(config)
        written = yaml.safe_load(folder.config_path.read_text())
        assert written["format"] == FORMAT and not {"data_rules", "model_rules"} & written.keys(), name
        assert fixed_keys(load(folder.config_path, stored=True)) == fixed_keys(config), name
        open_run(name, str(runs))[2].close()  # it compares the keys with the ledger's


def test_a_stored_configuration_has_the_values_that_its_release_left_out(runs):
    def stored(name, *overrides):
        return load(runs / name / "config.yaml", overrides, stored=True)

    assert stored("v3-fp4").quantization.type == "fp4"
    assert stored("v3-private").privacy.parts == 1
    assert stored("v8-chats").task.split_by == "row" != stored("v9-classifier").task.split_by
    assert [stored(name).task.examples for name in ("core-label-words", "v6-head", "v9-label-words")] == [4, 4, 4]
    assert (stored("v9-no-recipe").method, stored("v9-no-recipe", "max_steps=9").max_steps) == ("curvature", 9)
    with pytest.raises(ConfigError, match="data_rules"):
        load(runs / "v9-no-recipe" / "config.yaml")


def test_classes_keep_their_order(runs, tmp_path, capsys):
    classes = ["Zebra", "apple", "Éclair"]
    run = runs / "v8-classes"
    assert RunFolder(run).config().task.labels == classes
    with open_run("v9-classifier", str(runs))[2] as ledger:  # the same classes in today's order
        assert list(ledger.header["labels"]["id2label"].values()) == ["apple", "Zebra", "Éclair"]
    go_on(run, longer(run.name))
    capsys.readouterr()
    evaluate(str(run), None, True, "runs")
    assert [each["name"] for each in json.loads(capsys.readouterr().out)["classes"]] == classes
    export(str(run), str(tmp_path / "export"), None, False, "runs")
    assert list(json.loads((tmp_path / "export" / "config.json").read_text())["id2label"].values()) == classes


@pytest.mark.every(2)
@pytest.mark.parametrize("name", ["v9-no-recipe", "cores-in-layers"])
def test_the_first_resume_records_the_data_and_later_ones_refuse_others(runs, name):
    run = runs / name
    ledger = (run / "ledger" / "commits.bin").read_bytes()
    assert OTHER_CHECKSUM not in go_on(run, longer(name, 1))
    assert (run / "ledger" / "commits.bin").read_bytes().startswith(ledger)
    edit(run / RunFolder(run).config().task.train)
    with pytest.raises(LedgerError, match=CHANGED):
        go_on(run, longer(name, 2))


def test_other_data_at_the_first_resume_get_one_warning_with_a_way_back(runs):
    run = runs / "v9-no-recipe"
    data = runs / "data" / "text.jsonl"
    original = data.read_text()
    edit(data)
    record = run / "data" / "digest"
    assert re.search(f"{OTHER_CHECKSUM}.*{re.escape(str(record))}", go_on(run, longer(run.name, 1)))
    assert OTHER_CHECKSUM not in go_on(run, longer(run.name, 2))
    data.write_text(original)
    record.unlink()
    assert OTHER_CHECKSUM not in go_on(run, longer(run.name, 3))


@pytest.mark.release
def test_each_site_has_its_own_record(runs, capsys):
    edit(runs / "data" / "text-eval.jsonl")
    said = " ".join(shell(f"zoray resume v3-sites {longer('v3-sites', 1)} 2>&1", runs).split())
    assert "data of site south have" in said and "data of site north have" not in said, said
    digests = verified(runs / "v3-sites", capsys)
    assert digests[3] == RUNS["v3-sites"]["digest"] != digests[4]

    # If the other site has joined first, the run waits for this one. Otherwise it ends.
    edit(runs / "data" / "text.jsonl")
    with start(runs, "resume", "v3-sites", longer("v3-sites", 2)) as resumed:
        said = ""
        while "sites.north.train" not in said and (line := resumed.stdout.readline()):
            said += line
        resumed.terminate()
        resumed.communicate()
    assert "sites.north.train" in said and OTHER_CHECKSUM not in said, said
    assert verified(runs / "v3-sites", capsys) == digests


def test_a_resumed_run_is_copied_compacted_and_deleted(runs, tmp_path, capsys):
    run = runs / "v3-adamw"
    go_on(run, longer(run.name))
    digests = verified(run, capsys)
    other = tmp_path / "elsewhere" / run.name
    copy(str(run), str(other), "runs")
    assert verified(other, capsys) == digests
    delete(str(run), True, "runs")
    assert not run.exists()

    compact(str(other), None, True, "runs")
    with open_run(str(other), "runs")[2] as ledger:
        assert ledger.floor_step == 5
    assert verified(other, capsys)[5] == digests[5]
    edit(runs / "data" / "text.jsonl")
    with pytest.raises(LedgerError, match=CHANGED):
        go_on(other, longer(run.name, 3))


@pytest.mark.parametrize("name", ["core-label-words", pytest.param("v8-classes", marks=pytest.mark.release)])
def test_a_copy_of_a_run_that_was_not_resumed_has_the_same_bits(runs, name, tmp_path):
    other = tmp_path / "elsewhere" / name
    copy(name, str(other), str(runs))
    assert exported(other, tmp_path / "export") == RUNS[name]["tensors"]


def can_export(folder, step, target):
    try:
        export(folder.address, str(target), step, False, "runs")
    except ZorayError:
        return False
    return True


@pytest.mark.release
@pytest.mark.parametrize("name", ["v5-compacted", "v6-continued", "v8-owned", "v8-pipeline"])
def test_a_compacted_run_keeps_the_steps_that_its_limit_promises(runs, name, tmp_path):
    folder = RunFolder.find(name, str(runs))
    end = folder.config().max_steps + 6
    keys = ["eval_steps=2", "save_steps=2", "save_total_limit=3", "compact=true", "replicas=1", "memory={}"]
    go_on(folder.path, f"max_steps={end}", *keys)
    losses = {row["step"]: row["loss"] for row in folder.rows("evaluations") if row["step"]}
    best = min(losses, key=losses.get)
    promised = list(dict.fromkeys([best, end, end - 2, end - 4]))[:3]
    assert [step for step in range(1, end + 1) if can_export(folder, step, tmp_path / str(step))] == sorted(promised)


@pytest.mark.parametrize("place", ["config.yaml", "ledger"])
def test_a_later_format_is_refused_in_words(runs, place):
    run = runs / "v9-no-recipe"
    folder = RunFolder(run)
    folder.write_config(folder.config())
    if place == "ledger":
        with folder.open_ledger() as ledger:
            header = ledger.header | {"format": FORMAT + 1}
        (folder.ledger / "commits.bin").unlink()
        Ledger.create(folder.ledger, header).close()
    else:
        keys = yaml.safe_load(folder.config_path.read_text()) | {"format": FORMAT + 1, "a_later_key": 1}
        folder.config_path.write_text(yaml.safe_dump(keys))
    before = {path: path.read_bytes() for path in (folder.config_path, folder.ledger / "commits.bin")}
    for verb in (lambda: open_run(str(run), "runs"), lambda: go_on(run, "max_steps=9")):
        with pytest.raises(RunError, match=f"(?si)format {FORMAT + 1}.*upgrade"):
            verb()
    assert {path: path.read_bytes() for path in before} == before
