"""What rewards, judges and environments get of a model that thinks, and of its tools. The model's turns are given."""

import copy
import json
from importlib.util import find_spec
from pathlib import Path

import pytest
from tokenizers import AddedToken
from transformers.utils import get_json_schema

from launch.results.evaluate import _shown
from tests.support.episodes import CHAT_TOKENIZER, TEMPLATE, call, play, replies, task_of
from tests.support.prompts import opened
from tests.support.thinking_functions import sample
from zoray.data.chat.calls import CallParser
from zoray.data.chat.completion import prompt_and_completion
from zoray.data.chat.messages import prompt_chat
from zoray.data.chat.parser import ReplyParser
from zoray.data.chat.renderer import Renderer, TemplateSource
from zoray.data.chat.template import ChatTemplate
from zoray.errors import ConfigError

pytestmark = pytest.mark.slow

FUNCTIONS = "tests.support.thinking_functions"
QUESTION = [{"role": "user", "content": "Go."}]
OPENING = TEMPLATE + "{% if add_generation_prompt %}<think>\n{% endif %}"

SPECIAL = {
    "gptoss": "<|return|> <|start|> <|end|> <|call|> <|channel|> <|message|> <|constrain|>",
    "llama3_1": "<|eot_id|> <|eom_id|> <|python_tag|> <|start_header_id|> <|end_header_id|>",
    "gemma4": "<turn|> <|turn> <|tool_response> <|tool_call> <tool_call|> <|channel> <channel|>",
    "glm": "<|user|> <|observation|> <|assistant|>",
    "laguna": "</assistant>",
    "deepseek": "<\uff5cend▁of▁sentence\uff5c>",
    "mistral": "</s> [INST] [/INST] [TOOL_CALLS] [ARGS] [THINK] [/THINK]",
    "": "<|im_end|> <|im_start|>",
}


def real(name):
    """Return a tokenizer with one of the chat templates that TRL ships."""
    tokenizer = copy.deepcopy(CHAT_TOKENIZER)
    tokens = next(tokens for family, tokens in SPECIAL.items() if name.startswith(family)).split()
    tokenizer.add_tokens([AddedToken(token, special=True) for token in tokens])
    tokenizer.eos_token = tokens[0]
    tokenizer.chat_template = (Path(find_spec("trl").origin).parent / f"chat_templates/{name}.jinja").read_text()
    return tokenizer


def recording(folder, tokenizer=CHAT_TOKENIZER, prompt=QUESTION, **keys):
    task = {"kind": "reward", "reward": f"{FUNCTIONS}:record", "max_length": 2048, **keys}
    rows = [{"prompt": prompt, "path": str(folder / "record.json")}]
    return opened(folder, rows, task, tokenizer, optimizer="adamw", method=None)[1]


def recorded(task, *scripts, end="<|end|>"):
    episodes, _ = play(task, *scripts, end=end)
    assert task.objective.scoring.rewards(episodes) == [0] * len(scripts)
    return json.loads(Path(episodes[0].cells["path"]).read_text())


@pytest.mark.parametrize(
    ("template", "turns"),
    [
        (
            TEMPLATE,
            {
                "<think>\nSix sevens.\n</think>\n\n42": ("Six sevens.", "42"),
                "<think>\n\n</think>\n\n42": ("", "42"),
                "\n<think>It is 42": ("It is 42", ""),
                "<think>a</think><think>b</think>42": ("ab", "42"),
                " 42": ("", " 42"),
                "<reasoning>a</reasoning>42": ("", "<reasoning>a</reasoning>42"),
            },
        ),
        (OPENING, {"Six sevens.\n</think>\n42": ("Six sevens.", "42"), "42": ("42", ""), "</think>42": ("", "42")}),
    ],
)
def test_a_reward_gets_the_answer_the_thought_and_the_whole_completion(template, turns, tmp_path):
    given = recorded(recording(tmp_path, chat_template=template), *([turn] for turn in turns))
    assert list(zip(given["thoughts"], given["answers"], strict=True)) == list(turns.values())
    assert given["completions"] == [[{"role": "assistant", "content": turn}] for turn in turns]


def test_channels_are_read_and_completions_are_as_trl_decodes_them(tmp_path):
    thought = "<|channel|>analysis<|message|>Easy."
    task = recording(tmp_path, real("gptoss"))
    turns = [f"{thought}<|end|><|start|>assistant<|channel|>final<|message|>12"], [thought]
    given = recorded(task, *turns, end="<|return|>")
    assert (given["answers"], given["thoughts"]) == (["12", ""], ["Easy."] * 2)
    assert given["completions"][0][0]["content"] == "analysisEasy.assistantfinal12"
    assert "'12'" in _shown("", task.objective.scoring.latest[0]) and "task.max_new_tokens" in task.warnings[0]


def test_a_tokenizers_response_template_parses_completions(tmp_path):
    tokenizer = copy.deepcopy(CHAT_TOKENIZER)
    fields = {"thinking": {"open": "<think>", "close": "</think>"}, "content": {"close": "<|end|>"}}
    tokenizer.response_template = {"defaults": {"role": "assistant"}, "start_anchor": "<|assistant|>", "fields": fields}
    given = recorded(recording(tmp_path, tokenizer, chat_template=OPENING), ["Hm.</think>42"])
    assert given["completions"] == [[{"role": "assistant", "thinking": "Hm.", "content": "42"}]]


def test_a_prompt_may_begin_the_thought(tmp_path):
    task = recording(tmp_path, prompt="Go. <think>", chat=False)
    assert recorded(task, ["a</think> 42"], ["42"], end="")["answers"] == ["42", ""]
    thoughts = ReplyParser(CHAT_TOKENIZER, "")
    assert thoughts.opened_by("me", "<think>Let me") and not thoughts.opened_by("Use <think> tags.<|assistant|>")


@pytest.mark.parametrize("name", ["qwen3", "qwen3_5_think", "qwen3_5_nothink"])
def test_thinking_is_as_the_template_has_it_in_training_and_in_serving(name, tmp_path):
    tokenizer = real(name)
    task = recording(tmp_path, tokenizer)
    expected = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, tokenize=False)
    assert tokenizer.decode(task.batch([0])["prompt_ids"][0]) == expected
    served = prompt_chat(QUESTION, {"chat_template_kwargs": task.prompting["chat_template_kwargs"]}, "")
    assert ChatTemplate(tokenizer, "").prompt(served) == expected
    assert any("task.max_new_tokens" in text for text in task.warnings) == ("</think>" not in expected)


def test_thinking_is_off_on_request(tmp_path):
    task = recording(tmp_path, real("qwen3"), chat_template_kwargs={"enable_thinking": False})
    assert "</think>" in task.generator.tokenizer.decode(task.batch([0])["prompt_ids"][0])
    assert not [text for text in task.warnings if "held-out" not in text]
    assert recorded(task, ["<think>a</think>b"], end="<|im_end|>")["answers"] == ["b"]


@pytest.mark.parametrize(("judge", "expected"), [("right_answer", [0, 0]), ("shorter_thought", [-1, 1])])
def test_a_judge_gets_answers_and_on_request_thoughts(judge, expected, tmp_path):
    task = task_of(tmp_path, judge=f"{FUNCTIONS}:{judge}")
    episodes, _ = play(task, ["<think>long</think>42"], ["42"])
    assert task.objective.scoring.of_groups(episodes, 2) == expected


def test_step_gets_the_answer_of_each_turn(tmp_path):
    task = recording(tmp_path, chat_template=OPENING, environment=f"{FUNCTIONS}:Listener", max_turns=4)
    (episode,), _ = play(task, ["a</think>b", "c", "</think>d", "e</think>f"])
    assert replies(episode) == ["a|b", "c|", "|d"] and episode.answer == "f"
    assert episode.transcript[0] == {"role": "assistant", "content": "b", "reasoning_content": "a"}
    assert episode.completion("")[0] == {"role": "assistant", "content": "a</think>b"}


def test_a_tools_list_reaches_rewards_as_a_list(tmp_path, caplog):
    task = recording(tmp_path, chat_template=TEMPLATE, tools=[f"{FUNCTIONS}:stock"], max_reply_tokens=40)
    calls = "".join(call("stock", kind=kind) for kind in ("rows", "tuple", "empty", "own", "dict", "lock"))
    (messages,) = recorded(task, [calls, "<think>So.</think>Done."])["completions"]
    *contents, lock = [message["content"] for message in messages[1:-1]]
    assert contents == [[["pear", 3]], "(1,)", [], ["Fruit(name='pear')"], "{'a': 1}"]
    assert isinstance(lock, str) and "stock" in caplog.text
    assert messages[-1] == {"role": "assistant", "reasoning_content": "So.", "content": "Done."}


def test_what_reset_returns_is_whole_and_a_cut_reply_names_its_key(tmp_path, caplog):
    rows = [{"prompt": "Go.", "opening": " the file" * 50, "reply": "the file " * 400}]
    keys = {"environment": "tests.support.episode_functions:Parrot", "max_turns": 2, "max_new_tokens": 8}
    for key, value in {"max_reply_tokens": 20, "max_length": 200}.items():
        caplog.clear()
        episodes, _ = play(task_of(tmp_path, rows, **keys, **{key: value}), "ab", "ab")
        assert episodes[0].observation == rows[0]["opening"]
        assert len(caplog.records) == 1 and f"task.{key}" in caplog.text


def parser(name):
    tokenizer = real(name)
    source = TemplateSource(tokenizer)
    schemas = [get_json_schema(sample)]
    renderer = Renderer(source, {"tools": schemas}, "")
    stops = tokenizer.convert_ids_to_tokens(ChatTemplate(tokenizer, "").stop_tokens)
    return CallParser(renderer, stops, schemas, None)


def functions(message):
    return [call["function"] for call in message.get("tool_calls", ())]


ARGUMENTS = {"text": "7", "count": 7, "flags": [True]}
FAMILIES = "qwen3 qwen3_5_think llama3_1 gptoss gemma4 glm4moe"


@pytest.mark.every(3)
@pytest.mark.parametrize(
    "name", [*FAMILIES.split(), "deepseekv3", "deepseekv3_v5", "lfm2_2_5_v3", "mistral_medium_3_5"]
)
def test_an_episode_runs_the_calls_that_a_real_template_writes(name, tmp_path, monkeypatch):
    tokenizer = real(name)
    if name.startswith("glm"):  # the model's generation_config.json has this stop token
        ends = {"eos_token_id": tokenizer.convert_tokens_to_ids("<|observation|>")}
        monkeypatch.setattr("zoray.data.prompting.base_generation", lambda config: ends)
    prompt = [{"role": "system", "content": "You have the tool sample."}, *QUESTION]
    task = recording(tmp_path, tokenizer, prompt=prompt, tools=[f"{FUNCTIONS}:sample"], max_length=4096, max_turns=2)
    calls = [{"id": "0" * 9, "type": "function", "function": {"name": "sample", "arguments": ARGUMENTS}}]
    turn = {"role": "assistant", "content": "", "tool_calls": calls}
    chat = prompt_chat(QUESTION, {"chat_template_kwargs": task.prompting["chat_template_kwargs"]}, "")
    dialogues = task.objective.player.tools.dialogues
    renderer = dialogues.renderer(chat.options)
    messages = [*QUESTION, turn]
    _, written = renderer.in_any_style(messages, lambda style: prompt_and_completion(style, messages))
    (episode,), _ = play(task, [written, "Done."], end="")
    assert replies(episode) == ["('7', 7, [True])"]


def test_llamas_thought_stays_in_the_content_for_rewards_and_not_for_judges(tmp_path):
    task = recording(tmp_path, real("llama3_1"), tools=[f"{FUNCTIONS}:sample"])
    turns = ['<think>a</think>{"name": "sample", "parameters": {"text": "b"}}', "<think>c</think>d"]
    (episode,), _ = play(task, turns, end="<|eot_id|>")
    assert [message["content"] for message in episode.completion("")[::2]] == ["<think>a</think>", turns[1]]
    assert [(each["reasoning_content"], each["content"]) for each in episode.transcript[::2]] == [("a", ""), ("c", "d")]


def test_glms_unfinished_thought_stays_in_the_content_without_the_prompts_tag():
    parse = parser("glm4_7")
    assert parse("Hm", opened="<think>") == {"role": "assistant", "content": "Hm"}
    assert parse("Hm</think>12<|user|>", opened="<think>") == {
        "role": "assistant",
        "reasoning_content": "Hm",
        "content": "12",
    }


def test_a_system_prompt_may_describe_the_tools_if_the_template_takes_none(tmp_path):
    keys = {"tokenizer": real("smollm2"), "tools": [f"{FUNCTIONS}:sample"]}
    with pytest.raises(ConfigError, match="system prompt"):
        recording(tmp_path, **keys)
    prompt = [{"role": "system", "content": "Call sample as <tool_call>[...]</tool_call>."}, *QUESTION]
    turn = '<tool_call>[{"name": "sample", "arguments": {"text": "a", "count": "7"}}]</tool_call>'
    (episode,), _ = play(recording(tmp_path, prompt=prompt, **keys), [turn, "Done."], end="<|im_end|>")
    assert replies(episode) == ["('a', 7, None)"] and episode.answer == "Done."


BODY = '{"text": "a"}'
META = '{\n  "type": "function",\n  "name": "sample",\n  "parameters": {\n    "text": "a"\n  }\n}'
ONE = f'{{"name": "sample", "arguments": {BODY}}}'
ANALYSIS = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant"
TURNS = {
    "llama3_1": {
        f"{META}<|eot_id|>": 1,
        f"<|python_tag|>{META}<|eom_id|>": 1,
        f"Sure.\n{META}; {META}<|eot_id|>": 2,
        f"<function=sample>{BODY}</function><|eot_id|>": 1,
        '{"name": "Alice", "age": 3}<|eot_id|>': 0,
        f"{META[:-2]}<|eot_id|>": None,
        f"```json\n{META}\n```<|eot_id|>": None,
        '<|python_tag|>search.call(query="a")<|eom_id|>': None,
    },
    "gptoss": {
        f"{ANALYSIS} to=functions.sample<|channel|>commentary json<|message|>{BODY}<|call|>": 1,
        f"{ANALYSIS}<|channel|>commentary to=functions.sample <|constrain|>json<|message|>{BODY}<|call|>": 1,
        f"<|channel|>analysis to=functions.sample<|message|>{BODY}<|call|>": 1,
        f"{ANALYSIS}<|channel|>final<|message|>12<|return|>": 0,
        f"{ANALYSIS}<|channel|>commentary to=sample<|message|>{BODY}<|call|>": None,
        "<|channel|>commentary to=functions.sample<|message|>{<|call|>": None,
    },
    "qwen3": {
        f"<tool_call>[{ONE}, {ONE}]</tool_call><|im_end|>": 2,
        f"<think>I could write <tool_call>{ONE}</tool_call>.</think>12<|im_end|>": 0,
        "<tool_call>[]</tool_call>None is needed.<|im_end|>": 0,
        f"{ONE}<|im_end|>": None,
        f"{ONE}</tool_call><|im_end|>": None,
        "<function=sample></function><|im_end|>": None,
    },
    "qwen3_coder": {f"<tool_call>{ONE}</tool_call><|im_end|>": None},
    "lfm2_2_5": {
        "<|tool_call_start|>[sample(text='a'), sample(text=\"a\")]<|tool_call_end|><|im_end|>": 2,
        "<|tool_call_start|>[sample('a')]<|tool_call_end|><|im_end|>": None,
    },
}
"""The number of calls in a turn, or None if it is malformed."""


@pytest.mark.parametrize("name", TURNS)
def test_the_makers_forms_are_calls_and_what_only_looks_like_one_is_malformed(name):
    parse = parser(name)
    for turn, count in TURNS[name].items():
        if count is None:
            with pytest.raises(ValueError):
                parse(turn)
        else:
            assert functions(parse(turn)) == [{"name": "sample", "arguments": {"text": "a"}}] * count, turn
