"""A model that writes the tokens on which it was trained gives the row's reference, with its spaces and its calls."""

import json
import random

import pytest
from transformers import AutoModelForCausalLM, LlamaTokenizer

from tests.support.chat_templates import TEMPLATES
from tests.support.chats import assistant, user
from tests.support.episodes import CHAT_TOKENIZER
from tests.support.paths import MODEL
from zoray.data.chat.parser import ReplyParser
from zoray.data.encoders import make_encoder
from zoray.generation.generator import Generator
from zoray.inference.answered_rows import answered_rows
from zoray.inference.engine import Engine
from zoray.inference.forms import forms_of
from zoray.run.upgrade.changes import upgrade_config
from zoray.run.usage.conventions import framing_space
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

CALL = {"type": "function", "function": {"name": "stock", "arguments": {"item": "bolt"}}}
PIECES = [" ", "  ", "\n", "\n\n", "\n    ", "\t", "re", "turn", ":", "):", "1", "日本", "é"]


@pytest.fixture(scope="module")
def model():
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    model.resize_token_embeddings(len(CHAT_TOKENIZER), mean_resizing=False)
    return model


def round_trip(folder, model, row, **keys):
    """Return what `predict` makes of the trained tokens that follow a row's prompt, and the reference of a score."""
    return traveled(folder, model, row, **keys)[:2]


def traveled(folder, model, row, **keys):
    """Return those two, the parser of the run's scores, and the tag of the thought that the prompt opens."""
    path = folder / "rows.jsonl"
    path.write_text(json.dumps(row) + "\n")
    task = {"kind": "causal_lm", "train": str(path), "eval": str(path), "score_trained_rows": True, **keys}
    config = RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "optimizer": "adamw", "task": task})
    task = load_task(config, CHAT_TOKENIZER)
    header = {"prompting": task.prompting} if task.prompting else {}
    engine = Engine(model, CHAT_TOKENIZER, config, header)
    (question,) = engine.questions(forms_of(config)[0]).of([(row, "a row")])
    prompt = list(question.readings[0].tokens)
    *_, example = make_encoder(config, CHAT_TOKENIZER).encode(iter([(dict(row), "a row")]))
    tokens = list(example["tokens"])
    assert tokens[: len(prompt)] == prompt and len(prompt) in example["start"][::2], row
    generation = engine.greedy(prompt, None, question.lead)
    for token in tokens[len(prompt) :]:
        generation.add(token)
    assert generation.ending == "stop"
    frame = framing_space(config, CHAT_TOKENIZER, header)
    parser = ReplyParser(CHAT_TOKENIZER, keys.get("chat_template", ""), frame)
    return engine.answer_in(generation.text), answered_rows(config, task)[0].reference, parser, parser.opened(prompt)


@pytest.mark.parametrize(
    ("prompt", "completion"),
    [
        ("def f(x):", "\n    y = x + 1\n    return y\n"),
        ("def f(x):", "  return x "),
        ("Answer:", "Yes"),
        ("Answer: ", "Yes"),
        ("Answer:\n\n", "Yes\n"),
        ("def f(x):\n    ", "return x"),
        ("Japan:", "日本"),
        ("def f(x):\n", "    y = x + 1\n"),
        ("def f(x):\n    ", "\n    y"),
        ("Answer: ", "1"),
    ],
)
def test_a_completion_keeps_its_white_space(tmp_path, model, prompt, completion):
    row = {"question": prompt, "text": completion}
    assert round_trip(tmp_path, model, row, prompt="{question}", chat=False) == (completion, completion)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["plain", "trims", "replaces the stop token", "has channels", "ends the chat with EOS"]
)
@pytest.mark.parametrize("said", ["", "I will look."])
def test_a_reference_has_its_calls_as_the_model_writes_them(tmp_path, model, name, said):
    row = {"messages": [user("Count."), assistant(said, tool_calls=[CALL])]}
    written, reference = round_trip(tmp_path, model, row, text_column="messages", chat_template=TEMPLATES[name])
    assert written == reference == said + json.dumps(CALL["function"])


def test_a_stored_run_keeps_the_tokens_that_it_was_trained_on():
    task = {"kind": "causal_lm", "train": "none", "prompt": "{prompt}", "chat": False}
    keys = {"model": str(MODEL), "max_steps": 1, "optimizer": "adamw", "task": task, "format": 10}
    upgrade_config(keys, None)
    row = {"prompt": "def f(x):\n", "text": "    y"}
    (example,) = make_encoder(RunConfig.model_validate(keys), CHAT_TOKENIZER).encode(iter([(row, "a row")]))
    assert CHAT_TOKENIZER.decode(example["tokens"][: example["start"][0]]) == "def f(x):"


@pytest.mark.slow
def test_any_plain_prompt_and_completion_come_back(tmp_path, model):
    rng = random.Random(0)
    for _ in range(60):
        prompt, completion = ("".join(rng.choices(PIECES, k=rng.randint(1, 4))) for _ in range(2))
        row = {"prompt": f"Go{prompt}", "text": f"{completion}x"}
        written, reference, parser, _ = traveled(tmp_path, model, row, prompt="{prompt}", chat=False)
        assert written == parser.answer(reference) == parser.answer(row["text"]), row


@pytest.mark.slow
@pytest.mark.parametrize("name", TEMPLATES)
def test_any_turn_comes_back_through_any_template(tmp_path, model, name):
    rng = random.Random(name)
    for said in ["    return x\n", "日本", *("".join(rng.choices(PIECES, k=4)) + "x" for _ in range(3))]:
        thought = {"reasoning_content": "Let me see."} if "thought" in name or rng.random() < 0.3 else {}
        thought = {} if name == "has channels" else thought  # its thoughts have no tag that a parser could know
        if name == "opens a thought, and strips it":  # training puts the thought back, and begins the answer anew
            said = said.lstrip()
        # Where a prompt's end would merge with a word, an earlier turn is trained in other tokens than it is read.
        earlier = [user("Hello."), assistant("Hi.")] * rng.randint(0, not name.startswith("ends the prompt"))
        row = {"messages": [*earlier, user("Go on."), assistant(said, **thought)]}
        keys = {"text_column": "messages", "chat_template": TEMPLATES[name]}
        written, reference, parser, opened = traveled(tmp_path, model, row, **keys)
        parts = parser.parts(written, bool(opened))
        answer = parts.answer if parts else written
        assert answer == parser.answer(reference) and answer.strip() == said.strip(), row
        if said.startswith("    ") and "trims" not in name and name != "has no end token":
            assert answer.startswith("    "), row


def test_a_call_in_harmony_is_its_turns_answer():
    parser = ReplyParser(CHAT_TOKENIZER, "<|channel|>")
    thought = "<|channel|>analysis<|message|>Look.<|end|><|start|>assistant"
    rendered = ' to=functions.stock<|channel|>commentary json<|message|>{"item": "bolt"}'
    generated = '<|channel|>commentary to=functions.stock <|constrain|>json<|message|>{"item": "bolt"}<|call|>'
    assert parser.answer(rendered) == parser.answer(thought + generated) == 'functions.stock {"item": "bolt"}'


def test_a_reward_gets_the_first_space_that_sentencepiece_would_drop():
    pieces = ["<unk>", "<s>", "</s>", "\N{LOWER ONE EIGHTH BLOCK}", "a", "y"]
    tokenizer = LlamaTokenizer(vocab={piece: number for number, piece in enumerate(pieces)}, merges=[])
    tokens = [3, 3, 3, 3, 5, 2]
    assert Generator(tokenizer, 0, 8, [], continues=True).completion(tokens, [], [2]).text == "    y"
