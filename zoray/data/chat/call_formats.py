"""The ways in which models write tool calls, as response templates of transformers, and what these cannot express."""

from __future__ import annotations

import ast
import json
import re
from typing import Any

from zoray.data.chat.turns import Message

_NAMED = {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}}
_WHOLE = {"type": "function", "function": "{content}"}

_THINK = {"open": "<think>", "close_pattern": r"</think>\s*", "content": "text"}

_RECIPIENT = r"to=functions\.(?P<name>[^\s<]+)"
_TO_MESSAGE = r"(?:[^<]|<\|constrain\|>)*<\|message\|>"


def _calls(opening: str, closing: str, content: str = "json", transform: Any = _NAMED, **arguments: Any) -> Message:
    field = {"open_pattern": opening, "close_pattern": closing, "content": content, "transform": transform}
    return {**field, "repeats": True, "content_args": arguments}


def response_templates(stop: str) -> list[dict[str, Any]]:
    """Return the templates of common models whose tokenizers have none. They parse a turn without its prompt.

    Args:
        stop: Pattern of the stop tokens.
    """
    content = {"close_pattern": rf"\s*{stop}", "content": "text"}
    usual: dict[str, Any] = {"reasoning_content": _THINK, "content": content}
    formats: list[dict[str, Any]] = [
        {  # Hermes, Qwen2.5, Qwen3; with a list, SmolLM2
            **usual,
            "content": {"close_pattern": stop, "content": "text", "content_args": {"strip": False}},
            "tool_calls": _calls(r"\n?<tool_call>", r"</tool_call>\s*", transform=_WHOLE),
        },
        {  # Qwen3.5, Qwen3-Coder, Nemotron 3
            **usual,
            "tool_calls": _calls(
                r"\s*<tool_call>\s*<function=(?P<name>[^>\n]+)>",
                r"</tool_call>\s*",
                "xml-inline",
                tag_pattern=r"<parameter=(?P<key>[^>\n]+)>\n?(?P<value>.*?)\n?</parameter>",
            ),
        },
        {  # GLM, Laguna. As in TRL, a thought that never ends stays in the content.
            **usual,
            "reasoning_content": {"open_pattern": r"<think>(?=[\s\S]*?</think>)", "close_pattern": r"</think>\s*"},
            "tool_calls": _calls(
                r"\s*<tool_call>\s*(?P<name>[\w.-]+)\s*",
                r"</tool_call>\s*",
                "xml-inline",
                tag_pattern=r"<arg_key>(?P<key>.*?)</arg_key>\s*<arg_value>(?P<value>.*?)</arg_value>",
            ),
        },
        {  # gpt-oss. Its template writes the recipient before the channel, and the model also after it.
            "thinking": {"open": "<|channel|>analysis<|message|>", "close": "<|end|>", "content": "text"},
            "content": {"open": "<|channel|>final<|message|>", "close_pattern": rf"{stop}|<\|end\|>"},
            "tool_calls": _calls(rf"{_RECIPIENT}\s*(?:<\|channel\|>)?{_TO_MESSAGE}", rf"{stop}|<\|(?:call|end)\|>"),
        },
        {  # Gemma 4
            "reasoning_content": {"open": "<|channel>thought", "close_pattern": r"<channel\|>\s*", "content": "text"},
            "content": content,
            "tool_calls": _calls(
                r"<\|tool_call>call:(?P<name>[\w.-]+)",
                r"<tool_call\|>\s*",
                unquoted_keys=True,
                string_delims=[['<|"|>'] * 2],
            ),
        },
        {  # DeepSeek-V3 and R1; without the type and the fence, V3.1
            **usual,
            "tool_calls": _calls(
                r"(?:<.tool▁calls▁begin.>)?<.tool▁call▁begin.>(?:function<.tool▁sep.>)?"
                r"(?P<name>[\w.-]+)(?:\s*```json|<.tool▁sep.>)",
                r"(?:```)?<.tool▁call▁end.>\s*(?:<.tool▁calls▁end.>)?",
            ),
        },
        {  # LFM2
            "thinking": _THINK,
            "content": content,
            "tool_calls": _calls(r"<\|tool_call_start\|>", r"<\|tool_call_end\|>\s*", "text", {"python": "{content}"}),
        },
        {  # Mistral
            "reasoning_content": {"open": "[THINK]", "close_pattern": r"\[/THINK\]\s*", "content": "text"},
            "content": content,
            "tool_calls": _calls(
                r"\[TOOL_CALLS\](?P<name>[\w.-]+)(?:\[CALL_ID\]\w+)?\[ARGS\]", rf"(?=\[TOOL_CALLS\])|{stop}"
            ),
        },
        {**usual, "tool_calls": _calls(r"\[TOOL_CALLS\]", stop, transform=_WHOLE)},  # older models of Mistral
    ]
    return [_template(fields) for fields in formats]


def without_calls(stop: str) -> dict[str, Any]:
    """Return the template for Llama 3, whose calls have no tags. `bare_calls` finds them in the content.

    As in TRL, a thought stays there too: Llama has no tags of its own for one, so they are the task's format.
    """
    return _template({"content": {"close_pattern": rf"\s*{stop}", "content": "text"}})


def typing_template() -> dict[str, Any]:
    """Return a template that reads a function as JSON, through which transformers gives its arguments their types."""
    return _template({"call": {"content": "json", "transform": _WHOLE}})


def _template(fields: dict[str, Any]) -> dict[str, Any]:
    return {"defaults": {"role": "assistant"}, "start_anchor": "assistant", "fields": fields}


_BARE = re.compile(r'<function=(?P<name>[\w.-]+)>\s*|(?=\{\s*"(?:type|name|parameters|function)"\s*:)')
_AROUND_BARE = re.compile(r"(?:\s|;|</function>|<\|eom_id\|>)*")
_KEYS = {"type", "id", "name", "parameters", "arguments"}


def bare_calls(content: str) -> tuple[str, list[Message]]:
    """Return the text before the calls with which a content ends, and their functions. Meta documents these forms."""
    content = content.replace("<|python_tag|>", "")
    for first in _BARE.finditer(content):
        functions: list[Message] = []
        found: re.Match[str] | None = first
        while found:
            try:
                value, end = json.JSONDecoder().raw_decode(content, found.end())
            except (ValueError, RecursionError):
                break
            function = {"name": found["name"], "arguments": value} if found["name"] else _bare_function(value)
            if function is None:
                break
            functions.append(function)
            gap = _AROUND_BARE.match(content, end)
            if gap is None or gap.end() == len(content):
                return content[: first.start()].strip(), functions
            found = _BARE.match(content, gap.end())
    return content, []


def _bare_function(value: Message) -> Message | None:
    function = value["function"] if isinstance(value.get("function"), dict) else value
    if "name" not in function or not function.keys() <= _KEYS:
        return None
    if function.keys().isdisjoint({"parameters", "arguments"}) and value.get("type") != "function":
        return None  # an answer in JSON may well have a name
    return {"name": function["name"], "arguments": function.get("parameters", function.get("arguments"))}


class _JsonConstants(ast.NodeTransformer):
    """Reads JSON's constants, which LFM2's template writes within the values of arguments."""

    def visit_Name(self, node: ast.Name) -> ast.AST:
        constants = {"true": True, "false": False, "null": None}
        return ast.Constant(constants[node.id]) if node.id in constants else node


def python_calls(text: str) -> list[Message]:
    """Return the functions of calls such as `[add(a=1, b=2)]`. It raises various errors for other texts."""
    # Some templates write the line breaks of a string as they are.
    tree = ast.parse(re.sub(r"'(?:[^'\\]|\\.)*'|\"(?:[^\"\\]|\\.)*\"", _in_one_line, text.strip()), mode="eval").body
    functions: list[Message] = []
    for call in tree.elts if isinstance(tree, ast.List) else [tree]:
        if not isinstance(call, ast.Call) or call.args or not all(keyword.arg for keyword in call.keywords):
            raise ValueError("it is no call with keyword arguments")
        arguments = {each.arg: ast.literal_eval(_JsonConstants().visit(each.value)) for each in call.keywords}
        functions.append({"name": ast.unparse(call.func), "arguments": arguments})
    return functions


def _in_one_line(string: re.Match[str]) -> str:
    return string[0].replace("\n", "\\n")
