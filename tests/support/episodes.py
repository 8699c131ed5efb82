"""Episodes in which the model's turns follow a script."""

import copy
import json
from contextlib import nullcontext

from tokenizers import AddedToken

from tests.support.chat_templates import CONTENT, TOKENS, template
from tests.support.prompts import TOKENIZER, opened
from zoray.step.rollouts.groups import with_samples

FUNCTIONS = "tests.support.episode_functions"
TOOLS = [f"{FUNCTIONS}:{name}" for name in ("add", "echo", "misbehave", "meet", "start_child")]
CALLS = "{% for c in m.tool_calls or [] %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %}"
TEMPLATE = template(body=CONTENT + CALLS, end="<|end|>\n")

CHAT_TOKENIZER = copy.deepcopy(TOKENIZER)
CHAT_TOKENIZER.add_tokens([AddedToken(token, special=True) for token in TOKENS])
CHAT_TOKENIZER.add_tokens(["<tool_call>", "</tool_call>"])


def task_of(folder, rows=({"prompt": "Go."},), optimizer="adamw", method=None, **keys):
    task = {"kind": "reward", "chat_template": TEMPLATE, "max_length": 2048, **keys}
    return opened(folder, list(rows), task, CHAT_TOKENIZER, optimizer=optimizer, method=method)[1]


def call(name, **arguments):
    return f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"


def play(task, *scripts, ids=None, step=0, end="<|end|>"):
    """Return an episode for each list of turns, and the batch."""
    batch = task.batch(ids) if ids else task.batch([0])
    batch = with_samples(batch, 1 if ids else len(scripts), 0, step)
    remaining = [iter(script) for script in scripts]
    generator = task.objective.generator

    def turn(row):
        (tokens,) = generator.token_ids([next(remaining[row]) + end])
        return generator.completion(tokens, [-1.0] * len(tokens), generator.end_tokens)

    engine = nullcontext(lambda contexts: [{row: turn(row) for row in contexts}])
    return task.objective.player.play(batch, engine, f"{step}"), batch


def replies(episode):
    return [message["content"] for message in episode.messages if message["role"] != "assistant"]
