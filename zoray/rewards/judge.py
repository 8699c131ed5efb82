"""`zoray.rewards:llm_judge`: a judge that asks a language model on an OpenAI-compatible server.

The server is named by the environment of each machine, and never by a run's files: those are shared, and a key or a
site's rows must not go where they say.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from zoray.errors import ConfigError
from zoray.rewards.judge_server import ServerError, ask
from zoray.rewards.verdicts import RESPONSE_FORMAT, verdict_in, without_thought

_Text = str | Sequence[Mapping[str, Any]]

_CRITERIA = "The better response is more correct and more helpful, and follows the prompt's instructions."

_QUESTION = """Compare two responses to a prompt. {criteria}

<prompt>
{prompt}
</prompt>

<response_A>
{first}
</response_A>

<response_B>
{second}
</response_B>

Which response is better? """

_IN_JSON = 'Reply with a JSON object whose "verdict" is "A", "B" or "tie".'
_IN_ONE_WORD = "Reply with one word: A, B or tie."
_SECOND_QUESTION = 'So which response is better? Reply with one line: "Verdict: A", "Verdict: B" or "Verdict: tie".'

_VERDICTS = {"a": "first", "b": "second", "tie": "tie"}

_without_temperature: set[tuple[str, str]] = set()
"""The servers and models that have refused a temperature, as reasoning models do."""

_without_schema: set[tuple[str, str]] = set()
"""The servers and models that have refused structured output, and then answered without it."""

_with_schema: set[tuple[str, str]] = set()
"""Those that have accepted it. Their later errors have another cause."""

_SCHEMA_REFUSALS = (400, 404, 422, 500, 501)
"""The statuses that may mean such a refusal. Servers agree neither on a status nor on a text."""

_NEVER_CUT = 1000
"""Number of characters up to which a question fits into any context."""

_known_whole: dict[tuple[str, str], tuple[int, int]] = {}
"""The characters and tokens of the longest question that each server and model has read whole."""

_models: dict[str, str] = {}
"""The only model of each server that has been asked."""


async def llm_judge(
    prompt: str | Sequence[Mapping[str, Any]],
    first: str | Sequence[Mapping[str, Any]],
    second: str | Sequence[Mapping[str, Any]],
    criteria: str | None = None,
) -> str:
    """Ask a language model on an OpenAI-compatible server which of two completions is better.

    It returns "first", "second" or "tie". By default, the better completion is the more correct and helpful one. The
    column `criteria` replaces that question.

    `ZORAY_JUDGE_URL` is the server's base address, which usually ends in /v1. It has no default. `ZORAY_JUDGE_MODEL`
    is needed if the server has several models, and `ZORAY_JUDGE_API_KEY` if it wants a key. `ZORAY_JUDGE_OPTIONS` is a
    JSON object with further fields of the request.

    Example:
        With `ZORAY_JUDGE_URL` set:

        >>> import asyncio
        >>> from zoray.rewards import llm_judge
        >>> asyncio.run(llm_judge("What is 2 + 2?", first="5", second="4"))
        'second'
    """
    server = await _server()
    question = _question(prompt, first, second, criteria)
    choice = await _first_choice(server, question)
    reply = _whole_reply(choice)
    if not verdict_in(reply) and (answer := without_thought(reply)):
        choice = await _chat(server, [question + _IN_ONE_WORD, answer, _SECOND_QUESTION])
        reply = _whole_reply(choice)
    if verdict := verdict_in(reply):
        return _VERDICTS[verdict]
    ending = choice.get("finish_reason")
    raise ValueError(f"the model's reply is not A, B or tie: {reply!r:.80}, with the finish_reason {ending!r}")


async def _first_choice(server: tuple[str, str], question: str) -> Any:
    """Ask for structured output, or for one word if the server cannot give that."""
    is_refused = False
    if server not in _without_schema and "response_format" not in _options():
        try:
            choice = await _chat(server, [question + _IN_JSON], RESPONSE_FORMAT)
        except ServerError as refusal:
            if refusal.status not in _SCHEMA_REFUSALS or server in _with_schema:
                raise
            is_refused = True
        else:
            _with_schema.add(server)
            _without_schema.discard(server)
            # Some servers take the JSON for a thought, and a user's `max_tokens` may have room for only one word.
            answer = without_thought(_reply(choice))
            if verdict_in(answer) or (answer and choice.get("finish_reason") != "length"):
                return choice
    choice = await _chat(server, [question + _IN_ONE_WORD])
    if is_refused and server not in _with_schema:
        _without_schema.add(server)
    return choice


def _reply(choice: Any) -> str:
    content = choice["message"].get("content") or ""
    if isinstance(content, list):  # parts, of which the thought is one
        return "".join(part["text"] for part in content if part.get("type") == "text")
    return str(content)


def _whole_reply(choice: Any) -> str:
    if (ending := choice.get("finish_reason")) in ("length", "content_filter"):
        advice = "; limit its thought, or allow more tokens, in ZORAY_JUDGE_OPTIONS" if ending == "length" else ""
        raise ValueError(f"the model's reply is cut, with the finish_reason {ending!r}{advice}")
    return _reply(choice)


def _question(prompt: _Text, first: _Text, second: _Text, criteria: str | None) -> str:
    texts = {"prompt": _as_text(prompt), "first": _as_text(first), "second": _as_text(second)}
    return _QUESTION.format(criteria=criteria or _CRITERIA, **texts)


async def _server() -> tuple[str, str]:
    """Return the server's address and its model."""
    url = os.environ.get("ZORAY_JUDGE_URL", "").rstrip("/")
    if not url.startswith(("http://", "https://")):
        what = "ZORAY_JUDGE_URL does not name a server on this machine's replicas."
        raise ConfigError(what, advice="Set it to the server's base address, http://HOST:PORT/v1, before Ray starts.")
    return url, _options().get("model") or await _model_of(url)


async def _chat(server: tuple[str, str], turns: Sequence[str], response_format: object = None) -> Any:
    """Return the server's choice, with `message` and `finish_reason`, after turns of the user and the assistant."""
    options = _options()

    async def choose(temperature: int | None) -> Any:
        reply = await _complete(
            server, turns, {"temperature": temperature, "response_format": response_format} | options
        )
        await _require_whole(server, turns, _prompt_tokens(reply))
        return reply["choices"][0]

    if server not in _without_temperature:
        try:
            return await choose(0)
        except ServerError as refusal:
            if refusal.status not in (400, 422) or "temperature" not in refusal.text or "temperature" in options:
                raise
    choice = await choose(None)
    _without_temperature.add(server)  # only now, since the refusal of another field may quote the whole request
    return choice


async def _complete(server: tuple[str, str], turns: Sequence[str], fields: Mapping[str, object]) -> Any:
    url, model = server
    messages = [{"role": "assistant" if number % 2 else "user", "content": turn} for number, turn in enumerate(turns)]
    request = {"model": model, "messages": messages, **fields}
    return await ask(f"{url}/chat/completions", {name: value for name, value in request.items() if value is not None})


def _prompt_tokens(reply: Any) -> int:
    return int((reply.get("usage") or {}).get("prompt_tokens") or 0)


async def _require_whole(server: tuple[str, str], turns: Sequence[str], tokens: int) -> None:
    """Raise a `ValueError` if the server has cut a question, as Ollama does without saying so.

    Its count of tokens alone does not tell. But if it has cut a question, it counts as many for a longer one. That
    costs a request for one token, for each question that is longer than all before, or has earlier turns to drop.
    """
    characters = sum(map(len, turns))
    whole_characters, whole_tokens = _known_whole.get(server, (0, 0))
    is_known = len(turns) == 1 and characters <= whole_characters and tokens <= whole_tokens
    if not tokens or characters <= _NEVER_CUT or is_known:
        return
    try:
        longer = await _complete(server, [f"{turns[0]} {_IN_ONE_WORD}", *turns[1:]], _options() | {"max_tokens": 1})
    except ServerError as refusal:
        if refusal.status not in (400, 413, 422):  # a server that refuses a long question does not cut it
            raise
    else:
        if _prompt_tokens(longer) == tokens:
            raise ValueError(
                f"the server has cut a question of {characters:,} characters to {tokens:,} tokens; "
                "give it a longer context, as with OLLAMA_CONTEXT_LENGTH"
            )
    whole_characters, whole_tokens = _known_whole.get(server, (0, 0))
    _known_whole[server] = (max(characters, whole_characters), max(tokens, whole_tokens))


def _options() -> dict[str, Any]:
    with suppress(ValueError):
        options = json.loads(os.environ.get("ZORAY_JUDGE_OPTIONS") or "{}")
        if isinstance(options, dict):
            return options
    advice = """Write fields of the request, as in '{"reasoning_effort": "low"}'."""
    raise ConfigError("ZORAY_JUDGE_OPTIONS is not a JSON object.", advice=advice)


def _as_text(chat: _Text) -> str:
    if isinstance(chat, str):
        return chat
    lines = []
    for message in chat:
        calls = [json.dumps(call.get("function", call), ensure_ascii=False) for call in message.get("tool_calls") or ()]
        lines.append(" ".join([f"{message['role']}:", str(message.get("content") or ""), *calls]))
    return "\n".join(lines)


async def _model_of(url: str) -> str:
    if name := os.environ.get("ZORAY_JUDGE_MODEL") or _models.get(url):
        return name
    try:
        names = [model["id"] for model in (await ask(f"{url}/models"))["data"] or ()]
    except ServerError as refusal:
        if refusal.status != 404:
            raise
        advice = (
            "The address in ZORAY_JUDGE_URL usually ends in /v1. If it is right, name the model in ZORAY_JUDGE_MODEL."
        )
        raise ConfigError("The judge's server has no list of models at this address.", advice=advice) from None
    if not names:
        raise ConfigError("The judge's server has no model.", advice="Give it one, as with `ollama pull`.")
    if len(names) != 1:
        what = f"The judge's server has {len(names)} models: {', '.join(names):.200}."
        raise ConfigError(what, advice="Name one in ZORAY_JUDGE_MODEL.")
    return _models.setdefault(url, names[0])
