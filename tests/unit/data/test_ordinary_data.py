"""Well-known data sets are read as they are meant, and a run on them begins without needless warnings."""

import json
from itertools import product

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from launch.preparing.init import init
from launch.program.rows import write_rows
from tests.support.data_sets import CHAT, learned, odd, opened, rows, warnings_of
from zoray.errors import ConfigError
from zoray.run_file.load import load

NAMES = ["_".join(words) for words in product(("card", "cash", "fee", "pin", "rate"), repeat=2)]


def exchange(answer):
    return lambda number: [{"role": "user", "content": f"Ask {number}"}, {"role": "assistant", "content": answer}]


CHATS = {"chosen": exchange("good"), "rejected": exchange("bad")}
TEXTS = {"chosen": "\n\nHuman: Ask #\n\nAssistant: good", "rejected": "\n\nHuman: Ask #\n\nAssistant: bad"}


@pytest.mark.parametrize("count", [1, 24])
@pytest.mark.parametrize("pairs", [CHATS, TEXTS], ids=["chats", "texts"])
def test_the_source_of_preferences_is_not_their_prompt(configure, pairs, count):
    files = {"a.jsonl": rows(count, source="helpful-base", **pairs)}
    config = configure(files, "max_steps=1")
    assert config.task.prompt is None and "not used: source" in warnings_of(config)


@pytest.mark.parametrize("source", ["Ein Hund #", "Hund#", "Ein Hund"])
def test_a_source_to_translate_is_the_prompt_of_preferences(configure, source):
    config = configure({"a.jsonl": rows(source=source, chosen="A dog", rejected="A cat")}, "max_steps=1")
    assert config.task.prompt == "{source}"


@pytest.mark.parametrize("column", ["input", "context"])
@pytest.mark.parametrize("prompt", ["Read: Notes Answer:", "Answer:"])
def test_a_prompt_has_its_input_once(configure, column, prompt):
    files = {"a.jsonl": rows(2, prompt=prompt, completion=" b", **{column: "Notes"})}
    assert learned(configure(files), "input_ids")[0].count("Notes") == 1


@pytest.mark.parametrize(
    ("data", "fact"),
    [
        (rows(text="a #", label=lambda number: 2 * number), "class of their own"),
        (rows(text="a #", intent=NAMES.__getitem__), "class of their own"),
        (rows(text="a #", intent=lambda number: NAMES[number].replace("_", " ")), "class of their own"),
        (rows(text="a #", label=odd, image="pictures/#.png"), "text alone"),
    ],
    ids=range(4),
)
def test_a_doubtful_classification_trains_with_a_warning(configure, data, fact):
    config = configure({"a.jsonl": data}, "max_steps=1")
    assert config.task.kind == "classification" and fact in " ".join(opened(config).warnings)


@pytest.mark.slow
@pytest.mark.parametrize("image", ["#.png", ["a.png"], {"bytes": b"\x89", "path": "a"}])
@pytest.mark.parametrize(
    "columns", [{"prompt": "a #", "completion": "b"}, {"prompt": "a #", "chosen": "b", "rejected": "c"}]
)
def test_prompts_beside_unused_images_train_with_a_warning(configure, tmp_path, columns, image):
    files = {"a.jsonl": rows(4, **columns)}
    pq.write_table(pa.Table.from_pylist(rows(4, **columns, image=image)), tmp_path / "a.parquet")
    without = opened(configure(files, "max_steps=1"))
    task = opened(configure(files, "max_steps=1", f"task.train={tmp_path}/a.parquet"))
    assert task.digest == without.digest and "text alone" in " ".join(task.warnings)


@pytest.mark.parametrize(
    ("data", "left"),
    [
        (rows(sentence="a #", label=odd, idx=int), "idx"),
        (rows(text="a #", label=odd, __index_level_0__=int), "__index_level_0__"),
        (rows(**CHAT, id="x#", source="magpie"), "id, source"),
        (rows(prompt="Ask #", prompt_id="#", messages=exchange("good")), "prompt_id"),
        (rows(prompt="Ask #", **CHATS, messages=exchange("good"), score_chosen=8.0), "score_chosen"),
    ],
    ids=range(5),
)
def test_ids_origins_and_copies_get_no_advice(configure, data, left):
    said = warnings_of(configure({"a.jsonl": data}, "max_steps=1"))
    assert said.endswith(f": {left}.") and "task." not in said


@pytest.mark.parametrize("other", [{"source": "A text #"}, {"prompt": "Not asked #"}, {"source": "文 #"}])
def test_a_text_beside_a_chat_is_named(configure, other):
    said = warnings_of(configure({"a.jsonl": rows(messages=exchange("good"), id="#", **other)}, "max_steps=1"))
    assert f"id, {next(iter(other))}" in said


def test_a_source_that_is_not_loaded_is_named(configure, tmp_path):
    path = write_rows(rows(text="a #", label=odd, source="A text #"), tmp_path, "task.train")
    assert "source" in warnings_of(configure({}, f"task.train={path}", "max_steps=1"))


def test_the_end_of_a_large_corpus_causes_no_warning(configure):
    assert not opened(configure({"a.jsonl": rows(101, text=" a" * 9)}, "max_steps=1", "task.max_length=8")).warnings


@pytest.mark.parametrize(
    ("data", "fact"),
    [
        (rows(question="a #", passage="b", idx=int, label=odd), "task.template"),
        (rows(paragraph="a #", question="b", answer="c", label=odd), "task.template"),
        (rows(goal="a #", sol1="b #", sol2="c #", label=odd), "task.choices"),
        (rows(title="a #", description="b #", label=odd), "task.text_column"),
        (rows(instruction="a #", chosen_response="b", rejected_response="c"), "chosen and rejected"),
    ],
    ids=range(5),
)
def test_an_unknown_form_gets_the_advice_that_fits(configure, data, fact):
    with pytest.raises(ConfigError) as refusal:
        configure({"a.jsonl": data}, "max_steps=1")
    assert fact in refusal.value.advice


def test_a_converted_file_for_sft_never_trains_with_dpo(tmp_path):
    data = tmp_path / "a.jsonl"
    data.write_text("\n".join(map(json.dumps, rows(prompt="Ask #", **CHATS, messages=exchange("good")))))
    (tmp_path / "sft.yaml").write_text(f"model_name_or_path: m\ndataset_name: {data}\nmax_steps: 1\nuse_peft: true")
    init("chat", tmp_path / "ours", tmp_path / "sft.yaml")
    assert load(tmp_path / "ours/run.yaml").loss == "likelihood"
