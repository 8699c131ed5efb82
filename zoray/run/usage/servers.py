"""What a model card says of Ollama and llama-server, which do not prompt an export as its chat template does."""

from __future__ import annotations

import json
import shlex
from typing import Any

from zoray.data.prompting import template_text
from zoray.ledger.header import Header
from zoray.schema import RunConfig

_OLLAMA = """**Ollama** replaces the chat template with one of its own, or with none. Its `Modelfile` must then give
what the template adds: a default system message as `SYSTEM`, and any other difference as `TEMPLATE`. Check the length
of a prompt, which is `usage.prompt_tokens` in a reply, against `tokenizer.apply_chat_template`."""

_VARIABLES = """**llama-server** uses the chat template, but defines some of its variables itself. Start it with:

    {options}"""

_DATE = "llama-server may put today's date into a prompt. Training had 26 July 2024."


def server_notes(config: RunConfig, header: Header, tokenizer: Any) -> list[str]:
    """Return the paragraphs for a run on chats, and none for any other."""
    prompting = header.get("prompting")
    if prompting is None:
        return []
    template = template_text(config, tokenizer)
    notes = ["## In other servers", _OLLAMA]
    if variables := {name: value for name, value in prompting["chat_template_kwargs"].items() if name in template}:
        options = ["--chat-template-kwargs", json.dumps(variables)]
        if "enable_thinking" in variables:
            options += ["--reasoning", "on" if variables["enable_thinking"] else "off"]
        notes.append(_VARIABLES.format(options=shlex.join(options)))
    return [*notes, _DATE] if "strftime_now" in template else notes
