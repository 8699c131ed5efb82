"""Rows that look like another form than they are read in are read as meant, or with a warning."""

import json
from pathlib import Path

import pytest

from launch.preparing.preview import preview
from launch.program.rows import write_rows
from zoray.data.readers.columnar import class_names
from zoray.run_file.yaml12 import dump_yaml

MODEL = str(Path(__file__).parents[2] / "model")
EOS = "<|endoftext|>"
TURNS = "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}"
CHATML = TURNS + "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
PLAIN = (
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
TAGGED = PLAIN.replace("m.content", "'<a>' + m.content + '</a>' if m.role == 'assistant' else m.content")
QUESTION = {"role": "user", "content": "Day?"}
CHAT = [QUESTION, {"role": "assistant", "content": "Monday."}]
ASKED = f"[user]Day?{EOS}[assistant]"
REWARD = {"reward": "zoray.rewards:valid_json"}


@pytest.fixture
def shown(tmp_path, capsys):
    def show(row, task=(), **keys):
        """Return the preview of a row, with its warnings as one text."""
        (tmp_path / "rows.jsonl").write_text(json.dumps(row))
        task = {"train": "rows.jsonl", "chat_template": PLAIN, "max_length": 200} | dict(task)
        task = {name: value for name, value in task.items() if value is not None}
        keys |= {"model": MODEL, "optimizer": "adamw", "max_steps": 1, "task": task}
        (tmp_path / "run.yaml").write_text(dump_yaml(keys))
        preview(str(tmp_path / "run.yaml"), [], as_json=True, count=1)
        printed = capsys.readouterr()
        return json.loads(printed.out) | {"warnings": " ".join(json.loads(printed.out)["warnings"])}

    return show


@pytest.mark.parametrize("template", [CHATML, CHATML.replace("{% endif %}", "{% else %}{{ eos_token }}{% endif %}")])
@pytest.mark.parametrize("row", [{"messages": CHAT}, {"prompt": [QUESTION], "chosen": "Monday.", "rejected": "No."}])
def test_eos_replaces_an_end_marker_that_is_no_token(shown, row, template):
    example = shown(row, {"chat_template": template})
    assert example["trained_text"] == f"Monday.{EOS}"
    assert "<|im_end|>" in example["warnings"]


def test_a_closing_tag_is_kept(shown):
    assert shown({"messages": CHAT}, {"chat_template": TAGGED})["trained_text"] == f"<a>Monday.</a>{EOS}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "row",
    [
        {"messages": CHAT},
        {"messages": json.dumps(CHAT)},
        {"messages": [QUESTION]},
        {"conversations": [{"from": "human", "value": "Day?"}, {"from": "gpt", "value": "Monday."}]},
    ],
)
@pytest.mark.parametrize("keys", [{"teacher": MODEL}, {"task": REWARD}])
def test_whole_chats_are_sampled_before_their_last_answer(shown, row, keys):
    example = shown(row, **keys)
    assert (example["text"], example["warnings"]) == (ASKED, "")


def test_a_begun_answer_is_continued(shown):
    example = shown({"prompt": [QUESTION, {"role": "assistant", "content": "It is:"}]}, REWARD)
    assert (example["text"], example["warnings"]) == (f"{ASKED}It is:", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "task", "fact"),
    [
        ({"text": f"{ASKED}Monday.{EOS}"}, {}, "all tokens"),
        ({"text": "[INST] Day? [/INST] Monday."}, {"chat_template": None}, "all tokens"),
        ({"text": "### Instruction:\nDay?\n\n### Response:\nMonday."}, {}, "all tokens"),
        ({"text": "It is Monday."}, {"chat": True}, "task.chat"),
        ({"text": "It is Monday.</s>"}, {}, "</s>"),
        ({"prompt": "Day?", "completion": "Monday.<|eot_id|>"}, {}, "<|eot_id|>"),
        ({"prompt": "Day?", "chosen": "Monday.</s>", "rejected": "No.</s>"}, {}, "</s>"),
        ({"messages": [QUESTION, {"role": "assistant", "content": "Monday.</s>"}]}, {}, "</s>"),
        ({"prompt": "Day?", "completion": "Monday. [INST] Sure? [/INST] Yes."}, {}, "turn of the user"),
        ({"messages": CHAT}, {"chat_template": TURNS}, "add_generation_prompt"),
        ({"prompt": "[INST] Day? [/INST]"}, REWARD, "task.chat"),
        ({"prompt": f"{ASKED}Monday.{EOS}"}, REWARD, "finished turn"),
        ({"prompt": CHAT}, REWARD, "[:-1]"),
        ({"messages": CHAT}, REWARD | {"prompt": "{messages}"}, "[:-1]"),
        ({"messages": CHAT, "chosen": "Monday.", "rejected": "No."}, {}, "[:-1]"),
        ({"q": "Day?", "a": "Monday."}, {"prompt": "{q} {a}", "text_column": "a"}, "{a}"),
    ],
)
def test_the_preview_warns(shown, row, task, fact):
    assert fact in shown(row, task)["warnings"]


@pytest.mark.parametrize(
    "row", [{"text": f"An assistant: a helper.{EOS}"}, {"prompt": ASKED, "completion": "Monday."}, {"messages": CHAT}]
)
def test_ordinary_rows_get_no_warning(shown, row):
    assert shown(row)["warnings"] == ""


@pytest.mark.slow
def test_classes_keep_their_names_as_long_as_their_numbers(tmp_path, shown):
    import datasets

    names = ["ABBR", "ENTY", "DESC"]
    classes = datasets.ClassLabel(names=names)
    features = {"text": datasets.Value("string"), "label": classes, "tags": datasets.List(classes)}
    columns = {"text": ["a", "b"], "label": [0, 2], "tags": [[0], [1, 2]]}
    rows = datasets.Dataset.from_dict(columns, datasets.Features(features)).select([1, 0])
    columns["more"] = [{"a": 1}, {"b": 2}]
    for dataset, column, expected in [
        (rows.with_transform(lambda batch: batch | {"text": list(map(str.upper, batch["text"]))}), "label", names),
        (rows.with_transform(dict), "tags", names),
        (rows.with_transform(lambda batch: {"labels": batch["label"]}), "labels", names),
        (rows.with_transform(lambda batch: {"label": [2 - label for label in batch["label"]]}), "label", None),
        (datasets.Dataset.from_dict(columns, datasets.Features(features, more=datasets.Json())), "label", names),
    ]:
        assert class_names(str(write_rows(dataset, tmp_path, "task.train")), column) == expected
    task = {"template": "trec", "train": str(write_rows(rows, tmp_path, "task.train")), "chat_template": None}
    assert "DESC" in shown({}, task)["warnings"]
