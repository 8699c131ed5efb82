"""`zoray serve` with the official client of OpenAI's API."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import openai
import pytest
from transformers import AutoTokenizer

from launch.serving.serve import Served
from tests.support.paths import MODEL
from tests.support.ray_nodes import until
from tests.support.run_builder import build_run
from tests.support.serving import address_of
from zoray.generation.text import Detokenizer

# The client calls /v1/completions deprecated.
pytestmark = pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")

PROMPT = "Return the number of"
GREEDY: dict[str, Any] = {"model": "tiny", "max_tokens": 8, "temperature": 0}
TEMPLATE = "{% for message in messages %}{{ '' + message['content'] }}{% endfor %}"


@contextmanager
def client_of(served: Served) -> Iterator[openai.OpenAI]:
    with address_of(served) as url:
        direct = openai.DefaultHttpxClient(trust_env=False)
        with openai.OpenAI(base_url=url, api_key="none", max_retries=0, timeout=60, http_client=direct) as client:
            yield client


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Served:
    run = build_run(tmp_path_factory.mktemp("run"), base=str(MODEL), max_steps=1, learning_rate=1e-6)
    served = Served("tiny", run.output_dir)
    served._tokenizer.chat_template = TEMPLATE
    return served


@pytest.fixture(scope="module")
def client(served: Served) -> Iterator[openai.OpenAI]:
    with client_of(served) as client:
        yield client


@pytest.fixture(scope="module")
def expected(served: Served) -> str:
    """What `transformers` itself generates."""
    ids = served._tokenizer(PROMPT, return_tensors="pt")["input_ids"]
    tokens = served.model.generate(ids, max_new_tokens=8, do_sample=False)[0, ids.shape[1] :]
    assert len(tokens) == 8
    return str(served._tokenizer.decode(tokens))


def texts(client: openai.OpenAI, **request: Any) -> list[str]:
    return [choice.text for choice in client.completions.create(**{**GREEDY, "prompt": PROMPT, **request}).choices]


@pytest.mark.slow
def test_prompts_are_texts_or_tokens_alone_or_in_lists(client: openai.OpenAI, served: Served, expected: str) -> None:
    tokens = served._tokenizer(PROMPT)["input_ids"]
    assert texts(client) == texts(client, prompt=tokens) == texts(client, prompt=[tokens]) == [expected]
    reply = client.completions.create(prompt=["A list", PROMPT], n=2, **GREEDY)
    assert [choice.index for choice in reply.choices] == [0, 1, 2, 3]
    assert [choice.text == expected for choice in reply.choices] == [False, False, True, True]
    assert reply.usage is not None and reply.usage.completion_tokens == 32


@pytest.mark.slow
def test_content_may_come_in_parts(client: openai.OpenAI, expected: str) -> None:
    parts: Any = [{"type": "text", "text": PROMPT[:9]}, {"type": "text", "text": PROMPT[9:]}]
    (choice,) = client.chat.completions.create(messages=[{"role": "user", "content": parts}], **GREEDY).choices
    assert (choice.message.role, choice.message.content, choice.finish_reason) == ("assistant", expected, "length")


@pytest.mark.slow
def test_nulls_and_values_that_ask_for_nothing_are_defaults(client: openai.OpenAI) -> None:
    neutral = {
        "temperature": None,
        "top_p": None,
        "stop": None,
        "frequency_penalty": 0.0,
        "logit_bias": {},
        "user": "a",
    }
    assert texts(client, seed=1, **neutral) == texts(client, seed=1, temperature=1.0)


@pytest.mark.slow
def test_a_seed_repeats_its_samples(client: openai.OpenAI) -> None:
    first, again, other = (texts(client, temperature=1.0, n=3, seed=seed) for seed in (1, 1, 2))
    assert first == again != other and len(set(first)) == 3


@pytest.mark.slow
def test_no_token_may_be_asked_for(client: openai.OpenAI) -> None:
    assert texts(client, max_tokens=0) == [""]


def test_by_default_a_completion_takes_the_room_that_is_left(client: openai.OpenAI) -> None:
    reply = client.completions.create(model="tiny", prompt=[300] * 254, temperature=0)
    assert reply.usage is not None and reply.usage.total_tokens == 256


def test_a_stop_ends_the_text_also_inside_of_tokens(client: openai.OpenAI, expected: str) -> None:
    stop = expected[6:14]
    chunks = list(client.completions.create(prompt=PROMPT, stop=[stop, "never"], stream=True, **GREEDY))
    streamed = "".join(chunk.choices[0].text for chunk in chunks)
    assert [streamed] == texts(client, stop=stop) == [expected.partition(stop)[0]]
    assert chunks[-1].choices[0].finish_reason == "stop"


def test_models_are_listed_and_retrieved(client: openai.OpenAI) -> None:
    assert [model.id for model in client.models.list()] == [client.models.retrieve("tiny").id] == ["tiny"]
    with pytest.raises(openai.NotFoundError):
        client.models.retrieve("other")
    with pytest.raises(openai.NotFoundError, match="tiny@1"):
        texts(client, model="tiny@0")


@pytest.mark.parametrize(
    ("request_", "param"),
    [
        ({"logprobs": 0}, "logprobs"),
        ({"echo": True}, "echo"),
        ({"presence_penalty": 1}, "presence_penalty"),
        ({"extra_body": {"top_k": 3}}, "top_k"),
        ({"temperature": -1}, "temperature"),
        ({"max_tokens": -1}, "max_tokens"),
        ({"stop": ""}, "stop"),
        ({"prompt": ""}, "prompt"),
        ({"prompt": [2048]}, "prompt"),
        ({"prompt": "word " * 300}, "prompt"),
        ({"max_tokens": 256, "stream": True}, "prompt"),
        ({"messages": []}, "messages"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "a"}}]}]}, "messages"),
        (
            {"messages": [{"role": "user", "content": "a"}], "response_format": {"type": "json_object"}},
            "response_format",
        ),
        ({"messages": [{"role": "user", "content": "a"}], "tools": [{"type": "function"}]}, "tools"),
    ],
)
def test_what_cannot_be_honored_is_refused(client: openai.OpenAI, request_: dict[str, Any], param: str) -> None:
    with pytest.raises(openai.BadRequestError) as raised:
        client.chat.completions.create(**GREEDY, **request_) if "messages" in request_ else texts(client, **request_)
    assert raised.value.param == param


@contextmanager
def before_each_token(served: Served, action: Any) -> Iterator[list[None]]:
    """Call `action(number of the token)`; yields a list with an entry for each."""
    calls: list[None] = []

    def hook(*_: Any) -> None:
        calls.append(None)
        action(len(calls))

    with served.model.register_forward_pre_hook(hook):
        yield calls


def test_a_token_arrives_before_the_next_is_computed(client: openai.OpenAI, served: Served, expected: str) -> None:
    arrived, waits = threading.Event(), []
    messages: Any = [{"role": "user", "content": PROMPT}]
    with before_each_token(served, lambda number: number == 2 and waits.append(arrived.wait(30))):
        options: Any = {"include_usage": True}
        stream = client.chat.completions.create(messages=messages, stream=True, stream_options=options, **GREEDY)
        first = next(stream)
        arrived.set()
        *chunks, last = [first, *stream]
    assert waits == [True] and first.choices[0].delta.role == "assistant"
    assert "".join(chunk.choices[0].delta.content for chunk in chunks) == expected
    assert [chunk.choices[0].finish_reason for chunk in chunks] == [None] * 8 + ["length"]
    assert last.usage.completion_tokens == 8


def test_a_client_that_leaves_ends_the_work(client: openai.OpenAI, served: Served, expected: str) -> None:
    with before_each_token(served, lambda _: None) as calls:
        with client.completions.create(prompt=PROMPT, stream=True, n=128, **GREEDY) as stream:
            next(stream)
        assert texts(client) == [expected]
    assert len(calls) < 128 * 8


@pytest.mark.parametrize("stream", [False, True])
def test_a_failure_while_generating_reaches_the_client(client: openai.OpenAI, served: Served, stream: bool) -> None:
    def fail(number: int) -> None:
        if number == 3:
            raise RuntimeError("out of memory")

    with before_each_token(served, fail), pytest.raises(openai.APIError, match="out of memory"):
        list(client.completions.create(prompt=PROMPT, stream=stream, **GREEDY))


@pytest.mark.slow
def test_requests_at_the_same_time_get_their_own_replies(client: openai.OpenAI, expected: str) -> None:
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda _: texts(client), range(8))) == [[expected]] * 8


def test_a_character_of_several_tokens_comes_whole() -> None:
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    text = Detokenizer(tokenizer, [], stops=["本人"])
    pieces = [text.add(token) for token in tokenizer("日本")["input_ids"]]
    assert [piece for piece in pieces if piece] == ["日"] and text.rest() == "本" and len(pieces) > 2


@pytest.mark.slow
def test_an_encoder_decoder_model_is_served(tmp_path: Path) -> None:
    task = {"prompt": "{text}", "text_column": "text"}
    served = Served("tiny", build_run(tmp_path, "t5", task=task, max_steps=1).output_dir)
    source = "a good film"
    tokens = served.model.generate(**served._tokenizer(source, return_tensors="pt"), max_new_tokens=8)[0, 1:]
    expected = served._tokenizer.decode(tokens, skip_special_tokens=True)
    with client_of(served) as client:
        assert expected and texts(client, prompt=source) == [expected]
        reply = client.chat.completions.create(messages=[{"role": "user", "content": source}], **GREEDY)
        assert reply.choices[0].message.content == expected


@pytest.mark.slow
def test_a_request_joins_a_long_stream_and_ends_before_it(client: openai.OpenAI, served: Served, expected: str) -> None:
    rows: list[int] = []

    def hold_until_joined(_: Any, __: Any, inputs: dict[str, Any]) -> None:
        kept = inputs["logits_to_keep"]
        rows.append(inputs["input_ids"].numel() if isinstance(kept, int) else len(kept))
        if len(rows) == 2:
            until(lambda: served._batcher._new, "the second request")

    with served.model.register_forward_pre_hook(hold_until_joined, with_kwargs=True):
        stream = client.completions.create(**GREEDY | {"max_tokens": 40}, prompt="A list", stream=True)
        assert texts(client) == [expected]
        assert [chunk.choices[0].finish_reason for chunk in stream][-1] == "length"
    assert rows == [1] * 2 + [2] * 8 + [1] * 30
