"""A table comes back from `zoray predict` as it went in, at a cost that grows only with its size."""

import csv
import json
import shutil
from decimal import Decimal
from pathlib import Path

import numpy as np
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from launch.cli import app
from launch.results import predict, tables
from launch.results.predictor import Predictor
from tests.support.tables import table_run
from tests.support.without_ray import without_ray
from zoray.data.readers.columns import headings
from zoray.ledger.store.folder import FolderStore

pytestmark = pytest.mark.slow

GOOD = "film is good"


def command(*words):
    with without_ray():
        assert CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False).exit_code == 0


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("classifier")
    command("train", table_run(folder, optimizer="adamw", max_steps=2))
    return str(folder / "runs" / "r")


def cells_of(path):
    """Return the rows of a CSV file without their last column, the probability."""
    with open(path, newline="", encoding="utf-8-sig") as file:
        return [row[:-1] for row in csv.reader(file)]


def test_unnamed_repeated_and_surplus_cells_keep_their_places(run, zoray):
    Path("in.csv").write_text(f',text,note,note,\n7,{GOOD},a,b,c\n8,film,is good,d,e,f,g\n9,"open,h\n10,{GOOD}\n')
    said = zoray("predict", run, "in.csv", "--to", "out.csv")
    assert cells_of("out.csv") == [
        ["", "text", "note", "note", "", "", "", "prediction"],
        ["7", GOOD, "a", "b", "c", "", "", "good"],
        ["8", "film", "is good", "d", "e", "f", "g", ""],
        ["9", '"open', "h", "", "", "", "", ""],
        ["10", GOOD, "", "", "", "", "", "good"],
    ]
    assert "double quotes" in said.err and "2 of 4 rows" in said.err
    first = predict.predict_rows(run, "in.csv", None, [])[0]
    assert list(first.items())[:5] == list(
        {"Unnamed: 0": "7", "text": GOOD, "note": "a", "note.1": "b", "Unnamed: 4": "c"}.items()
    )


@pytest.mark.parametrize("header", [["a", "a", "a.1", "a"], ["", "Unnamed: 0", "", "Unnamed: 0"], ["a"] * 20_000])
def test_all_headings_differ(header):
    names = headings(header)
    assert len(set(names)) == len(header) and [name.written for name in names] == header


def test_with_one_column_a_line_is_the_text(run, zoray):
    lines = [f"well, {GOOD}", f'"Jaws" {GOOD}', f"a,b, {GOOD}"]
    Path("in.csv").write_text("\n".join(["text", *lines, f'"so, {GOOD}"']))
    zoray("predict", run, "in.csv", "--to", "out.csv")
    rows = cells_of("out.csv")[1:]
    assert [text for text, _ in rows] == [*lines, f"so, {GOOD}"] and all(label for _, label in rows)


def test_a_line_that_is_no_json_keeps_its_text(run, zoray):
    Path("in.jsonl").write_text(f'{{"text": "cut\n{{"text": "{GOOD}"}}\n[7]\n')
    assert [row.get("unparsed") for row in predict.predict_rows(run, "in.jsonl", None, [])] == [
        '{"text": "cut',
        None,
        "[7]",
    ]


@pytest.mark.parametrize(
    ("name", "content", "advice"),
    [
        ("in.csv", f"name,text\nAnn,{GOOD}\nJörg,{GOOD}\n".encode("cp1252"), "CSV UTF-8"),
        ("in.txt", b"film is good\nfilm is bad\n", "taken for the header"),
        ("in.csv", b'id,text\n1,"film is good\n', "quotation mark"),
        ("in.csv", b"Text,Text\nfilm,good\n", "Rename all but one"),
        ("in.csv", b"id,body\n1,film\n", "--column NAME"),
    ],
)
def test_a_file_is_refused_with_its_cause(name, content, advice, run, zoray):
    Path(name).write_bytes(content)
    said = zoray("predict", run, name, "--to", "out.csv")
    assert said.status and advice in " ".join(said.err.split()) and [path.name for path in Path().iterdir()] == [name]


def test_an_option_names_the_input(run, zoray):
    Path("in.csv").write_text(f"\ufefftext,My review\nfilm is bad,{GOOD}\n")
    for number, column in enumerate(["my review", "text=My review"]):
        zoray("predict", run, "in.csv", "--to", f"{number}.csv", "--column", column)
        assert cells_of(f"{number}.csv") == [["text", "My review", "prediction"], ["film is bad", GOOD, "good"]]
    assert Path("0.csv").read_text().startswith("\ufeff")
    assert "'body'" in zoray("predict", run, "in.csv", "--to", "out.csv", "--column", "body").err
    assert zoray("predict", run, "in.csv", "--to", "out.csv", "--column", "a", "--column", "b").status


def test_the_apostrophes_are_counted(run, zoray):
    number = "-" + "1" * 1_000_000  # a pattern that tries every split of the digits would take hours
    Path("in.csv").write_text(f"text,note\n@shop {GOOD},{number}x\n@SUM(1),{number}\n")
    assert "2 cells" in zoray("predict", run, "in.csv", "--to", "out.csv").err
    assert [cells[0] for cells in cells_of("out.csv")[1:]] == [f"@shop {GOOD}", "'@SUM(1)"]
    assert not zoray("predict", run, "in.csv", "--to", "out.jsonl").err


def test_a_sheet_keeps_its_zeros_and_its_notes(run, zoray):
    book = openpyxl.Workbook()
    book.active.append(["id", "text"])
    formats = {"000000": "000417", r"00\-000": "00-417", '"K"0000': "K0417", "00": "417", "0.00": "417", "0%": "417"}
    for row, number_format in enumerate(formats, start=2):
        book.active.append([417, GOOD, "a note"])
        book.active.cell(row, 1).number_format = number_format
    book.save("in.xlsx")
    zoray("predict", run, "in.xlsx", "--to", "out.csv")
    assert cells_of("out.csv")[1:] == [[shown, GOOD, "a note", "good"] for shown in formats.values()]


def test_the_files_of_a_parquet_folder_keep_their_types(run, zoray):
    table = pa.table(
        {
            "id": pa.array([2**64 - 1, 1], pa.uint64()),
            "text": pa.array([GOOD, GOOD]).dictionary_encode(),
            "votes": pa.array([[("a", 1)], None], pa.map_(pa.string(), pa.int8())),
            "score": pa.array([0.1, None], pa.float32()),
            "time": pa.array([1_000_000_001, 2], pa.timestamp("ns", "UTC")),
            "price": pa.array([Decimal("1.50"), None]),
            "vector": pa.FixedShapeTensorArray.from_numpy_ndarray(np.ones((2, 2, 3), np.float16)),
        },
        metadata={"owner": "me"},
    )
    Path("in").mkdir()
    pq.write_table(table, "in/1.parquet")
    pq.write_table(table.append_column("extra", pa.array([1, 2])), "in/2.parquet")
    assert zoray("predict", run, "in", "--to", "out.parquet").status == 0
    result = pq.read_table("out.parquet")
    assert result.select(table.column_names).equals(pa.concat_tables([pq.read_table("in/1.parquet")] * 2))
    assert result["extra"].to_pylist() == [None, None, 1, 2] and result["prediction"].to_pylist() == ["good"] * 4
    assert result.schema.metadata[b"owner"] == b"me"
    assert zoray("predict", run, "in", "--to", "out.jsonl").status == 0
    first = json.loads(Path("out.jsonl").read_text().splitlines()[0])
    assert (first["id"], first["score"], first["price"]) == (2**64 - 1, 0.1, "1.50") and ".000000001" in first["time"]


def test_keys_that_differ_from_row_to_row_get_no_cell_in_every_row(run, zoray, monkeypatch):
    monkeypatch.setattr(tables, "_MOST_KEYS", 8)
    monkeypatch.setattr(tables, "_MOST_UNUSED", 8)
    rows = [{"text": GOOD, "votes": [{f"user{number}": 1}], "size": {"cm": number}} for number in range(20)]
    Path("in.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    zoray("predict", run, "in.jsonl", "--to", "out.parquet")
    result = pq.read_table("out.parquet").to_pylist()
    assert [(json.loads(row["votes"]), row["size"]) for row in result] == [(row["votes"], row["size"]) for row in rows]
    Path("flat.jsonl").write_text("".join(json.dumps({"text": GOOD} | row["votes"][0]) + "\n" for row in rows))
    assert ".jsonl" in zoray("predict", run, "flat.jsonl", "--to", "out.csv").err
    assert zoray("predict", run, "flat.jsonl", "--to", "out.jsonl").status == 0


@pytest.mark.every(2)
@pytest.mark.parametrize("moment", ["step_to_load", "load"])
def test_a_run_that_compacts_meanwhile_costs_no_prediction(moment, tmp_path, monkeypatch):
    keys = {"compact": True, "save_steps": 2, "save_total_limit": 1, "load_best_model_at_end": False}
    keys |= {"lr_scheduler_type": "constant", "warmup_steps": 0}
    command("train", table_run(tmp_path, optimizer="adamw", max_steps=8, **keys))
    run = tmp_path / "runs" / "r"
    shutil.copytree(run, tmp_path / "earlier")
    command("resume", run, "max_steps=20")
    later = predict.predict_rows(str(run), [GOOD], None, [])
    run.rename(tmp_path / "later")
    (tmp_path / "earlier").rename(run)
    earlier = predict.predict_rows(str(run), [GOOD], None, [])
    assert earlier != later

    def after_going_on(function):
        def call(*arguments):
            if (tmp_path / "later").exists():
                shutil.rmtree(run)
                (tmp_path / "later").rename(run)
            return function(*arguments)

        return call

    monkeypatch.setattr(FolderStore, "in_progress", lambda _: True)
    if moment == "step_to_load":
        monkeypatch.setattr(predict, "step_to_load", after_going_on(predict.step_to_load))
    result = predict.predict_rows(str(run), [GOOD], None, [], load=after_going_on(Predictor))
    assert result == (earlier if moment == "load" else later)


def test_a_text_that_was_cut_is_counted_and_marked(run, zoray):
    Path("in.csv").write_text(f"text,cut\n{GOOD},fair\n{GOOD * 40},ideal\n")
    said = zoray("predict", run, "in.csv", "--to", "out.jsonl")
    rows = list(map(json.loads, Path("out.jsonl").read_text().splitlines()))
    assert [(row["cut"], row["model_cut"]) for row in rows] == [("fair", None), ("ideal", "input")]
    assert "1 of 2 rows" in said.err and "task.max_length (32)" in said.err
    assert zoray("predict", run, "in.csv", "--to", "other.jsonl", "--max-new-tokens", "3").status


def test_an_option_limits_completions(zoray, tmp_path):
    task = {"kind": "causal_lm", "prompt": "{text}", "text_column": "label"}
    command("train", table_run(tmp_path, optimizer="adamw", max_steps=1, task=task))
    Path("in.csv").write_text(f"text\n{GOOD}\n")
    words = [str(tmp_path / "runs" / "r"), "in.csv", "--to", "out.parquet", "--max-new-tokens", "1", "--step", "0"]
    assert "1 of 1 completions" in zoray("predict", *words).err
    assert pq.read_table("out.parquet")["cut"].to_pylist() == ["completion"]
