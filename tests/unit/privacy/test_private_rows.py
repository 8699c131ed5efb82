"""Epsilon is stated for what a clip bounds: no row is read twice or scored exactly, and a unit counts once."""

import gzip
import json
import random
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from launch.preparing.preview import preview
from tests.support.local_run import LocalRun
from tests.support.private_runs import configure, curator_of, notes, run_file, vectors, write_rows
from zoray.data.private_rows import PrivateRows
from zoray.errors import DataError
from zoray.privacy.key import make_key
from zoray.privacy.randomness import Secret
from zoray.schema.fixed import fixed_keys
from zoray.step.gradients.curator import RADIUS, Draw, clipped_sum

SPSA = {
    "optimizer": None,
    "method": "mezo",
    "batch_size": None,
    "per_direction_batch_size": 1000,
    "learning_rate": 0.01,
}


@pytest.fixture(autouse=True)
def _no_search_for_noise(monkeypatch):
    monkeypatch.setattr("zoray.privacy.account.calibrated", lambda terms: replace(terms, multiplier=1.0))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Has a key, data/notes.jsonl, and the same rows under other names."""
    monkeypatch.chdir(tmp_path)
    make_key("key")
    original = tmp_path / "data" / "notes.jsonl"
    write_rows(original, notes(range(300)))
    write_rows(tmp_path / "copies" / "notes.jsonl", notes(range(300)))
    (tmp_path / "copies" / "notes.jsonl.gz").write_bytes(gzip.compress(original.read_bytes()))
    (tmp_path / "link.jsonl").symlink_to(original)
    table = "".join(f"{row['text']},{row['label']}.0\n" for row in notes(range(100)))
    (tmp_path / "copies" / "notes.csv").write_text("text,label\n" + table)
    return tmp_path


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    "train",
    [
        "copies",
        ["copies/notes.jsonl", "copies/notes.csv"],
        ["data", "data/notes.jsonl"],
        ["data", "link.jsonl"],
        ["data", "copies/notes.jsonl.gz"],
    ],
)
def test_rows_that_are_read_twice_are_refused_before_the_key_is_bound(folder, train):
    with pytest.raises(DataError, match="read several times"):
        _ = curator_of(configure(folder, task={"train": train})).budget
    assert [path.name for path in (folder / "key").iterdir()] == ["key.json"]


def test_an_unbound_account_gets_no_exception(folder):
    terms = {"epsilon": 3.0, "delta": 1e-5, "batch_size": 8, "steps": 4, "rows": 700, "multiplier": 1.0}
    (folder / "key" / "terms.json").write_text(json.dumps(terms))
    with pytest.raises(DataError, match="read several times"):
        _ = curator_of(configure(folder, task={"train": "copies"})).budget


def test_files_of_one_name_with_different_rows_are_a_warning(folder):
    write_rows(folder / "copies" / "notes.ndjson", notes(range(300, 600)))
    rows = PrivateRows(configure(folder, task={"train": ["copies/notes.jsonl", "copies/notes.ndjson"]}))
    assert not rows.faults and len(rows.warnings) == 1


def test_the_preview_counts_equal_rows(folder, capsys):
    write_rows(folder / "rows.jsonl", notes([*range(40), 3, 3, 7]))
    preview(str(run_file(folder)), [])
    printed = capsys.readouterr()
    assert "43 rows, of which 5 are equal" in printed.out and "5 of 43" in printed.err


@pytest.mark.slow
@pytest.mark.parametrize("held_out", [["data/notes.jsonl"], "data/note*", "link.jsonl", "copies/notes.csv"])
def test_training_rows_are_no_held_out_data_under_any_spelling(folder, held_out):
    config = configure(folder, {"public_eval": True}, {"train": "data", "eval": held_out})
    with pytest.raises(DataError, match="rows of the training data"):
        _ = curator_of(config).budget


@pytest.mark.parametrize("common", [0.0, 0.05, 0.5])
def test_rows_that_are_equal_by_chance_are_told_from_copies(folder, common):
    rng = random.Random(0)
    numbers = [rng.randrange(10) if rng.random() < common else 10 + row for row in range(1200)]
    write_rows(folder / "rows.jsonl", notes(numbers[:1000]))
    for held_out, faults in ((numbers[1000:], 0), (numbers[:200], 1)):
        task = {"eval": write_rows(folder / "held-out.jsonl", notes(held_out))}
        assert len(PrivateRows(configure(folder, {"public_eval": True}, task)).faults) == faults


def test_units_are_counted_however_they_are_spelled_and_read(folder):
    spellings = [17, 17.0, "17", " 17 ", "17.0", "017", "b"]
    write_rows(folder / "rows.jsonl", [{"text": "a note", "label": 0, "Patient": cell} for cell in spellings])
    config = configure(folder, {"unit": "patient"}, {"train": ["rows.jsonl", "rows.jsonl"]})
    curator = curator_of(config)
    assert curator.budget.account.request.count == 3
    assert sorted(unit.tolist() for unit in curator._task.units) == [
        [0, 1, 2, 3, 4, 7, 8, 9, 10, 11],
        [5, 12],
        [6, 13],
    ]
    assert fixed_keys(config)["privacy.unit"] == "patient"


@pytest.mark.parametrize("cells", [{}, {"patient": None}, {"patient": " "}, {"patient": [1, 2]}])
def test_a_row_without_one_unit_is_refused(folder, cells):
    write_rows(folder / "rows.jsonl", [*notes(range(5)), {"text": "a note", "label": 0, **cells}])
    config = configure(folder, {"unit": "patient"})
    for read in (PrivateRows, curator_of):
        with pytest.raises(DataError, match="row 6"):
            read(config)


def sampled_vectors(curator, step, data, vectors):
    """Return what is clipped of a sample, in all its parts."""
    draw = Draw(Secret(bytes(32)).derive(step), curator.budget.terms.batch_size, SimpleNamespace(count=2))
    return [vector for members in curator._sample(draw) for vector in curator._vectors(members, data, vectors)]


@pytest.mark.slow
def test_a_sample_has_all_rows_of_a_unit_or_none(folder):
    curator = curator_of(configure(folder, {"unit": "patient"}, {"train": "data"}))
    data = SimpleNamespace(example=int)
    sampled = []

    def numbers(rows):
        sampled.append(rows)
        yield torch.tensor(rows)[:, None].float()

    means = [float(mean) for step in range(200) for mean in sampled_vectors(curator, step, data, numbers)]
    assert all(rows == [rows[0], rows[0] + 1, rows[0] + 2] and rows[0] % 3 == 0 for rows in sampled)
    assert means == [rows[1] for rows in sampled]
    assert len(sampled) == pytest.approx(200 * 100 * curator.budget.terms.rate, rel=0.1)


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"batch_size": 1000}, {"batch_size": 1000, "trainable": "head"}, SPSA])
def test_a_unit_with_many_rows_moves_a_sum_by_at_most_the_clip(folder, keys):
    frequent = [{"text": "a note " * (1 + row % 5), "label": 1, "patient": "frequent"} for row in range(10)]
    others = notes(range(6))
    totals = []
    for rows in (others, [*frequent[:5], *others, *frequent[5:]]):
        write_rows(folder / "rows.jsonl", rows)
        privacy = {"unit": "patient", "key": make_key(f"key-{len(rows)}")}
        run = LocalRun(configure(folder, privacy, **keys))
        curator = run.worker.recipe.estimator.curator
        assert curator.budget.terms.rate == 1
        sampled = sampled_vectors(curator, 0, run.batches, partial(vectors, run))
        totals.append(clipped_sum(sampled, sampled[0].shape[1], 1e-6))
    assert 0.99 * RADIUS < (totals[1] - totals[0]).double().norm() <= RADIUS
    assert next(run.steps()).applied
