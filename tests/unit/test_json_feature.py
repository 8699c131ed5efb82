"""Cells of the feature `Json` of `datasets` are read from its files as that library gives them."""

import pytest

from zoray._core.data.source import find_files, read_rows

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

    def read(rules):
        return [cells for cells, _ in read_rows(find_files(path), {"messages": "value"}, others=True, rules=rules)]

    assert read(5) == list(data)
    assert read(4)[1]["answer"] == "12.5"
