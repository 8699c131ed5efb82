"""Reward functions for common cases. Name one in a run file, as in `reward: zoray.rewards:exact`.

A reward function gets lists with one element per completion, by name: `prompts`, `answers` (the generated texts), and
any columns of the data. So `exact(answers, answer)` compares the generated texts with the column `answer`. It returns a
number per completion; higher is better, and None means no reward. One call gets all completions of a pass
(micro-batch), so an `async` function should await them concurrently.

Example:
    A function of your own has the same form. This one reads the column `target`:

    >>> def contains_target(answers, target):
    ...     return [float(str(value) in answer) for answer, value in zip(answers, target)]
    >>> contains_target(answers=["It is 42.", "It is 7."], target=[42, 42])
    [1.0, 0.0]
"""

from __future__ import annotations

import ast
import asyncio
import json
import os
import re
import resource
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from zoray.rewards.answer_words import split_words, words_f1
from zoray.rewards.judge import llm_judge as llm_judge
from zoray.system.cpus import logical_cpus
from zoray.system.sandbox import sandboxed_python

# Stored runs know this module by `_REWARDS_DIGEST` in `zoray.user_code.functions`. So a function that scores
# differently needs a new value there.

_FENCED = re.compile(r"(?<![^\s:])```[ \t]*(\w*)[^`\n]*\n(.*?)(?:```|\Z)", re.DOTALL)

TEST_SECONDS = 5
"""CPU time of the program that `tests` runs for one completion."""

TEST_BYTES = 1 << 30
"""Address space of that program."""

if sys.platform == "darwin":
    # macOS refuses a limit below what a process has mapped, and on Apple silicon each starts with hundreds of GiB.
    TEST_BYTES = resource.getrlimit(resource.RLIMIT_AS)[1]

UNSANDBOXED_CODE = False
"""Whether that program has the user's files and network. In a reward's process, `task.unsandboxed_code` sets it."""

_WALL_TIMEOUT = 3 * TEST_SECONDS
"""Seconds after which it is killed in any case. On a busy machine, a correct program may take long."""

_PROGRAM = """
import os, sys
os.putenv("OMP_NUM_THREADS", "1")  # with a thread for each CPU, NumPy would exceed the address space
result, sys.stdout = sys.stdout, sys.stderr  # what the code prints is not taken for the result
names, passed = {{}}, 0
exec({code!r}, names)
for test in {tests!r}:
    try:
        exec(test, names)
        passed += 1
    except Exception:
        pass
result.write(f"passed {{passed}}")
"""
"""Runs the code of a completion, then each assertion."""

_program_slots = asyncio.Semaphore(logical_cpus())
"""More programs than CPUs would slow each other down, and correct ones would exceed their time."""


def exact(answers: Sequence[str], answer: Sequence[Any]) -> list[float]:
    """Score 1 if a completion has the same words as the column `answer`, and otherwise 0.

    Case, English articles and punctuation are ignored. If the cell is a list, any of its entries counts.

    Example:
        >>> from zoray.rewards import exact
        >>> exact(["The Nile.", "Amazon", "NYC"], answer=["nile", "nile", ["New York", "NYC"]])
        [1.0, 0.0, 1.0]
    """
    return [float(words(text) in map(words, _texts(right))) for text, right in zip(answers, answer, strict=True)]


def overlap(answers: Sequence[str], answer: Sequence[Any]) -> list[float]:
    """Score the F1 of a completion's words against the column `answer`, from 0 to 1. Extra words lower it.

    Example:
        >>> from zoray.rewards import overlap
        >>> overlap(["Paris", "It is Paris", "Rome"], answer=["Paris"] * 3)
        [1.0, 0.5, 0.0]
    """
    return [f1(text, _texts(right)) for text, right in zip(answers, answer, strict=True)]


def pattern(answers: Sequence[str], pattern: Sequence[str]) -> list[float]:
    """Score 1 if the regular expression in the column `pattern` matches the whole completion, and otherwise 0.

    The expression need not match the white space around the completion.

    Example:
        >>> from zoray.rewards import pattern
        >>> pattern([" 1969 ", "in 1969"], pattern=["[0-9]{4}"] * 2)
        [1.0, 0.0]
    """
    return [
        float(any(re.fullmatch(regex, whole, re.DOTALL) for whole in (text, text.strip())))
        for text, regex in zip(answers, pattern, strict=True)
    ]


def valid_json(answers: Sequence[str], schema: Sequence[dict[str, Any] | str]) -> list[float]:
    """Score 1 if a completion is nothing but JSON that fits the JSON schema in the column `schema`.

    Partial credit leads a model to the format step by step. JSON that does not fit the schema scores 1/3. If other text
    surrounds the JSON, the score is multiplied by half of the JSON's share of the completion's characters.

    Example:
        >>> from zoray.rewards import valid_json
        >>> schema = {"type": "object", "required": ["age"]}
        >>> scores = valid_json(['{"age": 7}', '{"name": "Al"}', 'It is so: {"age": 7}', "7"], schema=[schema] * 4)
        >>> [round(score, 2) for score in scores]
        [1.0, 0.33, 0.25, 0.0]
    """
    schemas = [json.loads(cell) if isinstance(cell, str) else cell for cell in schema]  # some files have only texts
    return [_valid_json(text.strip(), wanted) for text, wanted in zip(answers, schemas, strict=True)]


async def tests(answers: Sequence[str], tests: Sequence[str | list[str]]) -> list[float]:
    """Return the fraction of the assertions in the column `tests` that hold after the completion's Python code.

    The code runs in a sandbox, which needs Linux and bubblewrap: it has an empty environment, Python's installed
    libraries, and neither your files nor the network. It has limits on time and memory, and as many programs run at
    once as there are CPUs. If many never end, others wait: raise `task.reward_timeout`.

    Raises:
        ConfigError: No sandbox works here, and `task.unsandboxed_code` (outside of a run, `UNSANDBOXED_CODE`) is false.

    Example:
        >>> import asyncio
        >>> from zoray.rewards import tests
        >>> assertions = ["assert double(2) == 4", "assert double(3) == 6"]
        >>> asyncio.run(tests(["def double(x): return x * x"], tests=[assertions]))
        [0.5]
    """
    return [await _pass_rate(text.strip(), _assertions(cell)) for text, cell in zip(answers, tests, strict=True)]


def words(text: str) -> list[str]:
    """Split a text into lowercase words, numbers and symbols, without articles and the punctuation of prose.

    In scripts without spaces, each character is a word.

    Example:
        >>> from zoray.rewards import words
        >>> words("The answer: 42.")
        ['answer', '42']
    """
    return split_words(text)


def f1(text: str, answers: Sequence[str]) -> float:
    """Return the F1 score (0 to 1) of the text's words, against the answer that it agrees with best.

    Words count as often as they occur. Without any word, a text agrees with nothing.

    Example:
        >>> from zoray.rewards import f1
        >>> f1("It is Paris", ["Paris", "Rome"])
        0.5
    """
    return max(words_f1(words(text), words(answer)) for answer in answers)


def _texts(cell: Any) -> list[str]:
    """Return what a cell has, which may be one text or number, or several."""
    values = [value for value in (cell if isinstance(cell, list) else [cell]) if value is not None and value == value]
    if not values and cell != []:
        raise ValueError(f"the row's cell is {cell}, so there is nothing to compare with")
    # A column of integers with a gap is stored as floats.
    integers = [str(int(value)) for value in values if isinstance(value, float) and value.is_integer()]
    return [*map(str, values), *integers]


def _assertions(cell: Any) -> list[str]:
    """Return the assertions, or the code that makes them; some files have a list as one text."""
    if isinstance(cell, str):
        with suppress(ValueError, SyntaxError):
            parsed = ast.literal_eval(cell)
            if isinstance(parsed, list):
                return _texts(parsed)
    return _texts(cell)


def _valid_json(text: str, schema: dict[str, Any]) -> float:
    from jsonschema import Draft202012Validator

    decoder = json.JSONDecoder(parse_constant=int)  # which refuses NaN and Infinity: JSON has neither
    validator = Draft202012Validator(schema)
    for bracket in re.finditer(r"[\[{]", text):
        try:
            value, end = decoder.raw_decode(text, bracket.start())
        except ValueError:
            continue
        reward = 1.0 if validator.is_valid(value) else 1 / 3
        fraction = (end - bracket.start()) / len(text)
        return reward if fraction == 1 else reward * (fraction / 2)
    return 0.0


async def _pass_rate(completion: str, tests: list[str]) -> float:
    """Run the code of a completion, then each assertion."""
    # The first fenced block of each language.
    fenced = {language.lower(): code for language, code in reversed(_FENCED.findall(completion))}
    code = next((fenced[language] for language in ("python", "python3", "py", "") if language in fenced), completion)
    program = _PROGRAM.format(code=code, tests=tests)

    def set_limits() -> None:
        signal.alarm(_WALL_TIMEOUT + 1)  # ends it even if this process has died
        resource.setrlimit(resource.RLIMIT_CPU, (TEST_SECONDS, TEST_SECONDS))
        resource.setrlimit(resource.RLIMIT_AS, (TEST_BYTES, TEST_BYTES))
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))

    async with _program_slots:
        with tempfile.TemporaryDirectory() as folder:
            process = await asyncio.create_subprocess_exec(
                *([sys.executable] if UNSANDBOXED_CODE else sandboxed_python(folder)),
                "-I",
                "-c",
                program,
                cwd=folder,
                env={},
                preexec_fn=set_limits,
                start_new_session=True,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.DEVNULL,
            )
            try:
                output, _ = await asyncio.wait_for(process.communicate(), _WALL_TIMEOUT)
            except TimeoutError:
                output = None
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # and all that it has started
            if output is None:
                with suppress(TimeoutError):  # without a sandbox, a process that has left the group may keep the pipe
                    await asyncio.wait_for(process.communicate(), 1.0)
                return 0.0
    passed = re.fullmatch(rb"passed (\d+)", output)
    return int(passed[1]) / len(tests) if passed and tests else 0.0
