"""`zoray predict` gives each row what the model card's code gives it, and `zoray answers` shows such rows."""

import csv
import json
import re
from contextlib import chdir
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet
import pytest
from typer.testing import CliRunner

from launch.cli import app
from launch.results.predict import predict_rows
from tests.support.tables import LABELS, labeled_rows, table_run, write_csv
from tests.support.without_ray import without_ray

ROWS = [{"id": number, "text": row["text"] + " too" * (number % 5)} for number, row in enumerate(labeled_rows(9, 50))]


def trained(folder, rows=None, **keys):
    path = table_run(folder, **({"max_steps": 2} | keys))
    for name in ("train", "eval") if rows else ():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        path.write_text(path.read_text().replace(f"{name}.csv", f"{name}.jsonl"))
    with without_ray():
        CliRunner().invoke(app, ["train", str(path), "task.score_trained_rows=true"], catch_exceptions=False)
    return str(folder / "runs" / "r")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("classifier"), optimizer="adamw")


def read(path):
    if path.endswith(".parquet"):
        return pyarrow.parquet.read_table(path).to_pylist()
    with open(path, newline="") as file:
        return list(csv.DictReader(file) if path.endswith(".csv") else map(json.loads, file))


def card_of(zoray, run, *words):
    assert zoray("export", run, "--to", "export", *words).status == 0
    names = {"__name__": "card"}
    with chdir("export"):
        exec(re.search(r"```python\n(.*?)```", Path("README.md").read_text(), re.S)[1], names)
    return names


WORDS = {"prompt": "{text}. It is", "label_words": {label: label for label in LABELS}}
ANSWERED = [{"prompt": row["text"], "completion": f" {row['label']}"} for row in labeled_rows(8)]
PAIRS = [{"prompt": row["prompt"], "chosen": row["completion"], "rejected": " no"} for row in ANSWERED]
TAGGED = [row | {"label": [row["label"], "film"][: 1 + number % 2]} for number, row in enumerate(labeled_rows(16))]
TASKS = {
    "head": ({"optimizer": "adamw"}, None),
    "calibrated": ({"trainable": "calibrated"}, None),
    "probe": ({"trainable": "head", "max_steps": 5}, None),
    "several labels": ({"optimizer": "adamw"}, TAGGED),
    "label words": ({"optimizer": "adamw", "task": WORDS}, None),
    "probe on label words": ({"trainable": "head", "max_steps": 5, "task": WORDS}, None),
    "completions": ({"optimizer": "adamw"}, ANSWERED),
    "preferences": ({"optimizer": "adamw"}, PAIRS),
}


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", TASKS)
def test_the_results_are_those_of_the_cards_code(name, zoray, tmp_path):
    keys, rows = TASKS[name]
    run = trained(tmp_path, rows, **keys)
    rows = rows or ROWS
    card = card_of(zoray, run, "--step", "1")
    results = predict_rows(run, rows, 1, [])
    assert [{name: result[name] for name in row} for row, result in zip(rows, results, strict=True)] == rows
    column = "model_completion" if name == "completions" else "prediction"
    assert [result[column] for result in results] == [card["predict"]([row])[0] for row in rows]
    if name in ("head", "probe", "label words"):
        expected = [float(card["scores"]([row])[0].softmax(0).max()) for row in rows]
        assert [result["probability"] for result in results] == pytest.approx(expected, abs=1e-4)
    if name == "preferences":
        (result,) = predict_rows(run, [{"prompt": "a film"}], 1, [])
        assert [result["completion"]] == card["generate"]([card["prompt_tokens"]({"prompt": "a film"})])
    assert zoray("answers", run).status == 0


@pytest.mark.slow
@pytest.mark.parametrize("to", ["out.csv", "out.jsonl", "new/out.parquet"])
def test_rows_keep_their_columns_and_their_order_in_all_formats(to, run, zoray, monkeypatch):
    monkeypatch.setattr("zoray.inference.engine._CHUNK_ROWS", 4)
    write_csv(Path("in.csv"), ROWS)
    Path("in.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    pyarrow.parquet.write_table(
        pa.Table.from_pylist(ROWS).cast(pa.schema({"id": pa.int8(), "text": "string"})), "in.parquet"
    )
    expected = [row["prediction"] for row in predict_rows(run, ROWS, None, [])]
    for source in ("in.csv", "in.jsonl", "in.parquet"):
        target = to.replace("out", source)
        assert zoray("predict", run, source, "--to", target).status == 0
        rows = read(target)
        assert [list(row) for row in rows] == [["id", "text", "prediction", "probability"]] * len(ROWS)
        assert [(int(row["id"]), row["prediction"]) for row in rows] == list(enumerate(expected))
    assert not to.endswith("parquet") or pyarrow.parquet.read_schema(target).field("id").type == pa.int8()


GOOD_JSON = b'{"text": "film is good"}'
BAD_FILES = {
    "in.csv": (b"id,text", b"0,film is good", [b"1,a,b", b'2,"open', b"3,", b'5,"a"b', b"6"]),
    "in.jsonl": (
        None,
        GOOD_JSON,
        [
            b'{"text": "cut',
            b"7",
            b'{"text": null}',
            b'{"text": NaN}',
            b"{}",
            b'{"text": ["a"]}',
            b'{"text": "\\ud83d"}',
            b"{'text': 1}",
        ],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("to", ["out.csv", "out.parquet"])
@pytest.mark.parametrize("name", BAD_FILES)
def test_a_bad_row_is_named_and_costs_no_other(name, to, run, zoray):
    header, good, bad = BAD_FILES[name]
    Path(name).write_bytes(b"\n".join(filter(None, [header, *(line for row in bad for line in (row, good))])))
    said = zoray("predict", run, name, "--to", to)
    assert said.status == 0 and [row["prediction"] or None for row in read(to)] == [None, "good"] * len(bad)
    assert len(set(re.findall(rf"{name}, (?:row|line) \d+", said.err))) >= len(bad) - 1
    assert f"{len(bad)} of {2 * len(bad)} rows" in said.err


@pytest.mark.slow
def test_a_formula_stays_text_in_a_spreadsheet(run, zoray):
    texts = ["=1+1", "@SUM(A1)", "-2+3", " +cmd|' /C calc'!A0", "\tx", "-2.5", "a=b"]
    Path("in.jsonl").write_text("".join(json.dumps({"text": text, "=name": -1}) + "\n" for text in texts))
    for to in ("out.csv", "out.jsonl"):
        zoray("predict", run, "in.jsonl", "--to", to)
    assert [row["text"] for row in read("out.csv")] == [f"'{text}" for text in texts[:5]] + texts[5:]
    assert read("out.csv")[0]["'=name"] == "-1" and [row["text"] for row in read("out.jsonl")] == texts


@pytest.mark.slow
def test_nothing_is_overwritten_and_a_failure_leaves_no_file(run, zoray):
    write_csv(Path("in.csv"), [{"text": "film is good", "prediction": "mine"}])
    write_csv(Path("other.csv"), [{"body": "film is good"}])
    write_csv(Path("empty.csv"), [{"id": 1, "text": ""}])
    before = Path("in.csv").read_bytes()
    assert "exists" in zoray("predict", run, "in.csv", "--to", "in.csv").err and Path("in.csv").read_bytes() == before
    assert ".parquet" in zoray("predict", run, "in.csv", "--to", "out.xlsx").err
    assert "'text'" in zoray("predict", run, "other.csv", "--to", "out.csv").err
    assert zoray("predict", run, "empty.csv", "--to", "out.csv").status
    assert "no step 9" in zoray("predict", run, "in.csv", "--to", "out.csv", "--step", "9").err
    assert sorted(path.name for path in Path().iterdir()) == ["empty.csv", "in.csv", "other.csv"]
    zoray("predict", run, "in.csv", "--to", "out.csv")
    (row,) = read("out.csv")
    assert (row["prediction"], row["model_prediction"]) == ("mine", "good")


@pytest.mark.slow
def test_answers_shows_the_wrong_rows_first(run, zoray):
    rows = labeled_rows(12, first=70)
    rows[9]["label"] = "long" if rows[9]["label"] != "long" else "bad"
    shown = zoray("answers", run, "--count=2", f"task.eval={write_csv(Path('other.csv'), rows)}").out
    assert "11 of 12" in shown and re.findall(r"(?m)^(\w+): '", shown) == ["wrong", "right"]
    assert f"wrong: '{rows[9]['text']}'" in shown and "probability" in shown
