"""Cells of the feature `Json` of `datasets` are read from its files as that library gives them."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.paths import MODEL
from zoray.data.class_labels.classes import read_classes
from zoray.data.source import find_files, read_rows
from zoray.run_file.load import load

CALL = {"name": "pick", "arguments": {"kind": "pear"}}
ROWS = [
    {"messages": [{"role": "user", "content": 'Say "hi".'}], "calls": [CALL], "answer": "12"},
    {"messages": [{"role": "user", "content": [{"type": "text", "text": "Hi"}]}], "calls": [], "answer": 12.5},
]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["rows.parquet", "saved"])
def test_values_are_no_texts(tmp_path, form):
    from datasets import Dataset, Features, Json, List, Value

    message = {"role": Value("string"), "content": Json()}
    features = Features({"messages": List(message), "calls": List(Json()), "answer": Json()})
    data = Dataset.from_list(ROWS, features=features)
    path = str(tmp_path / form)
    data.save_to_disk(path) if form == "saved" else data.to_parquet(path)

    assert [cells for cells, _ in read_rows(find_files(path), {"messages": "value"}, others=True)] == list(data)


def classes_of(folder, name, labels, *overrides):
    """Return the classes of a run on rows.jsonl, or on rows.parquet, whose labels are of the type `Json`."""
    rows = [{"text": f"Text {number}", "label": label} for number, label in enumerate(4 * labels)]
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    cells = pa.array([json.dumps(row["label"]) for row in rows], pa.json_())
    pq.write_table(pa.table({"text": [row["text"] for row in rows], "label": cells}), folder / "rows.parquet")
    keys = {"model": str(MODEL), "max_steps": 1, "task": {"train": name}}
    (folder / "run.yaml").write_text(json.dumps(keys))
    return read_classes(load(folder / "run.yaml", overrides)).names


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.parquet"])
@pytest.mark.parametrize(
    ("labels", "classes"), [(["1,0,0", "0,1,1"], "012"), (["[1, 0, 0]", "[0, 1, 1]"], "012"), (["a#b", "b", "a"], "ab")]
)
def test_several_labels_are_recognized_as_in_jsonl(tmp_path, name, labels, classes):
    assert classes_of(tmp_path, name, labels) == list(classes)
