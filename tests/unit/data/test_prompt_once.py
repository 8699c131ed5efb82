"""A prompt that the answers repeat is read once, and what the model does not read of a row is named."""

import json

import pytest
from transformers import AutoTokenizer

from tests.support.paths import ROOT
from zoray.data.chat.repeated_prompt import Exchange
from zoray.data.encoders import make_encoder
from zoray.data.source import find_files
from zoray.errors import DataError
from zoray.run_file.load import load

MODEL = str(ROOT / "tests" / "model")
TOKENIZER = AutoTokenizer.from_pretrained(MODEL)
TEMPLATE = (
    "{% for m in messages %}<{{ m.role[0] }}>{{ m.mood }}{{ m.content }}"
    "{% for c in m.tool_calls or [] %}{{ c.function | tojson }}{% endfor %}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}<a>{% endif %}"
)
ROLES = {"s": "system", "u": "user", "a": "assistant"}
ASKED = "Name a fruit."


def chat(*turns):
    return [{"role": ROLES[turn[0]], "content": turn[2:]} for turn in turns]


def read(folder, rows, **task):
    """Return the first sequence as text, with | before its trained part and $ for EOS, and the warnings."""
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = {"train": "rows.jsonl", "chat_template": TEMPLATE, "max_length": 200, **task}
    keys = {"model": MODEL, "task": task, "optimizer": "adamw", "max_steps": 1}
    (folder / "run.yaml").write_text(json.dumps(keys))
    config = load(folder / "run.yaml")
    encoder = make_encoder(config, TOKENIZER)
    warnings = []
    example, *_ = encoder.finish(encoder.encode(encoder.read(find_files(config.task.train), warnings.append)))
    tokens = example["tokens"][: example["length"][0]] if "length" in example else example["tokens"]
    start = example["start"][0]
    text = f"{TOKENIZER.decode(tokens[:start])}|{TOKENIZER.decode(tokens[start:])}"
    return text.replace(TOKENIZER.eos_token, "$"), warnings


def pair(prompt, shared, column="prompt"):
    ends = ("Pear", "Brick") if isinstance(shared, str) else (chat("a Pear"), chat("a Brick"))
    return {column: prompt, "chosen": shared + ends[0], "rejected": shared + ends[1]}


@pytest.mark.parametrize(
    ("prompt", "shared", "expected"),
    [
        (ASKED, chat(f"u {ASKED}\n"), f"<u>{ASKED}\n$"),
        (ASKED, chat(f"u Be brief. {ASKED}"), f"<u>Be brief. {ASKED}$"),
        (ASKED, chat("u Which fruit is there?"), "<u>Which fruit is there?$"),
        (ASKED, chat("s Be kind.", f"u {ASKED} "), f"<s>Be kind.$<u>{ASKED} $"),
        ("hi", chat("u Hi", "a Hello", f"u {ASKED}"), f"<u>Hi$<a>Hello$<u>{ASKED}$"),
        (ASKED, chat("u Hi", "a Hello", f"u {ASKED}\n"), f"<u>Hi$<a>Hello$<u>{ASKED}\n$"),
        (f"<u>{ASKED}<|endoftext|><a>", chat(f"u {ASKED}"), f"<u>{ASKED}$"),
        (chat("s Be kind.", f"u {ASKED}"), chat(f"u {ASKED}"), f"<s>Be kind.$<u>{ASKED}$"),
        (chat("s Be kind.", f"u {ASKED}"), chat("s Be nice.", f"u {ASKED}"), f"<s>Be nice.$<u>{ASKED}$"),
        (chat("u Hi", "a Hello", f"u {ASKED}"), chat(f"u {ASKED}"), f"<u>Hi$<a>Hello$<u>{ASKED}$"),
        (chat("u Hi", "a Ho", "u Go"), chat("u Hi ", "a Ho", "u Go"), "<u>Hi $<a>Ho$<u>Go$"),
    ],
)
def test_whole_chats_have_their_own_prompt(tmp_path, prompt, shared, expected):
    text, warnings = read(tmp_path, [pair(prompt, shared)])
    assert text == f"{expected}<a>|Pear$"
    assert len(warnings) == 1 and "1 of 1" in warnings[0]


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (pair("Question: Fruit?\nAnswer:", "Question: Fruit?\nAnswer: "), "Question: Fruit?\nAnswer:| Pear$"),
        (pair(f"{ASKED}\n", f"{ASKED} "), f"{ASKED}| Pear$"),
        (pair(ASKED, f" {ASKED}\n"), f" {ASKED}|\nPear$"),
        (pair("Name  a\r\nfruit.", "Name a\nfruit."), "Name a\nfruit.|Pear$"),
        (pair("Q:", "Q:"), "Q:|Pear$"),
        (pair("请说出一种水果的名字。", "请说出一种水果的名字。"), "请说出一种水果的名字。|Pear$"),
        (pair(ASKED, f"Human: {ASKED}\nAssistant: "), f"Human: {ASKED}\nAssistant:| Pear$"),
        (pair(ASKED, f"[INST] {ASKED} [/INST] ", "question"), f"[INST] {ASKED} [/INST]| Pear$"),
        (pair(ASKED, f"{ASKED} ", "question"), f"<u>{ASKED}$<a>|Pear$"),
        (pair(chat(f"u {ASKED}"), f"{ASKED} "), f"<u>{ASKED}$<a>|Pear$"),
        ({"prompt": "Fruit:", "completion": "Fruit: Pear"}, "Fruit:| Pear$"),
        ({"prompt": ASKED, "completion": chat(f"u {ASKED}\n", "a Pear")}, f"<u>{ASKED}\n$<a>|Pear$"),
    ],
)
def test_answers_that_begin_with_the_prompt_get_no_second_one(tmp_path, row, expected):
    text, warnings = read(tmp_path, [row])
    assert text == expected and len(warnings) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "warns"),
    [
        (pair(ASKED, chat(f"u {ASKED}")), False),
        (pair(chat("u Hi", "a Hello"), chat(f"u {ASKED}")), False),
        (pair(chat("s Be kind."), chat(f"u {ASKED}")), False),
        (pair(ASKED, f'You said "{ASKED}" So: ', "question"), False),
        ({"prompt": ASKED, "chosen": " Pear", "rejected": f"{ASKED} {ASKED}"}, False),
        ({"question": "He went home.", "answer": "He went home."}, False),
        ({"question": "Hello!", "answer": "Hello! How are you?"}, False),
        (pair("Hello!", "Hello! ", "question"), True),
        ({"question": "def add(a, b):", "answer": "def add(a, b): return a + b"}, True),
        ({"prompt": "he went home", "completion": "he went home."}, True),
        ({"prompt": "Here is a text.", "completion": chat(f"u {ASKED}", "a Pear")}, True),
    ],
)
def test_other_rows_keep_their_tokens_and_doubt_is_a_warning(tmp_path, row, warns, monkeypatch):
    text, warnings = read(tmp_path, [row])
    for module in ("choices", "supervised"):
        name = f"zoray.data.encoders.{module}.with_one_prompt"
        monkeypatch.setattr(name, lambda prompt, answers, *_, **__: Exchange(prompt, answers))
    assert text == read(tmp_path, [row])[0]
    assert len(warnings) == warns


@pytest.mark.parametrize(
    "prompt", [{"messages": chat(f"u {ASKED}"), "tools": [{"name": "pick"}]}, chat("u Hi", "a Hello", f"u {ASKED}")]
)
def test_no_part_of_a_replaced_prompt_is_lost(tmp_path, prompt):
    with pytest.raises(DataError, match="prompt: null"):
        read(tmp_path, [pair(prompt, chat("s Be kind.", f"u {ASKED}\n"))])


def answer(**keys):
    return [*chat(f"u {ASKED}"), {"role": "assistant", "content": "Pear", **keys}]


@pytest.mark.parametrize(
    ("messages", "named"),
    [
        (answer(rationale="It is sweet."), "rationale"),
        (answer(refusal="I cannot."), "refusal"),
        (answer(value="Apple"), "value"),
        (answer(tool_calls=[{"name": "pick", "arguments": {"kind": None}}]), "null"),
        (json.dumps(answer(rationale="It is sweet.")), "rationale"),
        (answer() + chat("u And a tree?"), "after"),
        (answer(mood="glad", weight=1, rationale=None, refusal=None, tool_calls=None), None),
    ],
)
@pytest.mark.parametrize("form", ["messages", "chosen"])
def test_what_is_lost_of_a_chat_is_named(tmp_path, messages, named, form):
    rows = [{form: cell} for cell in (answer(), messages)]
    if form == "chosen":
        rows = [row | {"rejected": chat(f"u {ASKED}", "a Brick")} for row in rows]
    _, warnings = read(tmp_path, rows)
    assert [named in warning and "1 of 2" in warning for warning in warnings] == ([True] if named else [])
