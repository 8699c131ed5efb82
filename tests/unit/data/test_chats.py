"""Chats in all their forms: what the model reads of them, and what it learns."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.chats import ASK, EOS, PLAIN, SHAREGPT, TOKENIZER, TWO_TURNS, assistant, opened, user
from tests.support.configs import inheriting
from tests.support.given_completions import score_completions
from zoray.errors import DataError, ModelError
from zoray.schema.traits import Trait

TOOLS = (
    "{% if tools %}[tools] {{ tools | tojson }}{% endif %}{% for m in messages %}[{{ m.role }}] {{ m.content }}"
    "{% for c in m.tool_calls or [] %}<call>{{ c.function.name }}{{ c.function.arguments | tojson }}</call>{% endfor %}"
    "<|end|>{% endfor %}" + ASK
)
THINKS = (
    "{% for m in messages %}[{{ m.role }}] {% if loop.last and m.role == 'assistant' %}"
    "<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}<|end|>{% endfor %}" + ASK
)
"""As Qwen3's: only the last turn has its reasoning, even an empty one."""


BOTH = "[user] Day?<|end|>[assistant]⟦ Monday.<|end|>⟧[user] Time?<|end|>[assistant]⟦ Noon.<|end|>⟧"
LAST = "[user] Day?<|end|>[assistant] Monday.<|end|>[user] Time?<|end|>[assistant]⟦ Noon.<|end|>⟧"
ONE = "[user] Day?<|end|>[assistant]⟦ Monday.<|end|>⟧"
COMPLETION = {"prompt": "{prompt}", "text_column": "completion"}


def marked(batch: Any) -> list[str]:
    """The text of each row of a batch, with its trained tokens in ⟦⟧."""
    rows = []
    for ids, mask, labels in zip(batch["input_ids"], batch["attention_mask"], batch["labels"], strict=True):
        pairs = zip(ids[mask == 1].tolist(), labels.tolist(), strict=False)
        texts = [TOKENIZER.decode(token) if label < 0 else f"⟦{TOKENIZER.decode(label)}⟧" for token, label in pairs]
        rows.append("".join(texts).replace("⟧⟦", "").replace(" ⟦", "⟦ "))
    return rows


def learned(folder: Path, rows: Any, template: str | None = PLAIN, **task: Any) -> list[str]:
    loaded = opened(folder, rows, template, {"kind": "causal_lm", "text_column": "messages", **task})
    return marked(loaded.batch(range(loaded.train_size)))


def test_all_turns_of_the_assistant_are_trained(tmp_path: Path) -> None:
    path = tmp_path / "chats.jsonl"
    path.write_text(json.dumps({"messages": TWO_TURNS}))
    assert learned(tmp_path, path) == [BOTH]


PARTS = [{"type": "text", "text": "Mon"}, {"type": "text", "text": "day."}]


@pytest.mark.parametrize(
    ("row", "task", "text"),
    [
        ({"messages": SHAREGPT, "system": "Be brief."}, {}, f"[system] Be brief.<|end|>{BOTH}"),
        ({"messages": json.dumps(TWO_TURNS)}, {}, BOTH),
        ({"messages": repr(TWO_TURNS)}, {}, BOTH),
        ({"messages": [user([{"type": "text", "text": "Day?"}]), assistant(PARTS)]}, {}, ONE),
        ({"messages": [{"role": "developer", "content": "Hm."}, *TWO_TURNS[:2]]}, {}, f"[system] Hm.<|end|>{ONE}"),
        ({"messages": TWO_TURNS[:3]}, {}, f"{ONE}[user] Time?<|end|>"),
        ({"prompt": TWO_TURNS[:3], "completion": TWO_TURNS[3:]}, COMPLETION, LAST),
        ({"prompt": TWO_TURNS[:1], "completion": "Monday."}, COMPLETION, ONE),
        ({"prompt": "Day?", "completion": TWO_TURNS[1:2]}, COMPLETION, ONE),
        ({"prompt": "Day?", "completion": "Monday."}, COMPLETION, f"Day?⟦Monday.{EOS}⟧"),
        ({"prompt": "Day?", "completion": f"Monday.{EOS}"}, COMPLETION, f"Day?⟦Monday.{EOS}⟧"),
        (
            {"prompt": "Time?", "completion": "Noon.", "history": [["Day?", "Monday."]]},
            {**COMPLETION, "chat": True},
            LAST,
        ),
        (
            {"prompt": [user("Day?"), assistant("On")], "completion": [assistant(" Monday.")]},
            COMPLETION,
            "[user] Day?<|end|>[assistant] On⟦ Monday.<|end|>⟧",
        ),
    ],
)
def test_forms(tmp_path: Path, row: Any, task: Any, text: str) -> None:
    assert learned(tmp_path, [row], **task) == [text]


@pytest.mark.parametrize("mark", [{"weight": 0}, {"train": False}, {"training": False}, {"masked": True}])
def test_a_turn_may_be_excluded(tmp_path: Path, mark: Any) -> None:
    chat = [user("Day?", weight=0), assistant("Monday.", **mark), user("Time?"), assistant("Noon.", weight=1.0)]
    assert learned(tmp_path, [{"messages": chat}]) == [LAST]


def test_a_part_of_a_turn_may_be_excluded(tmp_path: Path) -> None:
    parts = [{"type": "text", "text": "Hm.", "train": False}, {"type": "text", "text": " Monday."}]
    details = [{"begin_offset": 0, "end_offset": 2, "train": "0"}, {"begin_offset": 3, "end_offset": 10, "train": 1}]
    turns = assistant(parts), assistant("Hm. Monday.", train_detail=details)
    texts = learned(tmp_path, [{"messages": [user("Day?"), turn]} for turn in turns])
    assert texts == ["[user] Day?<|end|>[assistant] Hm.⟦ Monday.<|end|>⟧"] * 2


def tool_chat(name: str, arguments: Any) -> list[dict[str, Any]]:
    call = {"id": "1", "type": "function", "function": {"name": name, "arguments": arguments}}
    result = {"role": "tool", "tool_call_id": "1", "content": "Mo"}
    return [user("Day?"), assistant(None, tool_calls=[call]), result, assistant("Monday.")]


TOOL = {"type": "function", "function": {"name": "day"}}
CALLED = (
    f"[tools] {json.dumps([TOOL])}[user] Day?<|end|>"
    '[assistant]⟦ <call>day{"town": "Arden"}</call><|end|>⟧[tool] Mo<|end|>[assistant]⟦ Monday.<|end|>⟧'
)


@pytest.mark.parametrize("template", [TOOLS, TOOLS.replace("c.function.arguments | tojson", "c.function.arguments")])
def test_tool_calls_are_json_in_every_form(tmp_path: Path, template: str) -> None:
    call = json.dumps({"name": "day", "arguments": {"town": "Arden"}})
    roles = {"human": "Day?", "function_call": call, "observation": "Mo", "gpt": "Monday."}
    rows = [
        {"messages": tool_chat("day", '{"town": "Arden"}'), "tools": [TOOL]},
        {"messages": tool_chat("day", {"town": "Arden"}), "tools": json.dumps([TOOL])},
        {"messages": [{"from": role, "value": text} for role, text in roles.items()], "tools": '[{"name": "day"}]'},
    ]
    assert learned(tmp_path, rows, template) == [CALLED] * 3


def test_the_nulls_of_arrow_do_not_reach_the_model(tmp_path: Path) -> None:
    other = {"type": "function", "function": {"name": "time", "description": "When."}}
    rows = [
        {"messages": tool_chat("day", {"town": "Arden"}), "tools": [TOOL], "system": None},
        {"messages": tool_chat("time", {"zone": 1}), "tools": [other], "system": "Hm."},
    ]
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "a.parquet")
    assert learned(tmp_path, tmp_path / "a.parquet", TOOLS)[0] == CALLED


def test_reasoning_that_later_turns_hide_is_trained_in_an_example_of_its_own(tmp_path: Path) -> None:
    chat = [user("Day?"), assistant("Monday.", thinking="a"), user("Time?"), assistant("Noon.", reasoning_content="b")]
    assert learned(tmp_path, [{"messages": chat}], THINKS) == [
        ONE.replace("⟦ ", "⟦ <think>a</think>"),
        LAST.replace("⟦ ", "⟦ <think>b</think>"),
    ]


def test_a_long_chat_is_cut_and_counted(tmp_path: Path) -> None:
    rows = [{"messages": [*TWO_TURNS[:3], assistant("the name " * 100_000)]}]
    task = opened(tmp_path, rows, PLAIN, {"kind": "causal_lm", "text_column": "messages", "max_length": 64})
    (text,) = marked(task.batch([0]))
    assert (
        text.startswith(BOTH.partition("Noon")[0] + "the name the") and "1 of 1 examples were cut" in task.warnings[0]
    )


NO_SYSTEM = PLAIN.replace("in messages", "in messages if m.role != 'system'")


@pytest.mark.parametrize(
    ("row", "template", "words"),
    [
        ({"messages": tool_chat("day", {})}, PLAIN, "tool_calls of message 2"),
        ({"messages": TWO_TURNS, "tools": [TOOL]}, PLAIN, "row's tools"),
        ({"messages": TWO_TURNS, "tools": [TOOL]}, TOOLS.replace("tools | tojson", "tools"), "Python's notation"),
        ({"messages": TWO_TURNS, "system": "Hm."}, NO_SYSTEM, r"content of message 1 \(system"),
        ({"messages": TWO_TURNS, "system": "Hm."}, PLAIN.replace("m.role", "m.role == 'user'"), "the role system"),
        ({"messages": [user("a"), assistant("b", thinking="c")]}, PLAIN, "reasoning of message 2"),
        ({"messages": [user("a", name="Ann"), assistant("b")]}, PLAIN, "name of message 1"),
        ({"messages": TWO_TURNS}, "{{ raise_exception('No roles') }}", "No roles"),
        ({"messages": [user([{"type": "image_url"}]), assistant("b")]}, PLAIN, "image_url"),
        ({"messages": [user("a"), assistant("b", weight=0)]}, PLAIN, "(?s)assistant.*row 1"),
        ({"messages": [user("a"), assistant("b", weight=0.5)]}, PLAIN, "weight is 0.5"),
        ({"messages": [user("a"), assistant(None)]}, PLAIN, "(?s)no content.*row 1, message 2"),
        ({"messages": [{"role": "narrator", "content": "a"}]}, PLAIN, "'narrator'"),
        ({"messages": ["a", "b"]}, PLAIN, "must be an object"),
        ({"messages": tool_chat("day", "{town")}, TOOLS, "arguments is not JSON"),
        ({"messages": [{"role": "system", "content": "a"}, *TWO_TURNS], "system": "b"}, PLAIN, "different system"),
        ({"messages": [user("\ud83d"), assistant("b")]}, PLAIN, "surrogate"),
    ],
)
def test_what_cannot_be_expressed_is_refused(tmp_path: Path, row: Any, template: str, words: str) -> None:
    with pytest.raises(DataError, match=words):
        learned(tmp_path, [row], template)


def test_a_model_without_a_template_is_to_blame(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"(?s)no chat template.*where: model.*instruct model.*task\.prompt"):
        learned(tmp_path, [{"messages": TWO_TURNS}], None)


def test_instructions_work_with_and_without_a_template(tmp_path: Path) -> None:
    rows = [
        {"instruction": "Day?", "output": "Monday."},
        {"instruction": "a", "input": "b", "output": "", "system": "c"},
    ]
    task = {"prompt": "{instruction}{% if input %} {input}{% endif %}", "text_column": "output", "chat": True}
    assert learned(tmp_path, rows, **task) == [ONE]
    task["accept"] = ["empty_completions"]
    assert learned(tmp_path, rows, **task) == [ONE, "[system] c<|end|>[user] a b<|end|>[assistant]⟦ <|end|>⟧"]
    assert learned(tmp_path, rows, None, **task) == [f"Day?⟦ Monday.{EOS}⟧", f"c\n\na b⟦ {EOS}⟧"]
    with pytest.raises(DataError, match="'inptu'"):
        learned(tmp_path, rows, **{**task, "prompt": "{instruction}{% if inptu %}{inptu}{% endif %}"})


@pytest.mark.parametrize(
    "prompt", ["Q: {chat}", "{'Q' ~ chat}", "{chat | trim}", "{names}", "{names[:1]}", "Q: {text}"]
)
def test_no_repr_reaches_the_model(tmp_path: Path, prompt: str) -> None:
    rows = [{"chat": TWO_TURNS[:1], "text": repr(TWO_TURNS[:1]), "names": ["a", "b"], "messages": "Monday."}]
    with pytest.raises(DataError, match=r"Python's notation|has a list of messages"):
        learned(tmp_path, rows, prompt=prompt)


GOOD, BAD = assistant("Noon."), assistant("Never.")


@pytest.mark.parametrize(
    ("row", "task"),
    [
        ({"prompt": TWO_TURNS[:3], "chosen": [GOOD], "rejected": [BAD]}, {}),
        ({"prompt": TWO_TURNS[:3], "chosen": "Noon.", "rejected": "Never."}, {}),
        ({"prompt": SHAREGPT[:3], "chosen": SHAREGPT[3], "rejected": {"from": "gpt", "value": "Never."}}, {}),
        ({"prompt": {"messages": TWO_TURNS[:3]}, "chosen": [GOOD], "rejected": [BAD]}, {}),
        ({"prompt": "Day?", "chosen": TWO_TURNS, "rejected": [*TWO_TURNS[:3], BAD]}, {}),
        ({"chosen": TWO_TURNS, "rejected": [*TWO_TURNS[:3], BAD]}, {"prompt": None}),
        (
            {"prompt": TWO_TURNS[:3], "chosen": [GOOD], "rejected": [BAD]},
            {"choices": ["chosen[-1].content", "rejected[-1].content"], "answer": "chosen[-1].content"},
        ),
    ],
)
def test_preferences(tmp_path: Path, row: Any, task: Any) -> None:
    keys = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}
    loaded = opened(tmp_path, [row], PLAIN, keys | task, objective="accuracy", method="mezo", learning_rate=1.0)
    batch = loaded.batch([0])
    assert marked(batch) == [LAST, LAST.replace("Noon", "Never")] and batch["correct"].tolist() == [1, 0]


def test_preferences_as_texts_share_their_prompt(tmp_path: Path) -> None:
    keys = {"kind": "multiple_choice", "prompt": None, "choices": ["chosen", "rejected"], "answer": "chosen"}
    task = opened(tmp_path, [{"chosen": "Time? At noon.", "rejected": "Time? At night."}], None, keys)
    assert marked(task.batch([0])) == [f"Time? At⟦ noon.{EOS}⟧"]


PREFERENCES = {"kind": "multiple_choice", "prompt": "{prompt}", "choices": ["chosen", "rejected"], "answer": "chosen"}


def both_choices(folder: Path, row: Any, template: str = PLAIN, traits: Any = (), **task: Any) -> list[str]:
    task = {**PREFERENCES, "prompt": "{prompt}" if "prompt" in row else None, **task}
    keys = {"objective": "accuracy", "method": "mezo", "learning_rate": 1.0, **inheriting(*traits)}
    return marked(opened(folder, [row], template, task, **keys).batch([0]))


@pytest.mark.parametrize("explicit", [True, False])
@pytest.mark.parametrize("conversational", [True, False])
def test_both_answers_follow_one_prompt_and_stop(tmp_path: Path, conversational: bool, explicit: bool) -> None:
    row: Any = {"prompt": "the name " * 40 + "Day?", "chosen": " It is on Monday, at noon.", "rejected": " No."}
    if conversational:
        row = {name: [user(text) if name == "prompt" else assistant(text)] for name, text in row.items()}
    if not explicit:
        row = {name: row["prompt"] + row[name] for name in ("chosen", "rejected")}
    chosen, rejected = (text.split("⟦") for text in both_choices(tmp_path, row, max_length=64))
    stop = "<|end|>" if conversational else EOS
    assert chosen[0] == rejected[0] and "Day?" in chosen[0]
    assert (chosen[1], rejected[1]) == (f" It is on Monday, at noon.{stop}⟧", f" No.{stop}⟧")
    if explicit and not conversational:
        stored = both_choices(tmp_path, row, traits=[Trait.SEPARATE_CHOICES], max_length=64)
        assert len({text.split("⟦")[0] for text in stored}) == 2


def test_answers_to_different_questions_are_no_preference(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"(?s)Day.*Time.*row 1"):
        both_choices(tmp_path, {"chosen": TWO_TURNS[:2], "rejected": TWO_TURNS[2:]})


def test_a_reward_function_of_trl_gets_messages_for_messages(tmp_path: Path) -> None:
    (tmp_path / "trl_style.py").write_text(
        "def reward(prompts, completions, completion_ids, answers, **kwargs):\n"
        "    assert answers == ['Monday'] * 2 and completion_ids == [[1], [2, 3]]\n"
        "    assert prompts[0][0] == {'role': 'system', 'content': 'Hm.'} and prompts[1] == 'Day?'\n"
        "    assert completions == [[{'role': 'assistant', 'content': 'a'}], 'b']\n"
        "    return [0.5, None]\n"
    )
    rows = [{"prompt": prompt, "system": "Hm.", "answers": "Monday"} for prompt in ([user("Day?")], "Day?")]
    keys = {"kind": "reward", "reward": "trl_style:reward", "functions_dir": str(tmp_path)}
    task = opened(tmp_path, rows, PLAIN, keys)
    batch = task.batch([0, 1])
    assert TOKENIZER.batch_decode(batch["prompt_ids"]) == ["[system] Hm.<|end|>[user] Day?<|end|>[assistant] "] * 2
    losses = score_completions(task, ["a", "b"], batch, [[1], [2, 3]])
    assert (losses.sums.tolist(), losses.counts.tolist(), task.warnings) == ([-0.5, 0.0], [1, 0], [])
