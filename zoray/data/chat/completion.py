"""Finds the prompt from which a model generates a message, and the text that it has to generate after that prompt.

The prompt is always the template's own. The completion comes from the text of the chat that ends with the message.
That text need not begin with the prompt: a template may rewrite the history, or open a thought only in the prompt.

A completion ends with a stop token: one of the model's own, or what the template puts after an answer or a call.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from os.path import commonprefix

from zoray.data.chat import turns
from zoray.data.chat.renderer import MARKER, Renderer
from zoray.data.chat.turns import Message, excerpt
from zoray.errors import DataError

EXCLUDE = 'Give that message "weight": 0'

_ENDS_WITH_EMPTY_THOUGHT = re.compile(rf"{turns.EMPTY_THOUGHT.pattern}\Z")

_SAID = "zqsaidqz"
_NEXT = "zqnextqz"

_CALL = {"id": "a1b2c3d4e", "type": "function", "function": {"name": _SAID, "arguments": {"a": _SAID}}}
_QUESTION = {"role": "user", "content": _NEXT}
_ANSWER = {"role": "assistant", "content": _SAID}
_CALLING = {"role": "assistant", "content": "", "tool_calls": [_CALL]}
_RESULT = {"role": "tool", "content": _NEXT, "tool_call_id": _CALL["id"]}
_LONG_TURNS: tuple[Message, ...] = (
    {**_ANSWER, "reasoning_content": _SAID},
    {**_ANSWER, "tool_calls": [_CALL]},
    {**_CALLING, "tool_calls": [_CALL, _CALL]},
)


def prompt_and_completion(renderer: Renderer, messages: Sequence[Message]) -> tuple[str, str]:
    """Return the prompt of the last message, and all that follows it, also beyond the token that ends the turn.

    Raises:
        DataError: The template has no prompt from which the message could be generated.
    """
    prompt = _prompt(renderer, messages)
    whole = renderer.text(messages)
    if whole.startswith(prompt):
        completion = whole[len(prompt) :]
    else:
        completion = _after_history(renderer, messages, whole) or _after_header(renderer, messages, prompt, whole)
    return prompt, _with_thought(renderer, messages, prompt, whole, completion)


def _prompt(renderer: Renderer, messages: Sequence[Message]) -> str:
    try:
        return renderer.text(messages[:-1], add_generation_prompt=True)
    except DataError:
        if any(message["role"] == "user" for message in messages):
            raise
    fault = f"has no prompt for message {len(messages)}, {excerpt(messages[-1]['content'])}, which answers no user"
    raise renderer.refusal(fault, "Put a message of the user before it, remove it")


def _after_history(renderer: Renderer, messages: Sequence[Message], whole: str) -> str | None:
    """Return the completion, if the prompt and the whole text differ only up to the end of the previous message."""
    if len(messages) < 2:
        return None
    *earlier, previous, message = messages
    history = [*earlier, {**previous, "content": previous["content"] + MARKER}]
    _, in_prompt, header = renderer.text_if_valid(history, add_generation_prompt=True).rpartition(MARKER)
    _, in_whole, turn = renderer.text_if_valid([*history, message]).rpartition(MARKER)
    completion = turn[len(header) :]
    return completion if in_prompt and in_whole and turn.startswith(header) and whole.endswith(completion) else None


def _after_header(renderer: Renderer, messages: Sequence[Message], prompt: str, whole: str) -> str:
    """Return what follows the text that the template puts before any answer. The prompt takes that text's place."""
    header, marker, _ = renderer.text([*messages[:-1], {"role": "assistant", "content": MARKER}]).rpartition(MARKER)
    if marker and whole.startswith(header):
        return whole[len(header) :]
    header = _ENDS_WITH_EMPTY_THOUGHT.sub("", header).rstrip()
    if marker and whole.startswith(header):
        return whole[len(header) :].lstrip()
    fault = f"does not write message {len(messages)} after its generation prompt, which ends with {prompt[-40:]!r}"
    raise renderer.refusal(fault, EXCLUDE)


def _with_thought(renderer: Renderer, messages: Sequence[Message], prompt: str, whole: str, completion: str) -> str:
    """Fit a completion to the thought that its prompt opens or closes, and put back reasoning that was stripped."""
    message = messages[-1]
    words = prompt.rstrip()
    if words.endswith(tuple(turns.TAGS.values())):
        if turns.thinks(message, renderer.source.text):
            fault = f"turns reasoning off with {prompt[-40:]!r}, and message {len(messages)} has reasoning"
            raise renderer.refusal(fault, "Turn it on in chat_template_kwargs, remove the reasoning")
        return _without_empty_thought(completion)

    opened = next(filter(words.endswith, turns.TAGS), None)
    gap = prompt[len(words) :] if opened else ""
    if turns.has_reasoning(message) and _is_stripped(renderer, messages, whole, completion):
        opening = opened or next((tag for tag in turns.TAGS if turns.TAGS[tag] in renderer.source.text), None)
        completion = _restored(message, completion, opening, gap)
    if opened is None:
        return completion
    if completion.lstrip().startswith(opened):
        completion = completion.lstrip().removeprefix(opened).removeprefix(gap)
    return completion if turns.TAGS[opened] in completion else gap + turns.TAGS[opened] + 2 * gap + completion


def _is_stripped(renderer: Renderer, messages: Sequence[Message], whole: str, completion: str) -> bool:
    """Return whether the template leaves out the reasoning even of the last message."""
    if turns.has_reasoning({"role": "assistant", "content": completion}):
        return False
    return whole == renderer.text([*messages[:-1], turns.with_marked_reasoning(messages[-1], MARKER)])


def _restored(message: Message, completion: str, opening: str | None, gap: str) -> str:
    """Put a message's reasoning before its completion, unless neither the template nor the data have tags for it."""
    rest = _without_empty_thought(completion).lstrip()
    if "reasoning_content" not in message:
        thought, closing, reply = turns.split_content(message)
        return thought + closing + reply.removesuffix(reply.lstrip()) + rest
    if opening is None:
        return completion
    return f"{opening}{gap}{message['reasoning_content'].strip()}{gap}{turns.TAGS[opening]}{2 * gap}{rest}"


def _without_empty_thought(completion: str) -> str:
    empty = turns.EMPTY_THOUGHT.match(completion)
    return completion[empty.end() :] if empty else completion


def any_of(texts: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern whose one group finds any of some texts, the longest first."""
    alternatives = "|".join(map(re.escape, sorted(set(texts), key=lambda text: (-len(text), text))))
    return re.compile(f"({alternatives or '(?!)'})")


class Stops:
    """Finds a template's stop tokens by rendering sample turns. So they do not depend on the data.

    Args:
        of_model: Ids in the model's `eos_token_id`.

    Attributes:
        ids: Id of each stop token, by its text.
        pattern: Pattern that finds them in a text.
    """

    def __init__(self, renderer: Renderer, of_model: Sequence[int]) -> None:
        tokenizer = renderer.source.tokenizer
        added = {number: token for number, token in tokenizer.added_tokens_decoder.items() if token.content.strip()}
        numbers = {token.content: number for number, token in added.items()}
        own = [number for number in (tokenizer.eos_token_id, *of_model) if number in added]
        self.ids = {added[number].content: number for number in own}
        self._renderer = renderer
        self._added = any_of(numbers)
        self._special = {token.content for token in added.values() if token.special}

        thinking = replace(renderer, options={**renderer.options, "enable_thinking": True})
        beginnings = [_sample(thinking, message).rpartition(_SAID)[0] for message in (_ANSWER, *_LONG_TURNS)]
        self._within_turns = set(self._added.findall("".join(beginnings)))
        self._of_answer = self._end_of_answer() or next(iter(self.ids), None)
        if self._of_answer:
            self.ids[self._of_answer] = numbers[self._of_answer]
        self._of_call = self._end_of_call() or self._of_answer
        if self._of_call:
            self.ids[self._of_call] = numbers[self._of_call]
        self.pattern = any_of(self.ids)
        self._marker = self._text_marker()

    def warnings(self) -> Iterator[str]:
        """Yield a sentence for each part of the template that a reader could find in the model's replies."""
        if self._marker:
            yield (
                f"the chat template ends an answer with {self._marker}, which is no token of this model. "
                f"The model's own answers end with {self._of_answer} in its place."
            )
        if self._of_answer and self._of_answer not in self._special:
            yield (
                f"the stop token {self._of_answer} is not marked as special, so skip_special_tokens leaves it in a "
                "reply. Add it to the tokenizer's special tokens."
            )
        if (header := self._opening()) and self._asked() == self._renderer.text_if_valid([_QUESTION]):
            yield (
                f"the chat template has no generation prompt, so the model's replies begin with {header!r}. "
                "Let the template write that if add_generation_prompt is set."
            )

    def generated(self, renderer: Renderer, messages: Sequence[Message]) -> tuple[str, str]:
        """Return the prompt of the last message, and its completion up to the first stop token, which it always has.

        Raises:
            DataError: The template has no such prompt, or there is no stop token at all.
        """
        prompt, completion = prompt_and_completion(renderer, messages)
        if stop := self.pattern.search(completion):
            return prompt, self._without_marker(completion[: stop.start()]) + stop[0]
        token = self._of_call if "tool_calls" in messages[-1] else self._of_answer
        if token is None:
            fault = f"ends a turn with {completion[-20:]!r}, which is no special token, and the tokenizer has no EOS"
            raise renderer.refusal(fault, "Set eos_token in the model's tokenizer_config.json")
        return prompt, self._without_marker(completion).rstrip() + token

    def _text_marker(self) -> str:
        """Return the plain text with which the template ends an answer, as ChatML does without its tokens."""
        ending = self.pattern.split(_after_last_word(_sample(self._renderer, _ANSWER)))[0].strip()
        closes_own_opening = self._opening() and ending not in self._asked()  # as in <answer>...</answer>
        return "" if closes_own_opening or self._added.search(ending) else ending

    def _without_marker(self, completion: str) -> str:
        words = completion.rstrip()
        return words.removesuffix(self._marker) if self._marker and words.endswith(self._marker) else completion

    def _opening(self) -> str:
        """Return what the model must generate before the content of an answer."""
        return _without_empty_thought(_sample(self._renderer, _ANSWER).partition(_SAID)[0]).strip()

    def _asked(self) -> str:
        return self._renderer.text_if_valid([_QUESTION], add_generation_prompt=True)

    def _end_of_answer(self) -> str | None:
        ending, in_history = self._endings(_ANSWER, _QUESTION)
        # A token that the history has too lets all turns share one example.
        lasting = commonprefix([ending, in_history])  # noqa: RUF071 (no paths)
        tokens = self._candidates(lasting) or self._candidates(ending)
        best = min(tokens, key=lambda token: (token not in self.ids, token not in self._special), default=None)
        return best or self._next_role(in_history)

    def _end_of_call(self) -> str | None:
        ending, in_history = self._endings(_CALLING, _RESULT)
        tokens = self._candidates(ending)
        known = next((token for token in tokens if token in self.ids), None)
        last = next((token for token in tokens if ending.rstrip().endswith(token)), None)
        return known or last or self._next_role(in_history)

    def _endings(self, message: Message, following: Message) -> tuple[str, str]:
        """Return the text after the last word of a sample message: as the last one, and before another."""
        history = self._renderer.text_if_valid([_QUESTION, message, following]).rpartition(_NEXT)[0]
        return _after_last_word(_sample(self._renderer, message)), _after_last_word(history)

    def _candidates(self, text: str) -> list[str]:
        return [token for token in self._added.findall(text) if token not in self._within_turns]

    def _next_role(self, in_history: str) -> str | None:
        """Return the token that begins the next message, if the model stops at it, as GLM does."""
        return next((token for token in self._candidates(in_history) if token in self.ids), None)


def _sample(renderer: Renderer, message: Message) -> str:
    """Return the completion of a sample message, or an empty text if the template does not take it."""
    messages = [_QUESTION, message]

    def completion(styled: Renderer) -> str:
        text = prompt_and_completion(styled, messages)[1]
        if _SAID not in text:
            raise styled.refusal("drops the sample")
        return text

    with suppress(DataError):
        return renderer.in_any_style(messages, completion)
    return ""


def _after_last_word(text: str) -> str:
    return text.rpartition(_SAID)[2] if _SAID in text else ""
