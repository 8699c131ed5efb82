"""A reply of `zoray serve` has its thought, its answer and its calls in OpenAI's fields, whole and as a stream."""

import json

import pytest

from launch.serving.batcher import Delta
from launch.serving.generation import Prompts
from launch.serving.replies import Reply
from launch.serving.request import RequestError, parse
from tests.support.episodes import CHAT_TOKENIZER, TEMPLATE, call
from tests.support.paths import MODEL
from zoray.inference.engine import Engine
from zoray.schema import RunConfig

ADD = {"name": "add", "parameters": {"type": "object", "properties": {"a": {"type": "integer"}}}}
QUESTION = {"messages": [{"role": "user", "content": "Go."}]}
OPENS_THOUGHT = TEMPLATE.replace("%}<|assistant|>{%", "%}<|assistant|><think>{%")


@pytest.fixture(scope="module")
def model():
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(MODEL)
    model.resize_token_embeddings(len(CHAT_TOKENIZER), mean_resizing=False)
    return model


def reply_to(model, body, written, template=TEMPLATE):
    """Return the pieces of the reply, if the model writes that text."""
    task = {"kind": "causal_lm", "train": "rows.jsonl", "chat_template": template}
    config = RunConfig.model_validate({"model": str(MODEL), "max_steps": 1, "optimizer": "adamw", "task": task})
    prompting = {"stop_tokens": CHAT_TOKENIZER.convert_tokens_to_ids(["<|end|>"]), "chat_template_kwargs": {}}
    prompts = Prompts(Engine(model, CHAT_TOKENIZER, config, {"prompting": prompting}), config, {})
    request = parse(body)
    (prompt,) = prompts.of(request)
    (generation,) = prompts.generations(request, [prompt])
    deltas = []
    generation.listener = lambda text, ending: deltas.append(Delta(0, text, ending))
    for token in CHAT_TOKENIZER(written + "<|end|>")["input_ids"]:
        generation.add(token)
    reply = Reply(request, "run@1", 1, [prompts.fields(request, prompt, generation)])
    return [piece for piece in reply.pieces(deltas) if piece]


def whole(*arguments):
    return json.loads(reply_to(*arguments)[0])["choices"][0]


def streamed(model, body, *arguments):
    events = reply_to(model, body | {"stream": True}, *arguments)[:-1]
    return [json.loads(event.removeprefix(b"data: "))["choices"][0]["delta"] for event in events]


@pytest.mark.parametrize(
    ("template", "written", "thought", "content"),
    [
        (TEMPLATE, "    a < b\n日本", "", "    a < b\n日本"),
        (TEMPLATE, "\n<think>\nIs a < b?\n</think>\n\nIt is so.", "Is a < b?", "It is so."),
        (TEMPLATE, "<think>It never ends", "It never ends", ""),
        (OPENS_THOUGHT, "Let me see.</think>It is so.", "Let me see.", "It is so."),
    ],
)
def test_a_thought_has_a_field_of_its_own(model, template, written, thought, content):
    message = whole(model, QUESTION, written, template)["message"]
    assert (message.get("reasoning_content", ""), message["content"]) == (thought, content)
    deltas = streamed(model, QUESTION, written, template)
    assert len(deltas) > 3
    joined = ["".join(delta.get(name, "") for delta in deltas) for name in ("reasoning_content", "content")]
    assert joined == [thought, content]


def test_a_call_of_a_tool_is_parsed(model):
    body = QUESTION | {"tools": [{"type": "function", "function": ADD}]}
    written = "<think>A sum.</think>I will add." + call("add", a="7")
    choice = whole(model, body, written)
    assert choice["finish_reason"] == "tool_calls"
    for message in (choice["message"], *streamed(model, body, written)):
        assert (message["reasoning_content"], message["content"]) == ("A sum.", "I will add.")
        assert [one["function"] for one in message["tool_calls"]] == [{"name": "add", "arguments": '{"a": 7}'}]


@pytest.mark.parametrize("keys", [{"tools": [ADD]}, {"tools": [ADD], "tool_choice": "none"}, {}])
def test_a_call_that_is_not_parsed_stays_text(model, keys):
    written = "<tool_call>{no json</tool_call>"
    choice = whole(model, QUESTION | keys, written)
    assert (choice["message"], choice["finish_reason"]) == ({"role": "assistant", "content": written}, "stop")


def test_tools_that_the_model_would_not_see_are_refused(model):
    with pytest.raises(RequestError) as raised:
        whole(model, QUESTION | {"tools": [ADD]}, "", TEMPLATE.replace("tools", "nothing"))
    assert raised.value.param == "tools"
