"""Episodes of many turns: the model generates, tools or an environment reply, and the model goes on.

The episodes of a batch take their turns together, so that what the model computes at once never depends on how long a
tool took. An episode's tools begin as soon as its own turn ends, and its reward as soon as it has no further turn.
"""

from __future__ import annotations

import hashlib
import json
import logging
import pickle
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import numpy as np

from zoray.data import DataConfig
from zoray.data.chat.turns import Message
from zoray.data.tasks.reward import Prompt, Reward
from zoray.errors import ConfigError, DataError
from zoray.generation.completion import Completion
from zoray.generation.turns import Context
from zoray.model.forward.batch import Batch
from zoray.step.rollouts.dialogue import Dialogues
from zoray.step.rollouts.episodes import Episode, EpisodeBatch, OnEnd
from zoray.step.rollouts.resets import Resets
from zoray.user_code.host import Outcome, Request
from zoray.user_code.toolbox import EnvironmentCopy
from zoray.user_code.tools import Call, ToolProcesses, error_reply

_log = logging.getLogger(__name__)

_CHARACTERS_OF_ID = 32

_SEE_COLUMN = "The column cut_replies counts such replies"


class Tools:
    """A task's tools and environment, in their processes.

    Raises:
        ConfigError: Every episode would fail.
    """

    def __init__(self, config: DataConfig, task: Reward) -> None:
        self.settings = settings = task.settings
        self.processes = ToolProcesses(settings.toolbox, settings.tool_timeout)
        settings.toolbox.check_columns(task.columns)
        self.dialogues = Dialogues(config, task.encoder)
        self.reader = task.parser
        self.resets = Resets()
        self._warnings: set[str] = set()
        tokens = self.dialogues(task.batch([0]))[0].prompt("")
        if (needed := len(tokens) + settings.max_new_tokens) > settings.max_length:
            what = f"With the tools, the first prompt and one turn have {needed} tokens."
            raise ConfigError(what, where="task.max_length", advice="raise it: it bounds a whole episode")

    def warn_once(self, text: str) -> None:
        """Warn, unless this replica has done so. The text has nothing of a row."""
        if text not in self._warnings:
            self._warnings.add(text)
            _log.warning(text)


@dataclass(frozen=True)
class _ListCopy:
    """A tool's list. It unpickles as that list in a reward's process, which knows the classes of its items."""

    pickled: bytes

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return pickle.loads, (self.pickled,)


class ToolLoop(EpisodeBatch):
    """Episodes in which tools or an environment reply. It begins by resetting an environment for each row.

    Args:
        occasion: What sets this batch apart from others with the same rows and seeds, such as its step. The ids of the
            episodes follow from these three. None: ids that no other episodes have.
    """

    def __init__(self, batch: Batch, tools: Tools, occasion: str | None, on_end: OnEnd | None = None) -> None:
        super().__init__(batch, on_end=on_end)
        self._tools = tools
        self._task = tools.settings
        self._processes = tools.processes
        self._dialogues = tools.dialogues(batch)
        self._has_step = self._task.toolbox.has_step
        self._turns: dict[int, Completion] = {}
        self._requests: dict[int, Request] = {}
        self._next: dict[int, Context] = {}
        occasion = occasion or uuid4().hex
        arguments = {}
        for row, (seed, episode) in enumerate(zip(self.seeds, self.episodes, strict=True)):
            name = hashlib.sha256(json.dumps([occasion, seed, episode.cells]).encode()).hexdigest()[:_CHARACTERS_OF_ID]
            arguments[row] = (name, seed, episode.cells)
        groups = batch["groups"].tolist() if "groups" in batch else self.seeds
        for row, observation in self._reset(arguments, groups).items():
            self._begin(row, observation)
        self.advance()
        for row, episode in enumerate(self.episodes):
            if episode.failure:
                self._report_end(row)

    def add(self, turns: Mapping[int, Completion]) -> None:
        """Add some rows' turns, and send them to the tools or the environment. Take the replies that have come."""
        for row, turn in turns.items():
            self._take_turn(row, turn)
        self._collect(wait=False)

    def advance(self) -> None:
        """Wait for the replies to all turns. The next contexts do not depend on the order in which those came."""
        while self._turns:
            self._collect(wait=True)
        self.contexts = dict(sorted(self._next.items()))
        self._next = {}

    def finish(self) -> list[Episode]:
        """Return the whole episodes, with the environment's rewards."""
        while self._requests:
            self._collect(wait=True)
        return self.episodes

    def _take_turn(self, row: int, turn: Completion) -> None:
        reader = self._tools.reader
        episode = self.episodes[row]
        before = self.contexts[row].tokens
        opened = reader.opened(before, "" if episode.tokens else episode.question)
        episode.add_turn(turn, reader.parts_of(turn.tokens, opened))
        episode.sums.turns += 1
        self._turns[row] = turn
        try:
            message = self._dialogues[row].message(reader, turn, before, opened)
        except ValueError as error:
            episode.messages.append({"role": "assistant", "content": turn.text})
            episode.sums.tool_calls += 1
            episode.sums.tool_errors += 1
            self._close_turn(row, [_tool_message("unknown", error_reply(f"The call is malformed: {error}"))])
            return
        episode.messages.append(message)
        if calls := _calls(message):
            episode.sums.tool_calls += len(calls)
            self._send(row, ("call", (calls,)))
        elif self._has_step:
            self._send(row, ("step", (episode.answer, episode.thought)))
        else:
            self._close_turn(row, [])

    def _send(self, row: int, request: Request) -> None:
        self._requests[row] = request
        self._processes.send(row, request)

    def _collect(self, wait: bool) -> None:
        """Let the episodes go on whose requests have ended."""
        for row, outcome in self._processes.collect(wait).items():
            request = self._requests.pop(row)
            self._note(row, request, outcome)
            if row in self._turns:
                self._take_reply(row, None if outcome.failure is not None else outcome.result)
                continue
            if outcome.failure is None:
                self._take_reward(self.episodes[row], *outcome.result)
            self._report_end(row)

    def _take_reply(self, row: int, result: Any) -> None:
        """Close a turn with the result of its calls or of `step`, which is None if there is no reply."""
        episode = self.episodes[row]
        if result is None:
            self._close_turn(row, [])
        elif calls := _calls(episode.messages[-1]):
            episode.sums.tool_errors += sum(is_error for _, is_error, _ in result)
            replies = [_tool_message(call.name, text) for call, (text, _, _) in zip(calls, result, strict=True)]
            self._close_turn(row, replies, [pickled for _, _, pickled in result])
        else:
            self._close_turn(row, [{"role": "user", "content": result}])

    def _take_reward(self, episode: Episode, reward: float | str | None, attributes: dict[str, bytes]) -> None:
        episode.environment = EnvironmentCopy(self._task.toolbox, attributes)
        if isinstance(reward, str):
            episode.failure = reward
        else:
            episode.environment_reward = reward

    def _close_turn(self, row: int, replies: Sequence[Message], lists: Sequence[bytes | None] = ()) -> None:
        """Give an episode the replies to its turn. If no turn follows, end it, or first ask for `get_reward`."""
        episode = self.episodes[row]
        turn = self._turns.pop(row)
        if replies:
            self._reply(row, turn, replies)
        if row in self._next:
            self._keep_lists(episode, lists)
        elif self._task.environment and not episode.failure:
            self._send(row, ("get_reward", (bool(self._task.reward),)))
        else:
            self._report_end(row)

    def _reset(self, arguments: Mapping[int, tuple[object, ...]], groups: Sequence[int]) -> dict[int, str]:
        """Reset each row's environment with the seed of its group, and return the observations."""

        def reset(rows: Sequence[int]) -> dict[int, str]:
            return self.run({row: ("reset", (*arguments[row], groups[row])) for row in rows})

        return self._tools.resets(dict(enumerate(groups)), reset)

    def _keep_lists(self, episode: Episode, pickles: Sequence[bytes | None]) -> None:
        """Keep the lists among the results of an episode's last calls. As in TRL, rewards get them as they are."""
        for index, pickled in enumerate(pickles, len(episode.messages) - len(pickles)):
            if pickled:
                episode.lists[index] = _ListCopy(pickled)
            elif pickled is not None and self._task.reward:
                self._tools.warn_once(
                    f"the tool {episode.messages[index]['name']} returns a list that cannot be pickled, so rewards get "
                    "its text. Return plain values, such as tuples"
                )

    def _begin(self, row: int, observation: str) -> None:
        """Give an episode its prompt, with the tools and the environment's observation, and its first turn."""
        episode = self.episodes[row]
        try:
            prompt = self._dialogues[row].prompt(observation)
        except DataError as error:
            episode.failure = error.what
            return
        episode.observation = observation
        if (needed := len(prompt) + self._task.max_new_tokens) > self._task.max_length:
            episode.failure = f"its prompt has {len(prompt)} tokens, which needs task.max_length {needed}"
            return
        if not prompt:
            episode.failure = "its prompt is empty, and reset has returned no text"
            return
        episode.prompt = prompt
        episode.question = _extended(episode.question, episode.observation)
        self._ask_for_turn(row)

    def _reply(self, row: int, turn: Completion, messages: Sequence[Message]) -> None:
        """Give an episode its replies and another turn, unless it has no turn or no room left."""
        episode = self.episodes[row]
        if episode.sums.turns == self._task.max_turns:
            return
        room = self._task.max_length - self._task.max_new_tokens - episode.length
        try:
            replies = self._dialogues[row].replies(turn, messages, room)
        except DataError as error:  # such as a template that takes only one call in a turn
            episode.failure = error.what
            return
        if replies is None:
            episode.is_cut = True
            self._tools.warn_once("an episode ended early, since task.max_length left no room for a reply and a turn")
            return
        if replies.cut:
            self._tools.warn_once(
                f"a reply was cut to fit task.{replies.limit}. Raise it, unless that is meant. {_SEE_COLUMN}"
            )
        episode.tokens += replies.tokens
        episode.mask += [False] * len(replies.tokens)
        episode.logprobs += [0.0] * len(replies.tokens)
        episode.messages += replies.messages
        episode.sums.cut_replies += replies.cut
        self._ask_for_turn(row)

    def _ask_for_turn(self, row: int) -> None:
        """Add the context of an episode's next turn. Each turn has random numbers of its own."""
        episode = self.episodes[row]
        seed = np.random.default_rng((self.seeds[row], int(episode.sums.turns), 1)).integers(2**62)
        self._next[row] = Context(episode.prompt + episode.tokens, int(seed))

    def run(self, requests: Mapping[int, Request]) -> dict[int, Any]:
        """Return the results of the requests that succeed. The episodes of the others are lost."""
        outcomes: dict[int, Outcome] = self._processes(requests)
        for row, outcome in outcomes.items():
            self._note(row, requests[row], outcome)
        return {row: outcome.result for row, outcome in outcomes.items() if outcome.failure is None}

    def _note(self, row: int, request: Request, outcome: Outcome) -> None:
        """Count the time of a request. If it has failed, its episode is lost."""
        episode = self.episodes[row]
        episode.sums.tool_seconds += outcome.seconds
        if outcome.failure is not None:
            episode.failure = f"{self._title(request)}: {outcome.failure}"
            episode.sums.tool_errors += 1
        if outcome.is_lost:
            self._tools.resets.forget(row)

    def _title(self, request: Request) -> str:
        method, arguments = request
        if method == "call":
            return f"the tool {', '.join(sorted({call.name for call in arguments[0]})):.100}"
        return f"{self._task.environment}.{method}" if self._task.environment else "the start of the tools"


def _extended(prompt: Prompt, text: str) -> Prompt:
    """Return a prompt with a text at its end, or at the end of its last message."""
    if isinstance(prompt, str):
        return prompt + text
    return [*prompt[:-1], prompt[-1] | {"content": f"{prompt[-1].get('content') or ''}{text}"}] if text else prompt


def _calls(message: Message) -> list[Call]:
    return [Call(call["function"]["name"], call["function"]["arguments"]) for call in message.get("tool_calls", ())]


def _tool_message(name: str, content: str) -> Message:
    return {"role": "tool", "name": name, "content": content}
