"""Data files as people have them give the rows of a clean one, or a message with the cause."""

import csv
import datetime
import gzip
import io
import json
import os
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import openpyxl
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet as pq
import pytest

from tests.support.paths import ROOT
from zoray.data.readers import delimited, json_rows
from zoray.data.source import CONTINUED, find_files, read_rows
from zoray.errors import DataError

COLUMNS = {"text": "text", "label": "label"}
CLEAN = [("A fine film", "good"), ("Dull", "bad")]
ROWS = [{"text": text, "label": label} for text, label in CLEAN]
LINES = [json.dumps(row) for row in ROWS]
CSV = "text,label\nA fine film,good\nDull,bad\n"


def read(path, columns=COLUMNS, **options):
    """The rows as tuples, and the warnings."""
    warnings = []
    files = find_files(str(path), warn=warnings.append, **options)
    rows = read_rows(files, columns, warn=warnings.append)
    return [tuple(cells[name] for name in columns) for cells, _ in rows], warnings


def first_row(files):
    cells, _ = next(read_rows(files, {}, others=True))
    return cells


def texts(path, **options):
    return [text for (text,) in read(path, {"text": "text"}, **options)[0]]


def refused(path, columns=COLUMNS, **options):
    with pytest.raises(DataError) as caught:
        read(path, columns, **options)
    return str(caught.value)


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def write_csv(path, rows, delimiter=","):
    with open(path, "w", newline="", encoding="utf-8-sig") as file:
        writer = csv.DictWriter(file, list(rows[0]), delimiter=delimiter)
        writer.writeheader()
        writer.writerows(rows)


def write_workbook(path, **sheets):
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(list(row))
    book.save(path)


def write_arrow(path, rows):
    table = pa.Table.from_pylist(rows)
    stream = io.BytesIO()
    with pa.ipc.new_stream(stream, table.schema) as writer:
        writer.write_table(table)
    write(path, stream.getvalue())


def as_lines(rows):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


WRITERS = {
    "a.jsonl": lambda path, rows: write(path, as_lines(rows)),
    "lines.json": lambda path, rows: write(path, as_lines(rows)),
    "a.json": lambda path, rows: write(path, json.dumps(rows, indent=1)),
    "a.jsonl.gz": lambda path, rows: write(path, gzip.compress(as_lines(rows).encode())),
    "a.csv": write_csv,
    "a.tsv": lambda path, rows: write_csv(path, rows, "\t"),
    "a.parquet": lambda path, rows: pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=3),
    "a.arrow": write_arrow,
    "a.feather": lambda path, rows: pa.feather.write_feather(pa.Table.from_pylist(rows), path),
    "a.xlsx": lambda path, rows: write_workbook(path, data=[rows[0], *(row.values() for row in rows)]),
}


@pytest.mark.parametrize("name", WRITERS)
def test_every_format_gives_the_same_rows(tmp_path, name):
    cells = ["plain", 'quotes " and, commas', "two\nlines", "2020-01-01", "12", "NA", "null", "ünïcode \u2028 \x85"]
    path = tmp_path / name
    WRITERS[name](path, [{"n": n, "Review Text": text, "Label": n % 3} for n, text in enumerate(cells)])
    rows, warnings = read(path, {"Review_Text": "text", "label": "label"})
    assert [(text, int(label)) for text, label in rows] == [(text, n % 3) for n, text in enumerate(cells)]
    assert warnings == []
    files = find_files(str(path))
    assert list(first_row(files)) == ["n", "Review Text", "Label"]
    message = refused(path)
    assert all(fact in message for fact in ("'text'", "'n', 'Review Text', 'Label'", str(path)))


@pytest.mark.parametrize(
    ("name", "content", "warning"),
    [
        ("a.csv", CSV.replace("text,label", " Text , LABEL"), None),
        ("a.csv", CSV.replace("\n", "\r"), None),
        ("a.csv", CSV.replace(",", "|"), None),
        ("a.csv", "\n,\n" + CSV.replace("\n", "\n  \n,\n"), None),
        ("a.csv", "sep=;\n" + CSV.replace(",", ";"), None),
        ("a.csv", 'text ; label\nA fine film;good\nDull; "bad"\n', None),
        ("a.csv", "text,label\nA fine film,good,\nDull,bad,,\n", None),
        ("a.csv", ",text,label\n0,A fine film,good\n1,Dull,bad", None),
        ("a.CSV", CSV.encode("utf-16"), None),
        ("a.tsv", CSV, None),
        ("a.txt", CSV.replace(",", "\t").encode("utf-16"), None),
        ("a.csv", "Reviews of March\n\n" + CSV, "Reviews of March"),
        ("a.csv", "# Reviews, by me, in March\n" + CSV, "by me"),
        ("a.tsv", "Reviews\t\n" + CSV.replace(",", "\t"), "Reviews"),
        ("a.csv", CSV.replace("Dull", "text,label\n\ufeffText,Label\nDull"), "line 3: the header is repeated"),
        ("a.json", "\n" + json.dumps(ROWS, indent=1), None),
        ("a.json", json.dumps({"version": 1, "data": ROWS}, indent=1), None),
        ("a.json", json.dumps({"reviews": ROWS, "authors": [{"name": "a"}]}), None),
        ("a.jsonl", "\n".join(json.dumps(row, indent=1) for row in ROWS), None),
        ("a.jsonl", "\ufeff" + "\r\n\ufeff".join(LINES), None),
        ("a.jsonl", ",\n".join(LINES), None),
        ("a.jsonl", "\n".join(LINES).encode("utf-16"), None),
    ],
)
def test_an_ordinary_file_gives_the_rows_of_a_clean_one(tmp_path, name, content, warning):
    rows, warnings = read(write(tmp_path / name, content))
    assert rows == CLEAN
    assert [warning in text for text in warnings] == ([True] if warning else [])
    if not name.endswith(".txt") and b"reviews" not in (tmp_path / name).read_bytes():
        assert {"text", "label"} <= {name.lower() for name in first_row(find_files(str(tmp_path / name)))}


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("a.jsonl", f'{LINES[0]}\n\n{{"text": \n', ["not JSON", "line 3", "cut off"]),
        ("a.jsonl", f'{LINES[0]}\n"x"\n', ["not an object", "line 2"]),
        ("a.jsonl", f'{LINES[0]}\n{{"txt": "y"}}\n', ["there are 'txt'", "row 2"]),
        ("a.jsonl", f'{LINES[0]}\n{{"text": null, "label": 1}}\n', ["null", "row 2, column text"]),
        ("a.jsonl", '{"text": [3], "label": 1}\n', ["[3] (list)"]),
        ("a.jsonl", '{"text": "\\ud83d", "label": 1}\n', ["surrogate"]),
        ("a.jsonl", str(ROWS[0]), ["double quotes", "line 1, character 2"]),
        ("a.jsonl", f"[{LINES[0]}]\n[{LINES[1]}]\n", ["after the end of the array", "line 2"]),
        ("a.jsonl", "", ["empty"]),
        ("a.jsonl", "version https://git-lfs.github.com/spec/v1\n", ["git lfs pull"]),
        ("a.json", f"[{LINES[0]},\n{{]", ["not JSON", "line 2"]),
        ("a.json", f"[{LINES[0]},\n{LINES[1]}", ["cut off"]),
        ("a.json", json.dumps({"train": ROWS, "test": ROWS}), ["several arrays", "train, test"]),
        ("a.json", '{"text": {"0": "a", "1": "b"}}', ["orient='records'"]),
        ("a.csv", CSV + "y, z,good\n", ["3 cells", "['text', 'label']", "line 4"]),
        ("a.csv", "label,text\n1\n", ["null", "row 1, column text"]),
        ("a.csv", "text,label\nDull, \n", ["row 1, column label"]),
        ("a.csv", "text,label,text\na,b,c\n", ["Several columns are named 'text'", "line 1"]),
        ("a.csv", CSV + "label,text\ngood,Fine\n", ["another order", "line 4"]),
        ("a.csv", CSV + '"Jaws" is fine,good\n', ["line 4", '"""Jaws"" is fine"']),
        ("a.csv", CSV + '"Jaws,good\nDull,bad\n', ["never closed", "lines 4 to 5"]),
        ("a.csv", (CSV + "café,good\n").encode("cp1252"), ["line 4", "CSV UTF-8"]),
        ("a.csv", CSV.encode("utf-16-le"), ["UTF-16"]),
        ("a.csv", "A fine film,good\nDull,bad\n", ["no column 'text'", "begins with the names"]),
        ("a.csv", f"```csv\n{CSV}```\n", ["Markdown", "line 5"]),
        ("a.jsonl", f"```json\n{LINES[0]}\n```\n", ["lines with ```", "line 1"]),
        ("a.txt", "Some prose.", ["one document", "'label'"]),
        ("a.xls", "", ["as .xlsx"]),
        ("a.xlsx", CSV, ["no Excel workbook"]),
        ("a.parquet", "PAR1 no", ["cannot be read"]),
        ("a.jsonl.gz", gzip.compress("\n".join(LINES * 500).encode(), mtime=0)[:-20], ["cannot be read"]),
    ],
)
def test_a_broken_file_is_refused_with_the_place_and_the_cause(tmp_path, name, content, words):
    message = refused(write(tmp_path / name, content))
    assert [word for word in [*words, name] if word not in message] == []


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ('text\tlabel\n"It begins\t0\ngoes on\t1\nand ends"\t0\n', ['"It begins', "goes on", 'and ends"']),
        ('text\tlabel\r\n"No," he said, "no"\t0\r\n', ['"No," he said, "no"']),
        ('"text"\t"label"\n"a ""fine"" film"\t1\n', ['a "fine" film']),
        ('label\ttext\n0\t"two\nlines"\n1\t"a\ttab"\n', ["two\nlines", "a\ttab"]),
        ('text\n"two\nlines"\none, two\n', ["two\nlines", "one, two"]),
    ],
)
def test_quotation_marks_in_tsv_lose_no_rows(tmp_path, content, expected):
    assert texts(write(tmp_path / "a.tsv", content)) == expected


def test_rows_between_stray_quotes_are_reported_and_prose_is_not(tmp_path):
    _, (warning,) = read(write(tmp_path / "a.csv", CSV + '"Fine,good\nDull,bad\nA screen of 12",good\n'))
    assert "lines 4 to 6" in warning
    assert read(write(tmp_path / "a.csv", CSV + '"Well, no\nOh, yes",good\n'))[1] == []


@pytest.mark.parametrize("text", ["\nWhere is it?", "\r\n\r\nWhere is it?", "Where is it?\n"])
@pytest.mark.parametrize("row", ['text,label\n"{}",good\n', 'label,text\ngood,"{}"\n'])
def test_a_quoted_line_break_beside_one_line_of_text_is_not_reported(row, text, tmp_path):
    assert read(write(tmp_path / "a.csv", row.format(text))) == ([(text, "good")], [])


def test_a_row_of_totals_is_reported(tmp_path):
    _, (warning,) = read(write(tmp_path / "a.csv", "text,label\nFine,1\nDull,0\nGood,1\n,2\n"))
    assert "row 4: the column text is empty" in warning


def test_values_may_straddle_the_blocks_in_which_json_is_read(tmp_path, monkeypatch):
    rows = [{"text": "é\\\n" * n, "label": 10**n, "x": [True, None, -1.5e-7]} for n in range(12)]
    for block in range(1, 40):
        monkeypatch.setattr(json_rows, "_BLOCK", block)
        assert read(write(tmp_path / "a.json", json.dumps(rows)))[0] == [(row["text"], row["label"]) for row in rows]
        assert "line 13" in refused(write(tmp_path / "a.jsonl", as_lines(rows) + "{oops}\n"))


def test_one_chat_is_a_row_and_no_wrapper(tmp_path):
    row = {"messages": [{"role": "user", "content": "Hi"}]}
    assert first_row(find_files(str(write(tmp_path / "a.json", json.dumps(row))))) == row


@pytest.mark.parametrize("document", ["One line.\n\n  Another one.\n" * 9, "no line breaks " * 20, "x" * 101, "x" * 50])
def test_a_text_is_one_document_in_pieces(tmp_path, monkeypatch, document):
    monkeypatch.setattr(delimited, "PIECE", 50)
    path = write(tmp_path / "a.txt", "\ufeff" + document.replace("\n", "\r\n"))
    pieces = [cells for cells, _ in read_rows(find_files(str(path)), {"text": "document"})]
    assert "".join(piece["text"] for piece in pieces) == document
    assert [piece.get(CONTINUED, False) for piece in pieces] == [True] * (len(pieces) - 1) + [False]
    assert all(0 < len(piece["text"]) <= 51 for piece in pieces)
    if " " in document:
        assert [word for piece in pieces for word in piece["text"].split()] == document.split()


def test_a_workbook_is_read_as_its_csv_would_be(tmp_path):
    rows = [["March"], [], ["text", "label"], [1984, 1.0], [datetime.date(2026, 1, 31), True], [None, None], ["a", 0.1]]
    write_workbook(tmp_path / "a.xlsx", notes=[["About"]], reviews=rows, empty=[])
    cells, (sheets, title) = read(tmp_path / "a.xlsx")
    assert cells == [("1984", "1"), ("2026-01-31", "True"), ("a", "0.1")]
    assert "'reviews' was read; left out: 'notes'." in sheets and "March" in title


def test_a_folder_is_read_in_order_and_what_is_left_out_is_named(tmp_path):
    for name in ("2.jsonl", "1.csv", "1.xlsx", "3.xlsx", "4.parquet"):
        WRITERS["a" + Path(name).suffix](tmp_path / name, [{"text": name}])
    for name in ("notes.txt", "5.xls", ".hidden.csv", "~$3.xlsx", "old/6.csv"):
        write(tmp_path / name, "x")
    rows, (warning,) = read(tmp_path, {"text": "text"})
    assert rows == [("1.csv",), ("2.jsonl",), ("3.xlsx",), ("4.parquet",)]
    assert "left out: 1.xlsx, 5.xls, notes.txt, old/." in warning


def test_a_folder_of_texts_has_a_document_for_each(tmp_path):
    for name in ("b.txt", "a.txt", "LICENSE.txt"):
        write(tmp_path / name, name)
    assert texts(tmp_path) == ["a.txt", "b.txt"]


@pytest.mark.parametrize("prefix", ["", "Reviews_"])
def test_a_folder_with_several_splits_is_refused(tmp_path, prefix):
    for name in ("train-0", "train-1", "validation-0"):
        write(tmp_path / f"{prefix}{name}.jsonl", as_lines([{"text": name}]))
    assert f"task.train, as {tmp_path}/{prefix}train*, and" in refused(tmp_path)
    assert texts(tmp_path / f"{prefix}train*") == ["train-0", "train-1"]


def test_a_missing_path_is_no_name_on_the_hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    for path in ("nowhere", "data/train", "other/train.csv", tmp_path / "no.jsonl"):
        assert "There is no file or folder" in refused(path)


def test_a_folder_of_save_to_disk_gives_the_split_for_its_use(tmp_path):
    write(tmp_path / "dataset_dict.json", '{"splits": ["test", "train"]}')
    for split in ("train", "test"):
        write(tmp_path / split / "state.json", '{"_data_files": [{"filename": "data-0.arrow"}]}')
        write_arrow(tmp_path / split / "data-0.arrow", [{"text": split}])
        write_arrow(tmp_path / split / "cache-1.arrow", [{"text": "of Dataset.map"}])
    assert (texts(tmp_path), texts(tmp_path, held_out=True), texts(tmp_path / "test")) == (
        ["train"],
        ["test"],
        ["test"],
    )
    write(tmp_path / "dataset_dict.json", '{"splits": ["train"]}')
    assert "no held-out split; there are: train" in refused(tmp_path, held_out=True)


def _use_the_library(folder):
    """In a process of its own, because `datasets` reads its environment once."""
    import datasets

    from zoray.data.source import class_names

    folder = Path(folder)
    for split in ("train", "validation", "test"):
        write(folder / "reviews" / f"{split}.jsonl", as_lines([{"text": split, "label": 1}]))
    made = datasets.load_dataset(str(folder / "reviews"))
    made.cast_column("label", datasets.ClassLabel(names=["good", "bad"])).save_to_disk(folder / "saved")
    assert (texts(folder / "saved"), texts(folder / "saved", held_out=True)) == (["train"], ["validation"])
    assert class_names(find_files(str(folder / "saved")), "label") == ["good", "bad"]
    # The cache is then that of a machine which has downloaded someone/reviews.
    shutil.move(folder / "cache" / "reviews", folder / "cache" / "someone___reviews")
    assert (texts("someone/reviews"), texts("someone/reviews", held_out=True)) == (["train"], ["validation"])
    assert texts("someone/reviews:test") == texts("someone/reviews:default:test") == ["test"]
    assert "no split 'dev'; there are: train, validation, test" in refused("someone/reviews:dev")
    assert "neither a file or folder nor a data set" in refused("someone/else")


@pytest.mark.slow
@pytest.mark.skipif(find_spec("datasets") is None, reason="needs the library datasets")
def test_data_sets_of_the_library_by_folder_and_by_name(tmp_path):
    offline = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path), "HF_DATASETS_CACHE": str(tmp_path / "cache")}
    code = f"from tests.unit.data.test_readers import _use_the_library; _use_the_library({str(tmp_path)!r})"
    root = ROOT
    done = subprocess.run([sys.executable, "-c", code], cwd=root, env=os.environ | offline, capture_output=True)
    assert done.returncode == 0, done.stderr.decode()
