"""Files beyond the limits are refused early and within a gigabyte; large ordinary ones take little memory."""

import gzip
import json
import tracemalloc
import zipfile

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.programs.capped import read_capped
from zoray.data.readers import columnar
from zoray.data.readers.limits import MAX_DEPTH, MAX_ROW
from zoray.data.source import find_files, read_rows
from zoray.errors import DataError

RUN = "model: m\nmax_steps: 1\ntask: {kind: causal_lm, train: t}\n"


def aliases(item):
    levels = (f"a{n}: &a{n} " + item.replace("*", f"*a{n - 1}") for n in range(1, 30))
    return RUN + "a0: &a0 {k: 1}\n" + "\n".join(levels)


@pytest.mark.release
def test_what_is_beyond_a_limit_is_refused_at_once(tmp_path):
    long = "word " * 10_000_000
    texts = {
        "mappings.yaml": (aliases("{a: *, b: *, c: *}"), "10,000 values"),
        "lists.yaml": (aliases("[*, *, *]"), "10,000 values"),
        "merges.yaml": (aliases("{<<: [*, *, *]}"), "10,000 values"),
        "endless.yaml": (RUN + "seed: &a [*a]", "10,000 values"),
        "chain.yaml": (aliases("[[*]]"), "32 levels"),
        "deep.yaml": (RUN + "seed: " + "[" * 10_000, "32 levels"),
        "large.yaml": (RUN + "#" * 300_000, "250,000 bytes"),
        "row.jsonl": (f'{{"text": "a"}}\n{{"text": "{long}"}}\n', "8,000,000 characters.\n  where: {}, line 2"),
        "row.json": (f'[{{"text": "{long}"}}]', "8,000,000 characters"),
        "row.csv": (f"text\n{long}\n", "8,000,000 characters.\n  where: {}, line 2"),
        "open-quote.csv": ('text\n"' + ("word " * 20 + "\n") * 100_000, "quotation mark may not be closed"),
        "deep.jsonl": ('{"text": ' + "[" * 100_000, "100 levels"),
        "deeper-than-allowed.jsonl": ('{"text": ' + "[" * 101 + "]" * 101 + "}", "100 levels"),
    }
    expected = {name: words for name, (_, words) in texts.items()}
    for name, (text, _) in texts.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "bomb.jsonl.gz").write_bytes(gzip.compress(b"\n" * 10_000_000) * 1000)
    (tmp_path / "bomb.csv.gz").write_bytes(gzip.compress(b"text\n") + gzip.compress(b"a\n" * 5_000_000) * 1000)
    with zipfile.ZipFile(tmp_path / "bomb.xlsx", "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr("xl/sharedStrings.xml", bytes(70_000_000))
    pq.write_table(pa.table({"text": ["a", long]}), tmp_path / "row.parquet")
    expected |= dict.fromkeys(["bomb.jsonl.gz", "bomb.csv.gz", "bomb.xlsx"], "200 times its size")
    expected["row.parquet"] = "8,000,000 characters.\n  where: {}, row 2"
    for name, (message, calls) in read_capped([tmp_path / name for name in expected]).items():
        assert expected[name].format(tmp_path / name) in message, name
        # To decompress a whole bomb takes 77,000 calls. PyYAML needs 3 million to look ahead in deep.yaml.
        assert calls < (20_000 if name.endswith(".gz") else 5_000_000), name
        (tmp_path / name).unlink()


def test_rows_at_the_limits_are_read(tmp_path):
    nested = json.loads("[" * (MAX_DEPTH - 1) + "]" * (MAX_DEPTH - 1))
    rows = [{"text": "é" * (MAX_ROW - 20)}, {"text": nested}]
    (tmp_path / "a.jsonl").write_text("\n".join(json.dumps(row, ensure_ascii=False) for row in rows))
    assert [cells for cells, _ in read_rows(find_files(str(tmp_path)), {"text": "value"})] == rows


@pytest.mark.slow
@pytest.mark.parametrize(("start", "end"), [("[", "]"), ('{"version": 1.5, "data": [', '], "size": 3}')])
def test_a_large_array_is_read_in_little_memory(tmp_path, start, end):
    row = json.dumps({"text": "word " * 2000})
    (tmp_path / "a.json").write_text(start + ",\n".join([row] * 4000) + end)
    tracemalloc.start()
    try:
        count = sum(1 for _ in read_rows(find_files(str(tmp_path)), {"text": "text"}))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count == 4000 and peak < (tmp_path / "a.json").stat().st_size * 0.7


@pytest.mark.slow
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("length", "rows", "what"), [(8_500_000, 60, "8,000,000"), (100_000, 200_000, "expands")])
def test_a_text_that_parquet_stores_once_is_decoded_for_few_rows(tmp_path, monkeypatch, length, rows, what, is_nested):
    texts = pa.DictionaryArray.from_arrays(pa.array([None, 0] + [1] * rows, pa.int32()), ["short", "a" * length])
    if is_nested:
        texts = pa.ListArray.from_arrays([0, *range(len(texts) + 1)], pa.StructArray.from_arrays([texts], ["content"]))
    options = {"compression": "none", "store_schema": False, "dictionary_pagesize_limit": 1 << 26}
    pq.write_table(pa.table({"text": texts}), tmp_path / "a.parquet", **options)
    slices = columnar._slices

    def checked(batch, *place):
        assert batch.nbytes < 10 * MAX_ROW
        return slices(batch, *place)

    monkeypatch.setattr(columnar, "_slices", checked)
    with pytest.raises(DataError, match=what):
        list(columnar.read_batches(str(tmp_path / "a.parquet")))
