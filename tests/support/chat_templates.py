"""Small chat templates, each with one behavior of real ones."""

from __future__ import annotations

TOKENS = ["<|system|>", "<|user|>", "<|assistant|>", "<|tool|>", "<|end|>", "<|stop|>", "<|call|>"]

TOOLS = "{% if tools %}{{ tools | tojson }}{% endif %}"
THOUGHT = "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}"
CALLS = "{% for c in m.tool_calls or [] %}{{ c.function | tojson }}{% endfor %}"
CONTENT = "{{ m.content }}"
REPLY = "{{ m.content.split('</think>')[-1] }}"
ROLE = "<|{{ m.role }}|>"
LATER = "messages[loop.index:] | selectattr('role', 'eq', '{}') | list"
IS_LAST = "loop.last and m.role == 'assistant'"

ROLE_AND_COLON = (
    "{% for message in messages %}{{ message.role }}:\n{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)

ROLE_IN_BRACKETS = (
    "{% for m in messages %}[{{ m.role }}]\n{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}[assistant]\n{% endif %}"
)


def when(condition, then, otherwise=""):
    return "{% if " + condition + " %}" + then + "{% else %}" + otherwise + "{% endif %}"


def template(
    first=TOOLS, role=ROLE, thought=THOUGHT, body=CONTENT + CALLS, end="<|end|>", ask="<|assistant|>", last="", only="1"
):
    turn = when(only, role + thought + body + end)
    return first + "{% for m in messages %}" + turn + "{% endfor %}" + when("add_generation_prompt", ask, last)


SYSTEM = when("messages[0].role == 'system'", "{{ messages[0].content }} ")
SWITCH = "<|assistant|>" + when("enable_thinking is false", "<think></think>")
ANSWERED = "not loop.last and loop.nextitem.role == 'tool'"

TEMPLATES = {
    "plain": template(),
    "trims": template(body="{{ m.content | trim }}" + CALLS, end="<|end|>\n"),
    "trims the last turn": template(body=when("loop.last", "{{ m.content | trim }}", CONTENT) + CALLS),
    "prints the date": template(first="{{ strftime_now('%A %-d %B %Y, 100%%') }}" + TOOLS),
    "ends the prompt with a space": template(role="{{ m.role }}: ", ask="assistant: "),
    "ends the prompt with an empty line": template(role=ROLE + "\n\n", ask="<|assistant|>\n\n"),
    "ends the prompt with a letter": template(role=ROLE + " th", ask="<|assistant|> th"),
    "has no end token": template(end="\n"),
    "has no generation prompt": template(ask=""),
    "ends the chat with EOS": template(last="{{ eos_token }}"),
    "always asks": template(last="<|assistant|>"),
    "replaces the stop token": template(end=when(IS_LAST, "<|stop|>", "<|end|>")),
    "has channels": template(
        thought=when("m.reasoning_content", "inner {{ m.reasoning_content }}<|end|><|assistant|>"),
        end=when("m.tool_calls", "<|call|>", when(IS_LAST, "<|stop|>", "<|end|>")),
    ),
    "hides reasoning before a user": template(thought=when(LATER.format("user"), "", THOUGHT)),
    "hides reasoning before an answer": template(thought=when(LATER.format("assistant"), "", THOUGHT)),
    "strips all reasoning": template(thought="", body=REPLY + CALLS),
    "opens a thought, and strips it": template(thought="", body=REPLY + CALLS, ask="<|assistant|><think>\n"),
    "opens a thought": template(ask="<|assistant|><think>\n"),
    "closes the thought in the prompt": template(ask=SWITCH),
    "and in the last turn": template(thought=when(IS_LAST, "<think>{{ m.reasoning_content }}</think>"), ask=SWITCH),
    "obeys a keyword": template(ask="<|assistant|>" + when("'/brief' in messages[-1].content", "In short:")),
    "moves the tools": template(first="", role=when("m.role == 'user' and not " + LATER.format("user"), TOOLS) + ROLE),
    "moves the system prompt": template(
        role=ROLE + when("loop.last and m.role != 'assistant'", SYSTEM), only="m.role != 'system'"
    ),
    "repeats the system prompt at the end": template(last=SYSTEM + "<|end|>"),
    "puts a result into the call's turn": template(
        body=CALLS + when(ANSWERED, "<|tool|>{{ loop.nextitem.content }};") + CONTENT,
        end=when(f"m.tool_calls and not ({ANSWERED})", "<|tool|>", "<|end|>"),
        only="m.role != 'tool'",
    ),
}
