"""A model that writes the tokens on which it was trained gives the row's reference, with its spaces and its calls."""

import json

import pytest
from transformers import AutoModelForCausalLM, LlamaTokenizer

from tests.support.chat_templates import TEMPLATES
from tests.support.chats import assistant, user
from tests.support.episodes import CHAT_TOKENIZER
from tests.support.paths import MODEL
from zoray.data.encoders import make_encoder
from zoray.generation.generator import Generator
from zoray.inference.answered_rows import answered_rows
from zoray.inference.engine import Engine
from zoray.inference.forms import forms_of
from zoray.schema import RunConfig
from zoray.step.loading.task import load_task

CALL = {"type": "function", "function": {"name": "stock", "arguments": {"item": "bolt"}}}


@pytest.fixture(scope="module")
def model():
    model = AutoModelForCausalLM.from_pretrained(MODEL)
    model.resize_token_embeddings(len(CHAT_TOKENIZER), mean_resizing=False)
    return model


def round_trip(folder, model, row, **keys):
    """Return what `predict` makes of the trained tokens that follow a row's prompt, and the reference of a score."""
    path = folder / "rows.jsonl"
    path.write_text(json.dumps(row) + "\n")
    task = {"kind": "causal_lm", "train": str(path), "eval": str(path), "score_trained_rows": True, **keys}
    config = RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "optimizer": "adamw", "task": task})
    task = load_task(config, CHAT_TOKENIZER)
    engine = Engine(model, CHAT_TOKENIZER, config, {"prompting": task.prompting} if task.prompting else {})
    (question,) = engine.questions(forms_of(config)[0]).of([(row, "a row")])
    prompt = list(question.readings[0].tokens)
    (example,) = make_encoder(config, CHAT_TOKENIZER).encode(iter([(dict(row), "a row")]))
    tokens = list(example["tokens"])
    assert tokens[: len(prompt)] == prompt
    generation = engine.greedy(prompt, None, question.lead)
    for token in tokens[len(prompt) :]:
        generation.add(token)
    assert generation.ending == "stop"
    return engine.answer_in(generation.text), answered_rows(config, task)[0].reference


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
    ],
)
def test_a_completion_keeps_its_white_space(tmp_path, model, prompt, completion):
    row = {"question": prompt, "text": completion}
    assert round_trip(tmp_path, model, row, prompt="{question}", chat=False) == (completion, completion)


@pytest.mark.parametrize(
    "name", ["plain", "trims", "replaces the stop token", "has channels", "ends the chat with EOS"]
)
@pytest.mark.parametrize("said", ["", "I will look."])
def test_a_reference_has_its_calls_as_the_model_writes_them(tmp_path, model, name, said):
    row = {"messages": [user("Count."), assistant(said, tool_calls=[CALL])]}
    written, reference = round_trip(tmp_path, model, row, text_column="messages", chat_template=TEMPLATES[name])
    assert written == reference == said + json.dumps(CALL["function"])


def test_a_reward_gets_the_first_space_that_sentencepiece_would_drop():
    pieces = ["<unk>", "<s>", "</s>", "\N{LOWER ONE EIGHTH BLOCK}", "a", "y"]
    tokenizer = LlamaTokenizer(vocab={piece: number for number, piece in enumerate(pieces)}, merges=[])
    tokens = [3, 3, 3, 3, 5, 2]
    assert Generator(tokenizer, 0, 8, [], continues=True).completion(tokens, [], [2]).text == "    y"
