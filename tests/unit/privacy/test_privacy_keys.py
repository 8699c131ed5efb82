"""A key has one budget, one site and one data set, whatever a run file says. Unbound accounts keep their charges."""

import json
import shutil
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from typer.testing import CliRunner

from actors.replica.redaction import redaction_for
from actors.transport.comparison import Comparison
from actors.transport.records import HandshakeReply
from launch.cli import app
from launch.runtime.preflight import check_inputs
from tests.support.private_runs import configure, curator_of, notes, write_rows
from zoray.errors import ConfigError
from zoray.model.weights.source import load_tokenizer
from zoray.privacy.accounting import BudgetTerms, spent
from zoray.privacy.key import make_key
from zoray.privacy.randomness import Secret
from zoray.run.identity import Identity
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task
from zoray.system.release import FORMAT

OLD_KEY = bytes(range(32))
OLD_NOISE = 0.5


@pytest.fixture(autouse=True)
def _no_search_for_noise(monkeypatch):
    monkeypatch.setattr("zoray.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))


@pytest.fixture
def folder(tmp_path):
    write_rows(tmp_path / "rows.jsonl", notes(range(300)))
    write_rows(tmp_path / "others.jsonl", notes(range(300, 600)))
    return tmp_path


def at_site(folder, site, files, privacy=(), task=(), **keys):
    """Return the configuration of a site, in a run whose sites read `files`. None stands for a run without sites."""
    if site is None:
        return configure(folder, privacy, task, **keys)
    sites = {name: {"train": str(folder / f"{file}.jsonl")} for name, file in files.items()}
    return configure(folder, privacy, task, sites=sites, site=site, **keys)


def budget(folder, site=None, files=None, **keys):
    return curator_of(at_site(folder, site, files or {site: "rows"}, **keys)).budget


def keygen(folder, *words):
    CliRunner().invoke(app, ["keygen", str(folder / "key"), *words], catch_exceptions=False)


def contents(folder):
    return {path: path.read_bytes() for path in (folder / "key").rglob("*") if path.is_file()}


def allow_another_run(folder, site):
    if site:
        shutil.rmtree(folder / "key" / site / "bound")


def old_account(folder, site, charges, file="rows"):
    """Add to a key what release 0.3.0 left of a run. Return its terms."""
    key = folder / "key"
    place = key / (site or "")
    (place / "charges").mkdir(parents=True)
    (key / "key.json").write_text(json.dumps({"key": OLD_KEY.hex(), "address": str(key)}))
    config = at_site(folder, site, {site: file})
    task = load_task(config, load_tokenizer(config), for_training=False)
    secret = Secret(OLD_KEY).derive(site, task.digest)
    rows = task.train_size + int(secret.derive("count", 10.0).gaussian(1, 10.0)[0])
    terms = {"epsilon": 5.0, "delta": 1e-5, "batch_size": 8, "steps": 4, "rows": rows, "multiplier": OLD_NOISE}
    (place / "terms.json").write_text(json.dumps(terms))
    for number in range(charges):
        (place / "charges" / str(number)).write_text(f"old {number}")
    return BudgetTerms(**terms)


def sums_left(budget):
    for count in range(10):
        try:
            budget.charge(f"new {count}")
        except ConfigError as error:
            assert "is spent" in error.what
            return count
    raise AssertionError("the budget has no end")


@pytest.mark.slow
@pytest.mark.parametrize("first", [None, "north"])
def test_another_name_of_the_site_gets_no_budget(folder, first):
    keygen(folder)
    assert sums_left(budget(folder, first)) == 4
    before = contents(folder)
    attempts = [("north-1", {"north-1": "rows"}), ("south", {"north": "rows", "south": "others"})]
    for site, files in [*attempts, (None if first else "north", None)]:
        with pytest.raises(ConfigError, match="The key belongs to"):
            budget(folder, site, files)
    with pytest.raises(ConfigError, match="is spent"):
        budget(folder, first).charge("another")
    assert contents(folder) == before


@pytest.mark.slow
def test_one_key_serves_the_different_rows_of_one_runs_sites(folder):
    keygen(folder)
    files = {"north": "rows", "south": "others"}
    assert sums_left(budget(folder, "north", files)) == 4
    write_rows(folder / "mixed.jsonl", notes(range(250, 550)))
    for file in ("rows", "mixed"):
        with pytest.raises(ConfigError, match="same training rows"):
            budget(folder, "south", files | {"south": file})
    with pytest.raises(ConfigError, match="other training data"):  # the same rows, by another column
        budget(folder, "south", files | {"south": "rows"}, task={"text_pair_column": "patient"})
    assert sums_left(budget(folder, "south", files)) == 4


def test_a_small_file_that_two_sites_name_is_refused(folder):
    keygen(folder)
    small = write_rows(folder / "small.jsonl", notes([1000, 1001]))
    sites = {"north": {"train": [str(folder / "rows.jsonl"), small]}}
    sites["south"] = {"train": [str(folder / "others.jsonl"), small]}
    assert curator_of(configure(folder, sites=sites, site="north")).budget
    with pytest.raises(ConfigError, match="same training rows"):
        _ = curator_of(configure(folder, sites=sites, site="south")).budget


@pytest.mark.slow
def test_one_key_does_not_give_a_unit_two_budgets(folder):
    keygen(folder)
    write_rows(folder / "later.jsonl", [*notes(range(300, 600)), {"text": "again", "label": 0, "patient": 0}])
    keys = {"privacy": {"unit": "patient"}}
    budget(folder, "north", {"north": "rows", "south": "later"}, **keys)
    with pytest.raises(ConfigError, match="equal values of 'patient'"):
        budget(folder, "south", {"north": "rows", "south": "later"}, **keys)
    assert budget(folder, "south", {"north": "rows", "south": "others"}, **keys).terms.unit == "patient"


@pytest.mark.slow
@pytest.mark.parametrize(("words", "warnings"), [((), 1), (("--site", "north", "--site", "south"), 0)])
def test_the_header_has_each_sites_noise_and_equal_keys_are_a_warning(folder, words, warnings):
    keygen(folder, *words)
    files = {"north": "rows", "south": "others"}
    replies = Comparison(files)
    records = {}
    for site in files:
        config = at_site(folder, site, files)
        facts = redaction_for(config).data_facts(load_task(config, load_tokenizer(config)))
        records[site] = facts.header["privacy"]
        identity = Identity("", "", "", "", "", facts.digest, {})
        replies.add(config, HandshakeReply(identity, {"identity": {}, **facts.header}, 1, 1, 0, 0.0, (), "", ()), site)
    header = replies.of_run().header
    assert {site: facts["privacy"] for site, facts in header["sites"].items()} == records and "privacy" not in header
    assert len(replies.warnings) == warnings


def test_keygen_sets_the_site_and_the_limits(folder):
    keygen(folder, "--site", "north", "--site", "south", "--epsilon", "3")
    before = contents(folder)
    refused = [("north-1", {}), (None, {}), ("north", {"epsilon": 3.5}), ("north", {"delta": 2e-5})]
    for site, privacy in refused:
        with pytest.raises(ConfigError, match="made for"):
            budget(folder, site, privacy=privacy)
    assert contents(folder) == before
    assert budget(folder, "north", privacy={"epsilon": 2}).terms.epsilon == 2
    with pytest.raises(ConfigError, match="same training rows"):
        budget(folder, "south")


@pytest.mark.parametrize("words", ["--site ../x", "--site North", "--epsilon 0", "--epsilon nan", "--delta 1"])
def test_keygen_refuses_what_no_run_can_have(tmp_path, words):
    with pytest.raises(ConfigError) as caught:
        keygen(tmp_path, *words.split())
    assert caught.value.where == words.split()[0] and not (tmp_path / "key").exists()


@pytest.mark.release
def test_a_key_serves_one_set_of_rows_in_any_form(folder):
    keygen(folder)
    first = curator_of(configure(folder))
    assert first.data_name == curator_of(configure(folder)).data_name
    longer = curator_of(configure(folder, task={"max_length": 64}))
    assert longer.budget.secret.name() == first.budget.secret.name()  # no row is cut
    assert longer.data_name != first.data_name  # and the headers do not tell that

    table = folder / "rows.csv"
    table.write_text("label,text\n" + "".join(f"{row['label']},{row['text']}\n" for row in notes(range(300))[::-1]))
    assert budget(folder, task={"train": str(table), "max_length": 4}).terms == first.budget.terms
    for numbers in (range(1, 300), range(2000)):
        with pytest.raises(ConfigError, match="other training data"):
            budget(folder, task={"train": write_rows(folder / "changed.jsonl", notes(numbers))})
    with pytest.raises(ConfigError, match="8 units of 'patient'"):
        budget(folder, privacy={"unit": "patient"})


@pytest.mark.parametrize(("delta", "warnings"), [(1e-4, 0), (1e-3, 1)])
def test_a_delta_near_one_over_the_rows_is_a_warning(folder, delta, warnings):
    keygen(folder)
    assert len(curator_of(configure(folder, {"delta": delta})).warnings) == warnings


def test_a_key_below_a_folder_of_runs_is_a_warning(folder, capsys):
    key = make_key(str(folder / "runs" / "key"))
    (folder / "link").symlink_to(folder / "runs")
    for name, place in (("output_dir", "runs"), ("output_dir", "link"), ("snapshot_dir", "runs/key")):
        check_inputs(configure(folder, {"key": key}, **{"output_dir": str(folder / "run"), name: str(folder / place)}))
        assert f"below {name}" in capsys.readouterr().err
    check_inputs(configure(folder, {"key": key}, output_dir=str(folder / "run")))
    assert not capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("name", ["output_dir", "snapshot_dir"])
def test_a_key_below_the_runs_of_a_bucket_is_refused(folder, name, s3):
    with pytest.raises(ConfigError, match=f"below {name}"):
        check_inputs(configure(folder, {"key": s3.uri("all/key")}, **{name: s3.uri("all")}))


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("site", [None, "north"])
def test_an_old_key_goes_on_with_what_it_has_spent(folder, site):
    terms = old_account(folder, site, charges=3)
    keys = {"privacy": {"epsilon": 5}}
    write_rows(folder / "many.jsonl", notes(range(1000)))
    with pytest.raises(ConfigError, match="other training data"):
        budget(folder, site, {site: "many"}, task={} if site else {"train": str(folder / "many.jsonl")}, **keys)
    allow_another_run(folder, site)
    stored = curator_of(at_site(folder, site, {site: "rows"}, **keys))
    assert stored.budget.terms == terms and not stored.warnings
    stored.budget.charge("old 1")
    assert sums_left(stored.budget) == 1
    with pytest.raises(ConfigError, match="The key belongs to"):
        budget(folder, "north-1", **keys)
    write_rows(folder / "rows.jsonl", notes(range(1, 300)))
    with pytest.raises(ConfigError, match="other training data"):
        budget(folder, site, **keys)


@pytest.mark.slow
def test_the_sites_of_an_old_run_keep_their_own_budgets(folder):
    files = {"north": "rows", "south": "others"}
    for site, file in files.items():
        old_account(folder, site, charges=1, file=file)
    budgets = [budget(folder, site, files, privacy={"epsilon": 5}) for site in files]
    assert [sums_left(one) for one in budgets] == [3, 3]


@pytest.mark.slow
def test_what_an_old_key_has_spent_outside_the_run_counts_whatever_its_rows_were(folder):
    old_account(folder, "north", charges=4)
    old_account(folder, "south", charges=1, file="others")
    assert sums_left(budget(folder, "south", {"south": "others"}, privacy={"epsilon": 5})) < 3


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("sites", [["north-1"], ["north", "north-1"]])
def test_what_an_old_key_has_spent_on_the_same_rows_under_other_names_counts(folder, sites):
    north = old_account(folder, "north", charges=2)
    own = old_account(folder, "north-1", charges=1)
    epsilon = (spent(own, 3, (north, 2)) + spent(own, 4, (north, 2))) / 2
    assert spent(own, 4) < epsilon and epsilon > 4  # from 4 on, the count's noise is the same
    for site in ("north", "north-1"):
        path = folder / "key" / site / "terms.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"epsilon": epsilon}))
    files = dict.fromkeys(sites, "rows")
    *_, last = (budget(folder, site, files, privacy={"epsilon": epsilon}) for site in sites)
    assert sums_left(last) == 2 and last.epsilon == spent(own, 3, (north, 2))
    assert len(list((folder / "key" / "north-1" / "charges").iterdir())) == 3


@pytest.mark.release
def test_keys_in_a_bucket_are_bound_alike(folder, s3):
    privacy = {"key": make_key(s3.uri("key"))}
    files = {"north": "rows", "south": "rows"}
    assert sums_left(budget(folder, "north", files, privacy=privacy)) == 4
    with pytest.raises(ConfigError, match="same training rows"):
        budget(folder, "south", files, privacy=privacy)
    with pytest.raises(ConfigError, match="The key belongs to"):
        budget(folder, "north-1", privacy=privacy)
    with pytest.raises(ConfigError, match="made for site east, site west"):
        budget(folder, "north", privacy={"key": make_key(s3.uri("keys"), ["east", "west"])})


@pytest.mark.slow
@pytest.mark.parametrize("site", [None, "north"])
def test_another_format_gets_only_what_is_left_of_a_key(folder, site, monkeypatch):
    keygen(folder)
    config = at_site(folder, site, {site: "rows"})
    first = curator_of(config)
    first.budget.charge("of the old run")
    name = first.data_name
    monkeypatch.setattr("zoray.data.load._ROWS_FORMAT", FORMAT + 1)
    if site:
        before = contents(folder)
        with pytest.raises(ConfigError, match="format"):
            curator_of(config)
        assert contents(folder) == before
        allow_another_run(folder, site)
    second = curator_of(config)
    assert second.budget.terms == first.budget.terms and second.data_name != name
    assert sums_left(second.budget) == 3


@pytest.mark.slow
def test_a_stored_run_keeps_the_names_of_its_sums(folder):
    def name(text=None, **keys):
        config = configure(folder, **keys).model_dump() | ({"inherited": {"noise_keys": text}} if text else {})
        replica = SimpleNamespace(step=0, digest=lambda: 0)
        return curator_of(RunConfig.model_validate(config)).draw(replica, 0).secret.name()

    keygen(folder)
    assert name() != name(seed=5)
    assert name("as it began") == name("as it began", seed=5) not in (name(), name("another run"))


@pytest.mark.slow
def test_a_part_with_a_larger_clip_norm_is_not_noised_under_the_same_name(folder):
    def parts(clip):
        config = configure(folder, {"clip": clip, "parts": 2}).model_dump() | {"inherited": {"noise_keys": "the same"}}
        return curator_of(RunConfig.model_validate(config)).draw(SimpleNamespace(step=0, digest=lambda: 0), 0).parts

    keygen(folder)
    large, small = parts(100.0), parts(1.0)
    assert large.name == small.name and large.begin(0)
    large.put(0, np.ones(3))
    assert large.read(0, 3).tolist() == [1, 1, 1] and small.read(0, 3) is None
