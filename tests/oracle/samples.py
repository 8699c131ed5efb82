"""Strategies for the rows of GRPO, and for what a model of each family might generate after them."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hypothesis import strategies as st

from tests.oracle.models import ALL_FAMILIES, Family
from tests.oracle.rollouts import FUNCTIONS, Case
from tests.oracle.rows import Row, message, one_in, texts, words
from tests.oracle.verdict import drawn

ROWS = int(os.environ.get("ZORAY_ORACLE_ROWS", "18")) // 4
GROUP = 4

FIND = f"{FUNCTIONS}:find"

Call = tuple[str, dict[str, Any]]

_ENDS = {
    "gemma4": ("<turn|>", "<|tool_response>"),
    "glm4moe": ("<|user|>", "<|observation|>"),
    "gptoss": ("<|return|>", "<|call|>"),
}
"""The tokens after an answer and after calls, where that is not the EOS token."""

_ONE_CALL = ("gptoss", "llama3_1")

_KINDS = ("list", "empty", "dict", "none", "number", "blank", "error", "7", "true", "[1]")
_TYPED = {"count": [3, -1, "4"], "share": [0.25, 2], "exact": [True, False], "tags": [["a", "1"], []], "other": [1]}


def _gemma(value: Any) -> str:
    if isinstance(value, list):
        return f"[{','.join(map(_gemma, value))}]"
    return f'<|"|>{value}<|"|>' if isinstance(value, str) else json.dumps(value)


def _written(family: Family, name: str, arguments: dict[str, Any]) -> str:
    """Return a call in the form of a family's template."""
    body = json.dumps(arguments, ensure_ascii=False)
    bare = {key: value if isinstance(value, str) else json.dumps(value) for key, value in arguments.items()}
    match family.name:
        case "qwen3_5_think":
            parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in bare.items())
            return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"
        case "glm4moe":
            pairs = "".join(f"<arg_key>{key}</arg_key>\n<arg_value>{bare[key]}</arg_value>\n" for key in bare)
            return f"<tool_call>{name}\n{pairs}</tool_call>"
        case "gemma4":
            pairs = ",".join(f"{key}:{_gemma(value)}" for key, value in arguments.items())
            return f"<|tool_call>call:{name}{{{pairs}}}<tool_call|>"
        case "gptoss":
            return f" to=functions.{name}<|channel|>commentary json<|message|>{body}"
        case "llama3_1":
            return f'{{"name": "{name}", "parameters": {body}}}'
    return f'<tool_call>\n{{"name": "{name}", "arguments": {body}}}\n</tool_call>'


def _thought(family: Family) -> tuple[str, str]:
    """Return what a model writes before and after a thought."""
    return {
        "qwen3_5_think": ("", "\n</think>\n\n"),
        "glm4moe": ("\n<think>", "</think>\n"),
        "gemma4": ("<|channel>thought\n", "\n<channel|>"),
        "gptoss": ("<|channel|>analysis<|message|>", "<|end|><|start|>assistant"),
    }.get(family.name, ("<think>\n", "\n</think>\n\n"))


def turn(family: Family, text: str = "", calls: list[Call] | None = None, thought: str | None = None) -> str:
    """Return a whole turn, with its stop token."""
    opening, closing = _thought(family)
    before = "" if thought is None and opening else f"{opening}{thought or ''}{closing}"
    answer_end, call_end = _ENDS.get(family.name, family.stops[:1] * 2)
    if not calls:
        return before + ("<|channel|>final<|message|>" if family.name == "gptoss" else "") + text + answer_end
    parts = [text] if text and family.name not in _ONE_CALL else []
    parts += [_written(family, *call) for call in calls]
    return before + ("" if family.name == "gemma4" else "\n").join(parts) + call_end


@st.composite
def _call(draw: st.DrawFn, names: tuple[str, ...]) -> Call:
    name = "missing" if draw(one_in(12)) else draw(st.sampled_from(names))
    arguments = {"text": draw(st.sampled_from(_KINDS) if draw(one_in(3)) else texts if draw(one_in(6)) else words)}
    for key, values in _TYPED.items() if name == "find" else ():
        if draw(one_in(12 if key == "other" else 4)):
            arguments[key] = draw(st.sampled_from(values))
    return name, {} if draw(one_in(16)) else arguments


@st.composite
def scripts(draw: st.DrawFn, family: Family, tools: tuple[str, ...] = ()) -> list[str]:
    """Draw the turns of an episode. The last one may be too long, or end within its thought."""
    thoughts = st.sampled_from([None, None, ""]) | words if family.reasoning or draw(one_in(3)) else st.none()
    turns = []
    for _ in range(draw(st.sampled_from([0, 1, 1, 1, 1, 2, 2, 3])) if tools else 0):
        calls = draw(st.lists(_call(tools), min_size=1, max_size=1 if family.name in _ONE_CALL else 2))
        turns.append(turn(family, draw(st.just("") | texts), calls, draw(thoughts if family.reasoning else st.none())))
    endless = " so" * 400
    match draw(st.sampled_from(["whole"] * 9 + ["cut", "cut thought", "open thought"])):
        case "cut":
            return [*turns, turn(family, draw(texts) + endless, thought=draw(thoughts))]
        case "cut thought":
            return [*turns, turn(family, thought=draw(words) + endless)]
        case "open thought":
            return [*turns, _thought(family)[0] + draw(words) + _ENDS.get(family.name, family.stops)[0]]
    return [*turns, turn(family, "" if draw(one_in(10)) else draw(texts), thought=draw(thoughts))]


@st.composite
def prompts(draw: st.DrawFn, family: Family, is_chat: bool) -> Row:
    """Draw a prompt with columns for its rewards. Each column has one type, so Arrow can store it."""
    prompt: Any = draw(texts)
    if is_chat:
        earlier = [message("system", draw(texts))] if draw(one_in(3)) else []
        if draw(one_in(4)):
            earlier += [message("user", draw(texts)), message("assistant", draw(texts))]
        prompt = [*earlier, message("user", prompt)]
    cases = st.lists(
        st.fixed_dictionaries({"given": st.none() | words, "wanted": st.lists(st.booleans(), max_size=2)}), max_size=2
    )
    return {
        "prompt": prompt,
        "level": draw(st.sampled_from([1, 2, 0, None, 2**53 + 1])),
        "solution": draw(st.sampled_from(["", "007", "null", '{"a": 1}', None]) | texts),
        "weight": draw(st.sampled_from([1.0, 0.1, None, 1e-30])),
        "checks": draw(st.none() | st.fixed_dictionaries({"cases": cases, "name": st.none() | words})),
        "opening": draw(st.none() | texts),
    }


def case_of(
    model_of: Callable[[str], Path],
    name: str,
    is_chat: bool = True,
    calls: tuple[str, ...] = (),
    rows: int = ROWS,
    **keys: Any,
) -> Case:
    """Return a drawn case for a family, whose scripts call some tools. The keys are those of `Case`."""
    family = ALL_FAMILIES[name]
    seed = 1000 * list(ALL_FAMILIES).index(name) + 100 * len(calls)
    given = [row | {"row": number} for number, row in enumerate(drawn(prompts(family, is_chat), rows, seed))]
    rewards = {"rewards": (f"{FUNCTIONS}:recorded", f"{FUNCTIONS}:rank"), "weights": [2.0, -0.25]}
    return Case(model_of(name), given, drawn(scripts(family, calls), rows * GROUP, seed), **rewards | keys)
