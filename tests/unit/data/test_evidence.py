"""A kind of task needs evidence, and whatever a run does not use is named."""

import json

import pytest

from launch.preparing.preview import preview
from launch.program.rows import write_rows
from launch.runtime.preflight import check_inputs
from tests.support.data_sets import CHAT, learned, odd, opened, rows, warnings_of
from zoray.errors import ConfigError, DataError, ZorayError
from zoray.run_file.differences import Difference
from zoray.run_file.load import load

IDS = [11, 12, 13, 12, 14]
TOKENS = {"input_ids": IDS, "attention_mask": [1] * 5}
PADDED = {"input_ids": [*IDS, 0], "attention_mask": [1] * 5 + [0]}
IMAGE = {"bytes": None, "path": "a.png"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "keys"),
    [
        (rows(text="a #", **TOKENS, labels=IDS), {"kind": "causal_lm"}),
        (rows(text="a #", **PADDED), {"kind": "causal_lm"}),
        (rows(text="a #", **PADDED, labels=[*IDS, -100]), {"kind": "causal_lm"}),
        (rows(text="a #", input_ids=str(IDS), labels=str(IDS)), {"kind": "causal_lm"}),
        (rows(prompt="a #", completion="b", **TOKENS, labels=[-100, -100, *IDS[2:]]), {"text_column": "completion"}),
        (rows(text="a #", **TOKENS, label=odd), {"label_column": "label"}),
        (rows(text="a #", **TOKENS, labels=lambda n: [1, 0, 0, 1, odd(n)]), {"multi_label": True}),
        (rows(text="a #", **TOKENS, labels=lambda n: [n % 3, 3 + odd(n)]), {"multi_label": True}),
        (rows(question="a #", sentence="b", label=odd), {"text_column": "question", "text_pair_column": "sentence"}),
        (rows(prompt="a #", label=odd), {"kind": "classification"}),
        (rows(text="a #", label=odd, image="https://example.org/#.png"), {"kind": "classification"}),
        (rows(text="a #", score=lambda n: n / 7), {"kind": "causal_lm"}),
        (rows(text="a # b", answers={"text": ["b"], "answer_start": [7]}), {"text_column": "text"}),
        (rows(question="a #", answer="Paris", distractor1="Rome", distractor2="Bern"), {"text_column": "answer"}),
        (rows(120, text="a " * 4000, label=lambda n: n % 60), {"kind": "classification"}),
        (rows(text="a # b #", response="b #"), {"text_column": "text"}),
        (rows(instruction="a", input="b #", output="c #", text="a b # c #"), {"text_column": "output"}),
    ],
    ids=lambda value: "-".join(value[0] if isinstance(value, list) else value),
)
def test_rows_are_read_as_they_are_meant(configure, data, keys):
    task = configure({"a.jsonl": data}, "max_steps=1").task
    assert {name: getattr(task, name, None) for name in keys} == keys


def test_a_question_has_its_passage(configure):
    files = {"a.jsonl": rows(1, question="Day?", passage="Notes", answer=True)}
    assert "Notes" in learned(configure(files), "input_ids")[0]


@pytest.mark.parametrize(
    ("data", "fact"),
    [
        (rows(**TOKENS, labels=IDS), "tokenized"),
        (rows(**PADDED), "tokenized"),
        (rows(**TOKENS, label=odd), "tokenized"),
        (rows(text="a #", **TOKENS, labels=[-100, -100, *IDS[2:]]), "tokenized"),
        (rows(text="a #", **TOKENS, completion_mask=[0, 0, 1, 1, 1]), "tokenized"),
        (rows(text="a #", **TOKENS, labels=lambda n: [20 + n, 1]), "tokenized"),
        (rows(text="a #", labels=IDS), "each token"),
        (rows(prompt="a #", completion="b", label=odd), "KTO"),
        (rows(prompt="a #", completion="b", label=lambda n: float(odd(n))), "KTO"),
        (rows(instruction="a #", output="b", kto_tag=lambda n: n < 20), "KTO"),
        (rows(**CHAT, label=lambda n: ["good", "bad"][odd(n)]), "KTO"),
        (rows(prompt="a #", completions=["b", "c"], labels=[True, False]), "stepwise"),
        (rows(tokens=["a", "b"], labels=[0, 1]), "tokens"),
        (rows(id="#", tokens=["a", "b"], ner_tags=[0, 1]), "tokens"),
        (rows(text="a b #", ner_tags=["O", "O", "B-PER"]), "each token"),
        (rows(text="a b #", labels=lambda n: ["O O B-PER", "O B-LOC O"][odd(n)]), "each token"),
        (rows(text="a b #", label=[[0, 1, "PER"]]), "span"),
        (rows(text="a #", target=lambda n: n / 7), "regression"),
        (rows(text="a #", image=IMAGE), "text alone"),
        (rows(sentence="a #", audio={"array": [0.0], "sampling_rate": 1}), "text alone"),
        (rows(prompt="<image> a #", completion="b", images=["#.png"]), "text alone"),
        (rows(id="x#", label=odd), "ids"),
        (rows(text="a #", label="The answer is #"), "free text"),
        (rows(text="a #", label=lambda n: 1000 + n), "ids"),
        (rows(text="a #", output="b #"), "text_column: output"),
        (rows(prompt="a #"), "task.reward"),
        (rows(prompt="a #", ground_truth=odd), "task.reward"),
        (rows(prompt=CHAT["messages"][:1], data_source=lambda n: "ab"[odd(n)]), "task.reward"),
        (rows(text="a #", source="web", target=odd), "'{text}'"),
        (rows(instruction="Solve.", question="a #", output="b #"), "'{question}'"),
        (rows(question="a #", context="b", answers={"text": ["b"], "answer_start": [0]}), "squad"),
        (rows(question="q #", A="x", B="y", answer="A"), "task.choices"),
        (rows(sentence="q #", option1="x #", option2="y #", answer=odd), "task.choices"),
        (rows(role=lambda n: ["user", "assistant"][odd(n)], content="a #"), "messages"),
    ],
    ids=lambda value: "-".join(value[0]) if isinstance(value, list) else "",
)
def test_rows_that_speak_against_their_form_are_refused(configure, data, fact):
    with pytest.raises(ConfigError) as refusal:
        configure({"a.jsonl": data}, "max_steps=1")
    assert fact in f"{refusal.value.what} {refusal.value.advice}"


@pytest.mark.parametrize(
    "keys",
    [
        ["task.label_column=labels"],
        ["task.label_column=labels", "task.text_column=text", "task.multi_label=true"],
        ["task.label_column=attention_mask"],
    ],
)
def test_tokens_never_become_classes(configure, keys):
    with pytest.raises(ZorayError, match="tokenized"):
        configure({"a.jsonl": rows(text="a #", **TOKENS, labels=IDS)}, *keys)


@pytest.mark.parametrize(
    ("data", "key"),
    [
        (rows(text="a #", image=IMAGE), "task.kind=causal_lm"),
        (rows(text="a #", **TOKENS, labels=[-100, -100, *IDS[2:]]), "task.kind=causal_lm"),
        (rows(text="a #", label="class #"), "task.label_column=label"),
        (rows(prompt="a #", ground_truth=odd), "task.label_column=ground_truth"),
    ],
)
def test_the_user_s_key_settles_a_doubt(configure, data, key):
    assert opened(configure({"a.jsonl": data}, key, "max_steps=1")).train_size


CODE = """
import random

def narrow(completions, answer, **_):
    return [0.0] * len(completions)

def wide(completions, **columns):
    return [0.0] * len(completions)

def judge(prompt, first, second, rubric):
    return 0

def double(number: int) -> int:
    '''Doubles.

    Args:
        number: A number.
    '''

class Game:
    def reset(self, level=1):
        return f"Double {random.randint(1, 10**6)}."

    def step(self, text):
        pass

    def get_reward(self):
        return 0.0

class Broken(Game):
    def reset(self):
        raise KeyError("board")
"""
GAME = "task.environment=evidence_code:Game"


@pytest.fixture
def code(tmp_path):
    (tmp_path / "evidence_code.py").write_text(CODE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "keys", "unused"),
    [
        (rows(text="a #", label=odd, rank="#"), [], {"rank"}),
        (rows(q="a", r="b", system="c"), ["task.prompt={q}", "task.text_column=r"], {"system"}),
        (rows(instruction="a #", output="b", system="c", history=[["d", "e"]], rank="#"), [], {"rank"}),
        (rows(**CHAT, system="c", rank="#", empty=""), [], {"rank"}),
        ([*rows(1100, question="a #", answer="b"), *rows(1, question="a", answer="b", context="c")], [], {"context"}),
        (rows(text="a #", **TOKENS, labels=IDS), [], {"input_ids", "attention_mask", "labels"}),
        (rows(prompt="a", answer="b", rubric="c"), ["task.reward=evidence_code:narrow"], {"rubric"}),
        (rows(prompt="a", answer="b", rubric="c"), ["task.judge=evidence_code:judge"], {"answer"}),
        (rows(prompt="a", answer="b", photo=IMAGE), ["task.reward=evidence_code:wide"], {"photo"}),
        (rows(prompt="a", level=2, rank="#"), [GAME, "optimizer=adamw"], {"rank"}),
    ],
    ids=range(10),
)
@pytest.mark.parametrize("in_memory", [False, True])
def test_the_columns_that_nothing_reads_are_named(configure, tmp_path, code, data, keys, unused, in_memory):
    if in_memory:
        keys = [*keys, f"task.train={write_rows(data, tmp_path, 'task.train')}"]
    said = warnings_of(configure({"a.jsonl": data}, "max_steps=1", *keys)).replace("task.prompt", "")
    words = set(said.replace(",", " ").replace(".", " ").split())
    assert words & data[-1].keys() - {"text"} == unused


def test_the_preview_and_the_run_say_the_same(configure, tmp_path, capsys, monkeypatch):
    difference = Difference("name", "Theirs.", "Ours.", lambda config: True)
    monkeypatch.setattr("zoray.run_file.differences.DIFFERENCES", (difference,))
    config = configure({"a.jsonl": rows(2, text="a long text " * 9, label=odd, rank="#")}, "task.max_length=8")
    unused, cut = opened(config).warnings
    preview(str(tmp_path / "run.yaml"), ["task.max_length=8"])
    shown = capsys.readouterr()
    assert "rank" in unused and "rank" in shown.err and "2 of 2" in cut and "2 of 2" in shown.err
    assert "Ours." in shown.out
    preview(str(tmp_path / "run.yaml"), ["task.max_length=8"], as_json=True)
    first = json.loads(capsys.readouterr().out.splitlines()[0])
    assert first["warnings"] == [unused, cut]
    assert first["differences"] == [{"name": "name", "zoray": "Ours.", "trl": "Theirs."}]


def test_held_out_rows_that_are_not_evaluated_are_named(configure, tmp_path, capsys):
    keys = ["task.eval=a.jsonl", "task.score_trained_rows=true", "max_eval_samples=5"]
    warnings = opened(configure({"a.jsonl": rows(text="a #", label=odd)}, *keys)).warnings
    (warning,) = [text for text in warnings if "max_eval_samples" in text]
    preview(str(tmp_path / "run.yaml"), keys)
    assert warning in " ".join(capsys.readouterr().err.split())


@pytest.mark.slow
def test_what_a_file_does_not_keep_of_data_in_memory_is_named(configure, tmp_path, caplog):
    import datasets
    import pandas as pd

    features = datasets.Features(text=datasets.Value("string"), mood=datasets.ClassLabel(names=["sad", "glad"]))
    dataset = datasets.Dataset.from_dict({"text": ["a", "b"], "mood": [0, 1]}, features)
    path = write_rows(dataset, tmp_path, "task.train")
    assert not caplog.text
    keys = [f"task.train={path}", "task.kind=causal_lm", "task.prompt={text}", "task.text_column=mood"]
    assert "glad" in warnings_of(configure({}, *keys))
    frame = pd.DataFrame({"mood": [0], "text": ["a"]}).set_index("mood")
    flipped = dataset.with_transform(lambda batch: batch | {"mood": [1 - mood for mood in batch["mood"]]})
    for data in (dataset.with_format("numpy", columns=["text"]), flipped, frame):
        caplog.clear()
        write_rows(data, tmp_path, "task.train")
        assert "mood" in caplog.text


EMPTY = [{"prompt": ""}] * 3


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "memory"])
def test_empty_prompts_are_rows_if_an_environment_makes_up_the_task(configure, tmp_path, code, name):
    path = write_rows(EMPTY, tmp_path, "task.train") if name == "memory" else name
    files = {"a.jsonl": EMPTY, "a.csv": 'prompt\n""\n""\n\n""\n'}
    keys = [f"task.train={path}", "optimizer=adamw"]
    config = configure(files, *keys, GAME)
    assert config.expected_examples == 3 and not warnings_of(config)
    with pytest.raises(DataError, match="empty"):
        configure(files, *keys, "task.reward=evidence_code:wide")


def test_an_environment_without_rows_is_told_which_to_give(tmp_path):
    (tmp_path / "run.yaml").write_text("model: m\nmax_steps: 1\noptimizer: adamw\ntask: {environment: a:B}")
    with pytest.raises(ConfigError, match='"prompt": ""'):
        load(tmp_path / "run.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("chat", [True, False])
def test_the_preview_has_the_prompt_that_an_episode_begins_with(configure, tmp_path, code, capsys, chat):
    from zoray.step.rollouts.tool_loop import ToolLoop

    keys = [GAME, "optimizer=adamw", "task.max_length=256", f"task.chat={chat}"]
    config = configure({"a.jsonl": EMPTY}, *keys)
    check_inputs(config)
    preview(str(tmp_path / "run.yaml"), keys, as_json=True)
    shown = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    task = opened(config)
    episodes = ToolLoop(task.batch(range(3)), task.objective.player.tools, None).episodes
    assert [line["input_ids"] for line in shown] == [episode.prompt for episode in episodes]
    assert len({line["text"] for line in shown}) == 3 and "Double" in shown[0]["text"]
    with pytest.raises(ConfigError, match="board"):
        preview(str(tmp_path / "run.yaml"), [*keys, "task.environment=evidence_code:Broken"])
