"""The scorers `task.reward` and `task.environment`: the user's functions, and the arguments that they get."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Self

from zoray.data.chat.messages import Chat
from zoray.data.chat.parser import Parts
from zoray.data.chat.references import REFERENCE_NAMES, reward_reference
from zoray.data.source import Cells
from zoray.data.tasks.reward import Reward, rows_of
from zoray.errors import ConfigError
from zoray.rewards import tests
from zoray.schema import RunConfig
from zoray.schema.section import listed
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.traits import Trait, implementation_of
from zoray.step.rollouts.episodes import Episode
from zoray.step.rollouts.scorer import Group, Scorer
from zoray.system.sandbox import require_sandbox
from zoray.user_code.calls import is_async
from zoray.user_code.functions import SOURCE, import_function, import_name, is_model
from zoray.user_code.rewards import NO_REWARD, Arguments, Result, RewardProcess
from zoray.user_code.signatures import parameters_of
from zoray.user_code.variables import Variables, unshared

_log = logging.getLogger(__name__)

ARGUMENTS = ("prompts", "answers", "completions", "completion_ids")
"""What a reward function gets besides the columns of the data."""

_LOGGERS = ("log_extra", "log_metric")
"""Functions that TRL gives to a reward."""

_LOST_IN_A_ROW = 3
"""Number of successive completions that may each kill the function's process before the rest of a call is skipped."""


class RewardFunction(Scorer):
    """One function, in its process. The first arguments are those of `RewardProcess`.

    Attributes:
        source: Digest of the function's source.
        from_data: Names in `ARGUMENTS` under which the function gets the column of that name instead.
    """

    def __init__(self, name: str, weight: float, keys: RewardTask, traits: Set[Trait]) -> None:
        self.name = name
        self.weight = weight
        self.from_data: set[str] = set()
        self._takes_thoughts = False
        self._references: dict[str, Callable[[Cells], str | None]] = {}
        self._strips = Trait.STRIPPED_COMPLETIONS in traits
        implementation = implementation_of(name, traits)
        self.process = RewardProcess(implementation, keys.reward_timeout, keys.functions_dir, keys.unsandboxed_code)
        self.source = self.process.identity.partition(SOURCE)[2]
        self._function = import_function(implementation, "task.reward", keys.functions_dir)[0]
        # `tests` runs the completions of one call one after another.
        self.process.awaits_batch = is_async(self._function) and name != "zoray.rewards:tests"
        self.process.takes_one = is_async(self._function) and not self.process.awaits_batch

    @classmethod
    def of(cls, config: RunConfig, task: Reward) -> list[Self]:
        keys = task.settings
        scorers = [
            cls(name, weight, keys, config.traits) for name, weight in weighted_rewards(keys) if not is_model(name)
        ]
        for scorer in scorers:
            if not keys.unsandboxed_code and _runs_generated_code(scorer._function):
                require_sandbox()
            scorer._match_references(config, task)
            task.warnings += scorer.match_arguments([*task.columns, *scorer._references], keys.environment is not None)
        task.warnings += _warnings_of_state(keys)
        return scorers

    def score_early(self, groups: Sequence[Group], batch: Sequence[Episode]) -> None:
        """Begin with a function that gets each completion alone. Any other is promised all of a pass in one call."""
        if self.process.takes_one:
            self.process.begin(self._arguments([episode for group in groups for episode in group], batch))

    def score(self, groups: Sequence[Group]) -> list[Result]:
        """Call the function with `ARGUMENTS` and the columns of the data, each a list with an element per episode."""
        episodes = [episode for group in groups for episode in group]
        return self._call(self._arguments(episodes, episodes))

    def _as_scored(self, text: str) -> str:
        return text.strip() if self._strips else text

    def _arguments(self, episodes: Sequence[Episode], batch: Sequence[Episode]) -> Arguments:
        """Return the arguments for some episodes, with the columns that any of their batch has."""
        names = dict.fromkeys(name for episode in batch for name in episode.cells)
        columns = {name: [episode.cells.get(name) for episode in episodes] for name in names}
        columns |= {name: [read(episode.cells) for episode in episodes] for name, read in self._references.items()}
        texts = [self._as_scored(episode.text) for episode in episodes]
        arguments: dict[str, Sequence[object]] = {
            "prompts": [episode.question for episode in episodes],
            "answers": [self._as_scored(episode.answer) for episode in episodes],
            "completions": [episode.completion(text) for episode, text in zip(episodes, texts, strict=True)],
            "completion_ids": [episode.tokens for episode in episodes],
        }
        if self._takes_thoughts and "thoughts" not in columns:
            arguments["thoughts"] = [episode.thought for episode in episodes]
        if episodes[0].environment is not None:
            arguments["environments"] = [episode.environment for episode in episodes]
        return {**columns, **arguments} | {name: columns[name] for name in self.from_data & columns.keys()}

    def _call(self, given: Arguments) -> list[Result]:
        """Return the result for each completion. One that hangs the function, or ends it, costs only itself."""
        results = self.process(given)
        if self.process.is_alive() or len(results) == 1:
            return results
        _log.warning("%s, so it is called for each completion alone", results[0])
        lost = 0
        for row in range(len(results)):
            (results[row],) = self.process({name: [values[row]] for name, values in given.items()})
            lost = 0 if self.process.is_alive() else lost + 1
            if lost == _LOST_IN_A_ROW:
                break
        return results

    def _match_references(self, config: RunConfig, task: Reward) -> None:
        """Give the row's reference to a required `answer` or `reference` that is no column, if the rows have one."""
        parameters = parameters_of(self._function)
        required = {name for name, parameter in parameters.items() if parameter.default is parameter.empty}
        names = [name for name in REFERENCE_NAMES if name in required and name not in task.columns]
        if not names:
            return
        parser = task.parser

        def last_turn(chat: Chat) -> str:
            """Return a turn with calls as a reward gets the model's: its special tokens only mark a thought."""
            text = task.encoder.last_turn(chat)
            return (parser.parts(text) or Parts("", parser.plain(text))).answer

        def read(cells: Cells) -> str | None:
            reference = reward_reference(task.settings.prompt, cells, "task.reward", last_turn)
            return reference and parser.answer(reference)

        firsts = [task.batch([0]), task.eval_batch(0)] if task.eval_batches else [task.batch([0])]
        if all(read(rows_of(batch)[0][1]) is not None for batch in firsts):
            self._references = dict.fromkeys(names, read)

    def match_arguments(self, columns: Sequence[str], has_environment: bool = False) -> list[str]:
        """Decide which of the function's arguments are columns, and return warnings.

        Raises:
            ConfigError: An argument cannot be given.
        """
        parameters = parameters_of(self._function)
        takes_kwargs = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        given: tuple[str, ...] = (*ARGUMENTS, "environments") if has_environment else ARGUMENTS
        self._takes_thoughts = "thoughts" in parameters and "thoughts" not in columns
        given = (*given, "thoughts") if self._takes_thoughts else given
        if not takes_kwargs and parameters.keys().isdisjoint(set(given) - {"prompts"}):
            what = f"{self.name} does not take the completions; its arguments are ({', '.join(parameters)})."
            raise ConfigError(what, where="task.reward", advice="Let it take `completions` or `answers`.")
        warnings = self._match_trainer(parameters, takes_kwargs, columns)
        for name, parameter in parameters.items():
            is_variadic = parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
            if name not in (*columns, *given, *_LOGGERS) and parameter.default is parameter.empty and not is_variadic:
                available = f"{', '.join(given)}, and the columns {', '.join(columns)}"
                what = f"{self.name} needs {name!r}; there are {available}."
                advice = f"Give the training and held-out data a column {name!r}, or rename the argument."
                raise ConfigError(what, where="task.reward", advice=advice)

        # A function takes the generated text as `answers` or, like TRL's, as `completions`. The other name is then
        # free for a column.
        takes_answers = "answers" in parameters and "completions" in columns
        follows_trl = "completions" in parameters and not takes_answers
        free_names = {"answers"} if follows_trl else {"completions", "completion_ids"}
        self.from_data.update(free_names.intersection(columns))
        hidden = sorted(set(given).intersection(columns) - free_names)
        warnings += [
            f"{self.name} gets the model's {name}, and not the column {name!r} of the data." for name in hidden
        ]
        sees_only_answers = "answers" in parameters and parameters.keys().isdisjoint({"completions", "thoughts"})
        if sees_only_answers and any("think>" in text for text in Variables([self._function]).texts):
            warnings.append(
                f"{self.name} looks for the tags of a thought, and in new runs `answers` has only what follows the "
                "thought. Take `completions` for the whole text, or `thoughts`."
            )
        return warnings

    def _match_trainer(
        self, parameters: Mapping[str, inspect.Parameter], takes_kwargs: bool, columns: Sequence[str]
    ) -> list[str]:
        """Decide which of the arguments of TRL's trainer the function gets, and return warnings."""
        code = Variables([self._function])
        named = (parameters.keys() | (code.texts if takes_kwargs else set())) - set(columns)
        used = named & (code.texts | code.locals)
        self.process.loggers = [name for name in _LOGGERS if name in named]
        warnings = [f"What {self.name} gives to {name} is not recorded." for name in _LOGGERS if name in used]
        if "trainer_state" in named:
            what = f"{self.name} takes TRL's trainer_state, which a run does not have."
            state = parameters.get("trainer_state")
            if state.default is state.empty if state else "trainer_state" in code.keys:
                advice = "Leave it out. To change a reward as training goes on, train in several runs."
                raise ConfigError(what, where="task.reward", advice=advice)
            if "trainer_state" in used:
                warnings.append(f"{what} It is called without it.")
        return warnings


def weighted_rewards(keys: RewardTask) -> list[tuple[str, float]]:
    """Return each function and model of `task.reward`, with its weight."""
    names = listed(keys.reward)
    return list(zip(names, keys.reward_weights or [1.0] * len(names), strict=True))


def _runs_generated_code(function: object) -> bool:
    """Return whether a function is `zoray.rewards.tests`, or has it as a variable. Other callers fail at their call."""
    return any(
        value is tests for value in (function, *(used.value for used in Variables([function]).by_place.values()))
    )


def _warnings_of_state(keys: RewardTask) -> list[str]:
    """Return a warning for each variable that would work only if all of the task's code ran in one process."""
    scorers = {name: "task.reward" for name in listed(keys.reward) if not is_model(name)}
    scorers |= dict.fromkeys(listed(keys.judge), "task.judge")
    toolbox = keys.toolbox
    toolbox.environment_class()  # so that the class of a factory's environments is among the code
    functions = {name: Variables([import_name(name, key, keys.functions_dir)]) for name, key in scorers.items()}
    return unshared(Variables(toolbox.code()), functions)


class EnvironmentReward(Scorer):
    """What the environment's `get_reward` has returned at the end of each episode."""

    def __init__(self, name: str) -> None:
        self.name = name

    @classmethod
    def of(cls, config: RunConfig, task: Reward) -> list[Self]:
        keys = task.settings
        return [cls(keys.environment)] if keys.environment and keys.toolbox.has_reward else []

    @property
    def identity(self) -> str:
        """Return nothing: the identity of the tools has the environment's."""
        return ""

    def score(self, groups: Sequence[Group]) -> list[Result]:
        rewards = (episode.environment_reward for group in groups for episode in group)
        return [NO_REWARD if reward is None else reward for reward in rewards]
