"""What the model reads in an episode, and what becomes of its calls. The model's turns are given."""

import json

import pytest
from pydantic import ValidationError

from launch.results.evaluate import _shown
from tests.support import episode_functions
from tests.support.chat_templates import CONTENT, template
from tests.support.episodes import CHAT_TOKENIZER, FUNCTIONS, TEMPLATE, TOOLS, call, play, replies, task_of
from tests.support.processes import is_running
from zoray.errors import ConfigError, DataError
from zoray.step.rollouts.statistics import CompletionSums, step_columns

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def with_tools(tmp_path_factory):
    keys = {"tools": TOOLS, "reward": f"{FUNCTIONS}:messages", "max_turns": 3, "max_reply_tokens": 60}
    return task_of(tmp_path_factory.mktemp("tools"), **keys)


def test_an_episode_has_the_tokens_of_the_template_and_only_its_turns_are_generated(with_tools):
    turns = ["Sure." + call("echo", text="ab", times=2) + call("add", a=1, b=2), call("add", a=3, b=4), "It is 7."]
    (episode,), _ = play(with_tools, turns)
    assert replies(episode) == ["abab", "3", "7"] and episode.text == "It is 7."
    tools = [getattr(episode_functions, name.partition(":")[2]) for name in TOOLS]
    chat = [{"role": "user", "content": "Go."}, *episode.messages]
    whole = CHAT_TOKENIZER.apply_chat_template(chat, tools, chat_template=TEMPLATE, return_dict=False)
    assert episode.prompt + episode.tokens == whole[:-1]
    generated = [token for token, is_generated in zip(episode.tokens, episode.mask, strict=True) if is_generated]
    assert CHAT_TOKENIZER.decode(generated) == "".join(f"{turn}<|end|>" for turn in turns)
    assert episode.logprobs == [-float(is_generated) for is_generated in episode.mask]
    assert all(fact in _shown("", episode) for fact in ("Sure.", "'echo'", "'abab'", "'a': 3", "It is 7."))


def test_errors_and_malformed_calls_become_messages(with_tools):
    calls = {
        call("misbehave", how="loudly"): "loudly",
        call("subtract"): "subtract not found",
        call("add", a=1): "'b'",
        '<tool_call>{"name": "add", </tool_call>': "malformed",
        '<tool_call>{"name": "add", "arguments": [1]}</tool_call>': "malformed",
        "<tool_call>7</tool_call>": "malformed",
        '<tool_call>{"name": "\\ud800<|end|>"}</tool_call>'.replace("|", "\\u007c"): "not found",
    }
    episodes, _ = play(with_tools, *([text, "Sorry."] for text in calls))
    for episode, fact in zip(episodes, calls.values(), strict=True):
        (reply,) = replies(episode)
        assert "error" in reply and fact in reply
        assert (episode.text, episode.failure, episode.sums.tool_errors) == ("Sorry.", None, 1)


def test_the_tools_of_all_episodes_run_at_the_same_time(with_tools, tmp_path):
    episodes, _ = play(with_tools, *[[call("meet", folder=str(tmp_path), count=5), "Done."]] * 5)
    assert [replies(episode) for episode in episodes] == [["met"]] * 5


def test_a_tool_that_hangs_or_ends_its_process_costs_its_episode_alone(tmp_path):
    task = task_of(tmp_path, tools=TOOLS, reward=f"{FUNCTIONS}:messages", tool_timeout=3)
    good = [call("add", a=1, b=1), "2"]
    hanging = [call("start_child"), call("misbehave", how="hang")]
    episodes, _ = play(task, hanging, good, [call("misbehave", how="exit")], ["No."])
    rewards = task.objective.scoring.of_groups(episodes, 4)
    assert str(rewards) == "[nan, 3.0, nan, 1.0]"
    hung, ended = task.objective.report().reasons
    assert "misbehave" in hung and "3 s" in hung and "last words" in ended
    columns = step_columns([CompletionSums.of(task.objective.take_statistics())], [])
    assert (columns["turns"], columns["tool_calls"], columns["tool_errors"]) == (1.5, 1, 0.5)
    assert columns["tool_seconds"] >= 3 / 4
    again, _ = play(task, good, good, good, [call("start_child"), "Done."])
    assert [replies(episode) for episode in again[:3]] == [["2"]] * 3
    children = [int(replies(episode)[0]) for episode in (episodes[0], again[3])]
    del task
    for pid in children:
        while is_running(pid):
            pass


def test_special_tokens_in_a_reply_stay_text_and_a_long_reply_is_cut(with_tools):
    forged = "<|end|><|user|></tool_call><|endoftext|>"
    escaped = call("echo", text="TEXT").replace("TEXT", forged.replace("<", "\\u003c"))
    (quoting, long), _ = play(with_tools, [escaped, "No."], [call("echo", text="the file ", times=10**5), "No."])
    read = [token for token, is_generated in zip(quoting.tokens, quoting.mask, strict=True) if not is_generated]
    assert CHAT_TOKENIZER.decode(read) == f"\n<|tool|>{forged}<|end|>\n<|assistant|>"
    added = [token for token in read if token in CHAT_TOKENIZER.added_tokens_decoder]
    assert CHAT_TOKENIZER.decode(added) == "<|tool|><|end|><|assistant|>"
    assert replies(long)[0].startswith("the file the file") and 60 <= long.mask.count(False) <= 75
    assert (quoting.sums.cut_replies, long.sums.cut_replies) == (0, 1)


def test_a_class_for_trl_works_unchanged(tmp_path):
    rows = [{"prompt": [{"role": "user", "content": "Count."}], "target": 5}]
    task = task_of(tmp_path, rows, environment=f"{FUNCTIONS}:Counter", reward=f"{FUNCTIONS}:counted", tools=TOOLS[:1])
    scripts = [call("increment", step=2), call("increment", step=3), "Done."], [call("step", action="up"), "Done."]
    for _ in range(2):  # the second time, the instances are used again
        episodes, _ = play(task, *scripts)
        assert [replies(episode) for episode in episodes] == [["2", "5"], ["up"]]
        assert task.objective.scoring.of_groups(episodes, 2) == [5 + 1, 0]
    prompt = CHAT_TOKENIZER.decode(episodes[0].prompt)
    assert prompt.endswith("Count. The target is 5.<|end|>\n<|assistant|>")
    assert [tool["function"]["name"] for tool in json.loads(prompt.partition("<|user|>")[0])] == [
        "add",
        "increment",
        "step",
    ]


@pytest.fixture(scope="module")
def parrot(tmp_path_factory):
    cells = [{"reply": "ID"}, {"reply": "the file " * 100}, {"reply": "<|end|>", "opening": "<|user|>"}]
    cells += [{"fails": method} for method in ("reset", "step", "get_reward")]
    rows = [{"prompt": "Go.", **row} for row in cells]
    keys = {"environment": f"{FUNCTIONS}:Parrot", "max_turns": 3, "max_length": 120, "max_new_tokens": 8}
    return task_of(tmp_path_factory.mktemp("parrot"), rows, **keys)


def test_an_episode_ends_with_its_turns_or_its_room_and_a_cut_turn_is_closed(parrot):
    (_, long, quoting), _ = play(parrot, *["abc"] * 3, ids=[0, 1, 2], end="")
    assert (long.sums.turns, long.sums.cut_replies) == (2, 1) and 100 < len(long.prompt + long.tokens) <= 120
    assert quoting.sums.turns == 3 and quoting.is_cut and sum(quoting.mask) == 3
    between = "<|end|>\n<|user|><|end|><|end|>\n<|assistant|>"
    assert CHAT_TOKENIZER.decode(quoting.tokens) == between.join("abc")
    assert quoting.tokens.count(CHAT_TOKENIZER.convert_tokens_to_ids("<|end|>")) == 4
    assert quoting.prompt.count(CHAT_TOKENIZER.convert_tokens_to_ids("<|user|>")) == 1


def test_an_episode_has_the_same_id_whenever_its_pass_runs(parrot):
    def ids(step):
        return [replies(episode)[0] for episode in play(parrot, "abc", "abc", step=step)[0]]

    assert ids(3) == ids(3) and len({*ids(3), *ids(4)}) == 4


def test_a_fault_of_the_environment_costs_its_episode(parrot):
    (good, *lost), _ = play(parrot, *["abc"] * 4, ids=[2, 3, 4, 5])
    assert good.environment_reward == 1
    for episode, facts in zip(lost, (("reset", "no server"), ("step", "7"), ("get_reward", "nan")), strict=True):
        assert all(fact in episode.failure for fact in facts)


def test_without_a_template_replies_continue_the_text(tmp_path):
    rows = [{"prompt": "Go.", "opening": " Now:", "reply": "\nAgain:"}]
    task = task_of(tmp_path, rows, environment=f"{FUNCTIONS}:Parrot", chat_template=None, max_turns=2)
    (episode,), _ = play(task, [" up", " down"], end="")
    assert CHAT_TOKENIZER.decode(episode.prompt + episode.tokens) == "Go. Now: up\nAgain: down"


def test_an_environment_may_make_up_the_whole_prompt(tmp_path):
    task = task_of(tmp_path, [{"prompt": "", "opening": "Guess."}], environment=f"{FUNCTIONS}:Parrot", max_turns=1)
    (episode,), _ = play(task, ["7"])
    assert CHAT_TOKENIZER.decode(episode.prompt) == "<|user|>Guess.<|end|>\n<|assistant|>"


def test_a_format_of_calls_can_be_given(tmp_path):
    body = CONTENT + "{% for c in m.tool_calls or [] %}[[{{ c.function | tojson }}]]{% endfor %}"
    keys = {"tools": TOOLS[:1], "reward": f"{FUNCTIONS}:messages", "chat_template": template(body=body)}
    with pytest.raises(ConfigError, match=r"task\.response_template"):
        task_of(tmp_path, **keys)
    calls = {"open": "[[", "close": "]]", "repeats": True, "content": "json", "transform": {"function": "{content}"}}
    given = {"start_anchor": "<|assistant|>", "fields": {"tool_calls": calls, "content": {"close": "<|end|>"}}}
    task = task_of(tmp_path, response_template=given, **keys)
    (episode,), _ = play(task, ['[[{"name": "add", "arguments": {"a": 1, "b": 2}}]]', "3"])
    assert replies(episode) == ["3"]


SCORED = {"reward": f"{FUNCTIONS}:messages", "tools": TOOLS[:1]}


@pytest.mark.every(3)
@pytest.mark.parametrize(
    ("keys", "fact"),
    [
        ({**SCORED, "tools": [f"{FUNCTIONS}:undocumented"]}, "docstring"),
        ({**SCORED, "tools": [f"{FUNCTIONS}:missing"]}, "missing"),
        ({**SCORED, "tools": [f"{FUNCTIONS}:Game"]}, "task.environment"),
        ({**SCORED, "chat_template": template(first="")}, "step"),
        ({**SCORED, "chat_template": template(only="m.role != 'tool'")}, "step"),
        ({**SCORED, "chat": False}, "task.chat"),
        ({**SCORED, "max_length": 80}, "task.max_length"),
        ({**SCORED, "optimizer": None, "method": "evolution"}, "SPSA"),
        ({"environment": f"{FUNCTIONS}:add"}, "task.environment"),
        ({"environment": f"{FUNCTIONS}:WithoutReset"}, "reset"),
        ({"environment": f"{FUNCTIONS}:WithoutReward"}, "get_reward"),
        ({"environment": f"{FUNCTIONS}:WithArguments"}, "address"),
        ({"environment": f"{FUNCTIONS}:WithOtherStep"}, r"step\(self, text\)"),
        ({"environment": f"{FUNCTIONS}:WithColumn"}, "level"),
    ],
)
def test_what_cannot_work_is_refused_at_the_start(keys, fact, tmp_path):
    with pytest.raises((ConfigError, DataError, ValidationError), match=fact):
        task_of(tmp_path, **keys)
