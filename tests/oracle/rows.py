"""Strategies for rows in each of TRL's formats of SFT and DPO."""

from __future__ import annotations

import json
from typing import Any

from hypothesis import strategies as st

from tests.oracle.models import Family

Row = dict[str, Any]

_WORDS = (
    "Name a fruit",
    "the list",
    "return x",
    "na",
    "me",
    "12",
    "3.5",
    "None",
    "水在零度结冰",
    "e\u0301te\u0301",
    "🙂",
)
_MARKS = ('say "hi"', "it's", "{a}", "a\\nb", "<b>", "[1]", "x\n\ny")
_SEAMS = ("", "", "", "", " ", "\n", "  ", "\n\n", "\t", "\u00a0", "\r\n", ".", ":")

TOOL = {
    "type": "function",
    "function": {
        "name": "weather",
        "description": "Tell the weather.",
        "parameters": {
            "type": "object",
            "properties": {"city": {"type": "string", "description": "Its name."}},
            "required": ["city"],
        },
    },
}

words = st.lists(st.sampled_from(_WORDS + _MARKS), min_size=1, max_size=3).map(" ".join)
texts = st.tuples(st.sampled_from(("",) * 12 + _SEAMS), words, st.sampled_from(_SEAMS)).map("".join)


def one_in(count: int) -> st.SearchStrategy[bool]:
    return st.sampled_from([False] * (count - 1) + [True])


def message(role: str, content: Any, **keys: Any) -> Row:
    return {"role": role, "content": content, **keys}


@st.composite
def _long(draw: st.DrawFn) -> str:
    """Draw a text that is sometimes hundreds of tokens long."""
    return draw(texts) + "".join(f" {number}" for number in range(400 if draw(one_in(32)) else 0))


@st.composite
def _answer(draw: st.DrawFn, family: Family) -> Row:
    answer = message("assistant", draw(_long()))
    if family.reasoning and draw(one_in(3)):
        if family.reasoning == "reasoning_content" and draw(one_in(3)):
            return message("assistant", f"<think>\n{draw(words)}\n</think>\n\n{answer['content']}")
        key = draw(st.sampled_from([family.reasoning] * 3 + ["reasoning"]))
        return {**answer, key: draw(words)}
    return answer


@st.composite
def _call(draw: st.DrawFn) -> list[Row]:
    arguments = {"city": draw(words), **draw(st.sampled_from([{}, {}, {"days": 2}, {"at": [1.5, True]}, {"a": None}]))}
    function = {"name": "weather", "arguments": json.dumps(arguments) if draw(one_in(5)) else arguments}
    calling = message("assistant", "", tool_calls=[{"type": "function", "function": function}])
    return [calling, message("tool", draw(texts), name="weather")]


@st.composite
def _exchange(draw: st.DrawFn, family: Family) -> tuple[list[Row], list[Row], Row]:
    """Draw a prompt, the calls and results that come before its answer, and the row's other columns."""
    prompt = [message("system", draw(texts))] if draw(one_in(4 if family.system else 16)) else []
    for _ in range(draw(st.sampled_from([0, 0, 0, 0, 1, 2]))):
        prompt += [message("user", draw(texts)), draw(_answer(family))]
    prompt.append(message("user", draw(_long())))
    has_tools = family.calls and draw(one_in(4))
    variables = [{"enable_thinking": True}, {"enable_thinking": False}, {"reasoning_effort": "low"}]
    columns = {
        "tools": [TOOL] if has_tools else None,
        "chat_template_kwargs": draw(st.sampled_from(variables)) if draw(one_in(5)) else {},
    }
    return prompt, draw(_call()) if has_tools and not draw(one_in(4)) else [], columns


@st.composite
def chats(draw: st.DrawFn, family: Family) -> Row:
    prompt, calls, columns = draw(_exchange(family))
    unanswered = [message("user", draw(texts))] if draw(one_in(12)) else []
    return {"messages": [*prompt, *calls, draw(_answer(family)), *unanswered], **columns}


@st.composite
def sharegpt(draw: st.DrawFn, family: Family) -> Row:
    names = {"user": "human", "assistant": "gpt"} if draw(one_in(6)) else {}
    messages = [*draw(_exchange(family))[0], draw(_answer(family))]
    return {"conversations": [{"from": names.get(m["role"], m["role"]), "value": m["content"]} for m in messages]}


@st.composite
def chat_completions(draw: st.DrawFn, family: Family) -> Row:
    prompt, calls, columns = draw(_exchange(family))
    completion = [*calls, draw(_answer(family))]
    if draw(one_in(12)):
        completion = prompt + completion
    return {"prompt": prompt, "completion": completion, **columns}


@st.composite
def chat_preferences(draw: st.DrawFn, family: Family, explicit: bool) -> Row:
    prompt, calls, columns = draw(_exchange(family))
    chosen = draw(_answer(family))
    rejected = draw(_answer(family).filter(lambda answer: answer != chosen))
    if calls and draw(st.booleans()):
        chosen = calls[0]
    else:
        prompt += calls
    repeated = prompt if not explicit or draw(one_in(10)) else []
    answers = {"chosen": [*repeated, chosen], "rejected": [*repeated, rejected], **columns}
    return {"prompt": prompt, **answers} if explicit else answers


@st.composite
def _framed(draw: st.DrawFn, family: Family, begins: bool = False, ends: bool = False) -> str:
    """Draw a text that sometimes spells out the BOS or the EOS token."""
    bos = family.bos if begins and family.bos and draw(one_in(20)) else ""
    eos = family.stops[0] + draw(st.sampled_from(["", "\n"])) if ends and draw(one_in(20)) else ""
    return bos + draw(_long()) + eos


def documents(family: Family) -> st.SearchStrategy[Row]:
    return st.fixed_dictionaries({"text": _framed(family, begins=True, ends=True)})


def text_completions(family: Family) -> st.SearchStrategy[Row]:
    return st.fixed_dictionaries({"prompt": _framed(family, begins=True), "completion": _framed(family, ends=True)})


@st.composite
def text_preferences(draw: st.DrawFn, family: Family, explicit: bool) -> Row:
    prompt = draw(_framed(family, begins=True))
    chosen = draw(_framed(family, ends=True))
    rejected = draw(_framed(family, ends=True).filter(lambda text: text.strip()[:2] != chosen.strip()[:2]))
    if not explicit:
        return {"chosen": prompt + chosen, "rejected": prompt + rejected}
    repeated = ""
    if draw(one_in(10)):
        prompt = repeated = f"Question: {prompt}\nAnswer:"
    return {"prompt": prompt, "chosen": repeated + chosen, "rejected": repeated + rejected}
