"""The forms in which a judge's model may state its verdict. Prose has none, whatever it says."""

from __future__ import annotations

import json
import re
from contextlib import suppress

RESPONSE_FORMAT = {
    "type": "json_schema",
    "json_schema": {
        "name": "verdict",
        "strict": True,
        "schema": {
            "type": "object",
            "properties": {"verdict": {"type": "string", "enum": ["A", "B", "tie"]}},
            "required": ["verdict"],
            "additionalProperties": False,
        },
    },
}

_END_OF_THOUGHT = re.compile(r"</(?:\w+:)?think(?:ing)?>|\[/THINK\]|<\|channel\|>final<\|message\|>|assistantfinal")
_THOUGHT = re.compile(r"<(?:\w+:)?think(?:ing)?>|\[THINK\]|<\|channel\|>analysis")
_MARKUP = re.compile(r"</?(?:answer|verdict)>|\\boxed|\\text|[#*`$\"'\[\]{}()<>]")

_NAME = r"(?:response[ _])?(A|B|tie)[.!]?"
_BARE = re.compile(rf"(?:answer:\s*)?{_NAME}", re.I)
_LABELED = re.compile(rf"^ *(?:(?:final )?(?:verdict|winner)|(?P<answer>final answer)) *:\s*{_NAME} *\r?$", re.I | re.M)


def without_thought(reply: str) -> str:
    """Return what follows the model's thought. That is nothing if the thought has no end."""
    answer = _END_OF_THOUGHT.split(reply)[-1]
    return "" if _THOUGHT.search(answer) else answer.strip()


def verdict_in(reply: str) -> str | None:
    """Return `a`, `b` or `tie` from a reply such as `{"verdict": "B"}` or `B`, or with a line such as `Verdict: B`.

    That line must be the first or the last, since any other may quote a response, and no such line may contradict it.
    """
    answer = without_thought(reply)
    with suppress(ValueError, KeyError, TypeError):
        answer = str(json.loads(answer.strip("`").removeprefix("json"))["verdict"])
    text = _MARKUP.sub("", answer).strip()
    if bare := _BARE.fullmatch(text):
        return bare[1].lower()
    lines = list(_LABELED.finditer(text))
    if len({line[2].lower() for line in lines}) != 1:
        return None
    # A "final answer" that comes first may be the judge's own answer to a multiple-choice prompt.
    is_first = lines[0].start() == 0 and not lines[0]["answer"]
    return lines[0][2].lower() if is_first or lines[-1].end() == len(text) else None
