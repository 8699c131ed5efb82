"""Each column that another trainer would read reaches the tokens of the converted run, or the report names it."""

import json
from pathlib import Path

import pytest

from launch.preparing.init import init
from launch.preparing.preview import preview
from tests.support.paths import ROOT
from zoray.run_file.yaml12 import dump_yaml, read_document

MODEL = str(ROOT / "tests" / "model")
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }}\n{% endfor %}"
    "{% for message in messages %}<{{ message.role }}>{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}<assistant>{% endif %}"
)


def marker(column):
    return f"@{column}@"


def cell(column):
    """Return a cell with the column's marker, of the type that a suffix of its name asks for."""
    name, _, kind = column.partition(":")
    text = marker(name)
    question = {"role": "user", "content": text if kind in ("chat", "question") else "Day?"}
    reply = {"role": "assistant", "content": text}
    return {
        "": text,
        "list": [text, "other"],
        "chat": [question, reply],
        "exchange": [question, reply],
        "question": [question],
        "reply": reply,
        "sharegpt": [{"from": "human", "value": text}, {"from": "gpt", "value": "Yes."}],
        "history": [[text, "Yes."]],
        "tools": json.dumps([{"name": text, "parameters": {}}]),
    }[kind]


def row(columns):
    return {column.partition(":")[0]: cell(column) for column in columns.split()}


@pytest.fixture
def convert(tmp_path, monkeypatch, capsys):
    """A function that converts keys, and returns the report and a function for the previewed texts."""
    monkeypatch.chdir(tmp_path)

    monkeypatch.setenv("COLUMNS", "1000")

    def texts(as_json=True):
        preview("ours/run.yaml", [f"task.chat_template={TEMPLATE}", "max_steps=1"], as_json)
        shown = capsys.readouterr().out
        return [json.loads(line)["text"] for line in shown.splitlines()] if as_json else shown

    def converted(keys, **files):
        for name, rows in files.items():
            Path(f"{name}.jsonl").write_text("".join(json.dumps(cells) + "\n" for cells in rows))
        Path("theirs.yaml").write_text(dump_yaml(keys))
        init("chat", Path("ours"), Path("theirs.yaml"))
        return " ".join(capsys.readouterr().out.split()), texts

    return converted


def axolotl(*entries, **keys):
    return {"base_model": MODEL, "datasets": [{"path": "rows.jsonl"} | entry for entry in entries], **keys}


def check(converted, read, named):
    report, texts = converted
    assert [name for name in row(named) if repr(name) not in report] == []
    text = texts(as_json=False) if read else ""  # JSON has only the chosen one of a pair
    assert [name for name in row(read) if marker(name) not in text] == [], text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "read", "named"),
    [
        ("alpaca", "instruction input output", ""),
        ("alpaca:chat", "instruction input output", ""),
        ("alpaca_w_system.load_chat", "system instruction input output", ""),
        ("alpaca_w_system.load_open_orca", "system_prompt question response", ""),
        ("alpaca_chat.load_qa", "question answer", ""),
        ("alpaca_chat.load_camel_ai", "message_1 message_2", ""),
        ("gpteacher", "instruction input response", ""),
        ("oasst", "INSTRUCTION RESPONSE", ""),
        ("summarizetldr", "article summary", ""),
        ("jeopardy", "question category answer", ""),
        ("context_qa", "article question answer", ""),
        ("context_qa.load_v2", "context question answer", ""),
        ("context_qa.load_404", "", "article unanswerable_question"),
        ("explainchoice", "question choices:list solution", "explanation"),
        ("reflection", "instruction input output", "reflection corrected"),
        ("input_output", "", "segments"),
        ("sharegpt", "conversations:sharegpt", ""),
        ("chat_template", "messages:chat system tools:tools", ""),
        ({"type": "chat_template", "field_messages": "talk", "field_tools": "api"}, "talk:chat", "api:tools"),
        ({"type": "chat_template", "message_property_mappings": {"content": "said"}}, "", "said"),
        ({"type": "completion", "field": "body"}, "body", ""),
        ({"type": {"format": "{instruction}\n{input}\n"}}, "instruction input output", "system"),
        ({"type": {"field_instruction": "Q 1", "field_input": "b", "field_output": "c"}}, "Q_1 b c", ""),
        ({"type": {"field_system": "role", "system_format": "{system}: "}}, "role instruction output", ""),
        ({"type": {"format": "{instruction} {hint}"}}, "", "hint"),
    ],
    ids=str,
)
def test_texts_of_axolotl(entry, read, named, convert):
    entry = {"type": entry} if isinstance(entry, str) else entry
    check(convert(axolotl(entry), rows=[row(f"{read} {named}")]), read, named)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "read", "named"),
    [
        ({"type": "chatml.intel"}, "system question chosen rejected", ""),
        ({"type": "llama3.icr"}, "system input chosen rejected", ""),
        ({"type": "chatml.default"}, "system prompt chosen rejected", ""),
        ({"type": "chatml.argilla_chat"}, "chosen:exchange rejected:exchange", ""),
        ({"type": "zephyr.nectar"}, "", "prompt answers"),
        ({"type": "chat_template.default"}, "messages:question chosen:reply rejected:reply", ""),
        ({"type": "chat_template.default", "field_messages": "a", "field_chosen": "b"}, "a:question b rejected", ""),
        (
            {"type": {"field_system": "s", "field_prompt": "q", "prompt_format": "{system} {q} "}},
            "s q chosen rejected",
            "",
        ),
    ],
    ids=str,
)
def test_pairs_of_axolotl(entry, read, named, convert):
    check(convert(axolotl(entry, rl="dpo"), rows=[row(f"{read} {named}")]), read, named)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "entry", "read", "named"),
    [
        ("sft", {}, "instruction input output", ""),
        ("sft", {"columns": {"prompt": "q", "query": "x", "response": "a", "system": "s"}}, "q x a s", ""),
        (
            "sft",
            {"columns": {"system": "system", "history": "history"}},
            "system history:history instruction output",
            "",
        ),
        (
            "sft",
            {"columns": {"system": "s", "history": "h", "tools": "t"}},
            "instruction output",
            "s h:history t:tools",
        ),
        ("sft", {"columns": {"images": "pictures", "kto_tag": "good"}}, "instruction output", "pictures good"),
        ("sft", {"formatting": "sharegpt", "columns": {"tools": "tools"}}, "conversations:sharegpt tools:tools", ""),
        ("sft", {"formatting": "sharegpt", "columns": {"messages": "m", "system": "s"}}, "m:chat", "s"),
        ("sft", {"formatting": "sharegpt", "tags": {"content_tag": "said", "user_tag": "model"}}, "", "said model"),
        ("pt", {"columns": {"prompt": "body", "query": "more"}}, "body", "more"),
        ("dpo", {"columns": {"query": "x", "system": "s", "chosen": "a", "rejected": "b"}}, "instruction x s a b", ""),
        ("dpo", {"formatting": "sharegpt"}, "conversations:question chosen:reply rejected:reply", ""),
    ],
    ids=str,
)
def test_llama_factory(stage, entry, read, named, convert, tmp_path):
    (tmp_path / "dataset_info.json").write_text(json.dumps({"mine": {"file_name": "rows.jsonl", **entry}}))
    keys = {"model_name_or_path": MODEL, "stage": stage, "dataset": "mine", "dataset_dir": "."}
    check(convert(keys, rows=[row(f"{read} {named}")]), read, named)


@pytest.mark.parametrize(
    ("keys", "read", "named"),
    [({"dataset_text_field": "body"}, "body", "messages:chat prompt completion"), ({}, "", "text messages")],
)
def test_trl(keys, read, named, convert):
    keys = {"model_name_or_path": MODEL, "dataset_name": "rows.jsonl", **keys}
    check(convert(keys, rows=[row(f"{read} {named}")]), read, named)


def test_a_format_of_ones_own_is_kept_to_the_letter(convert):
    formats = {
        "system_prompt": 'Say {"a": 1} {% raw %}.',
        "system_format": "[{system}]\n",
        "format": "{{#}} {instruction}\r\n{input}\nReply: ",
        "no_input_format": '"{instruction}"\\\n',
    }
    rows = [{"instruction": "A", "input": "B", "output": "C"}, {"instruction": "D", "input": "", "output": "E"}]
    _, texts = convert(axolotl({"type": formats}), rows=rows)
    system = formats["system_format"].format(system=formats["system_prompt"])
    for text, cells, name in zip(texts(), rows, ("format", "no_input_format"), strict=True):
        assert system + formats[name].format(**cells) + cells["output"] in text and "<user>" not in text


def test_formats_of_pairs_are_kept(convert):
    formats = {"prompt_format": "Q: {prompt}\n", "chosen_format": "{chosen}{{!}}", "rejected_format": "{rejected}?"}
    _, texts = convert(axolotl({"type": formats}, rl="dpo"), rows=[{"prompt": "A", "chosen": "B", "rejected": "C"}])
    assert "Q: A\nB{!}" in texts()[0] and "C?" in texts(as_json=False)


def test_each_data_set_keeps_its_own_format(convert):
    files = {"a": "body", "b": "question category answer body", "c": "talk:chat"}
    keys = axolotl(
        {"path": "a.jsonl", "type": "completion", "field": "body"},
        {"path": "b.jsonl", "type": "jeopardy"},
        {"path": "c.jsonl", "type": "chat_template", "field_messages": "talk"},
        test_datasets=[{"path": "held_out.jsonl", "type": "oasst"}],
    )
    rows = {name: [row(columns)] for name, columns in files.items()}
    check(convert(keys, held_out=[row("INSTRUCTION RESPONSE")], **rows), "body question category answer talk", "")
    assert "RESPONSE" in str(read_document(Path("ours/run.yaml")).data["task"]["other_forms"])


def test_formats_that_cannot_be_told_apart_or_mixed_are_reported(convert):
    keys = axolotl({"type": "alpaca"}, {"type": {"format": "{instruction}: "}})
    assert "same columns" in convert(keys)[0]
    Path("ours/run.yaml").unlink()
    assert "{category}" in convert(axolotl({"type": "jeopardy"}, {"type": "mine.load"}))[0]
