"""How `zoray.rewards:llm_judge` reads a verdict under `data_rules: 4`."""

from __future__ import annotations

import re
from typing import Any

from zoray._llm_judge import ask_to_compare

_VERDICT = re.compile(r"\W*(?:(?:final|verdict|answer|response)[\W_]*)*(A|B|tie)(?: is (?:the )?better\b.*|\W*)", re.I)
_VERDICTS = {"a": "first", "b": "second", "tie": "tie"}


def implementation(name: str, rules: int) -> str:
    """Return this module's judge in place of the built-in one."""
    return f"{__name__}:llm_judge" if name == "zoray.rewards:llm_judge" else name


async def llm_judge(prompt: Any, first: Any, second: Any, criteria: str | None = None) -> str:
    """Return the verdict that is the last or the first line of the reply, even if that is a heading."""
    reply = (await ask_to_compare(prompt, first, second, criteria))["message"]["content"] or ""
    lines = reply.rpartition("</think>")[2].strip().splitlines()
    for line in lines[-1:] + lines[:1]:
        if match := _VERDICT.fullmatch(line):
            return _VERDICTS[match[1].lower()]
    raise ValueError(f"the model's reply is not A, B or tie: {reply!r:.80}")
