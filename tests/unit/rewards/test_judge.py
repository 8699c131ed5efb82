"""A judge: advantages from comparisons, with both estimators, and the judge that asks a server."""

import asyncio
import io
import itertools
import math
import os
import threading
import time
from contextlib import nullcontext
from email.utils import formatdate

import pytest
import torch
from pydantic import ValidationError
from safetensors.torch import load_file

import zoray
from launch.serving.serve import Served
from tests.support.episodes import TOOLS, call, play, task_of
from tests.support.judge_server import mock_server, use_server
from tests.support.local_run import LocalRun
from tests.support.paths import MODEL
from tests.support.policy_gradient import samples_of, start_with_rewards
from tests.support.prompts import opened
from tests.support.reward_tasks import JUDGES, ROWS, TASK, rewards_of
from tests.support.run_builder import build_run
from tests.support.serving import address_of
from zoray.errors import ConfigError
from zoray.generation.completion import Completion
from zoray.rewards import judge_server as _judge_server
from zoray.rewards import llm_judge
from zoray.step.engines.vllm_prober import VllmProber
from zoray.step.loading.load import load_model
from zoray.step.rollouts.groups import with_samples
from zoray.user_code.calls import call_all, describe
from zoray.user_code.moved import Unpickler

LORA = {"lora": {"r": 1, "target_modules": "all-linear"}}


def keys_of(judge, **keys):
    return {"reward": None, "judge": f"{JUDGES}:{judge}", **keys}


def judged(folder, judge, groups, rows=ROWS, **keys):
    """Return the reward of each text of some groups, or None, and the reasons for those."""
    _, task = opened(folder, rows, TASK | keys_of(judge, **keys), trainable=LORA)
    size = len(groups[0])
    batch = with_samples(task.batch(range(len(groups))), size, 0, 0)
    rewards = rewards_of(task, [text for group in groups for text in group], batch, size)
    return [None if math.isnan(reward) else reward for reward in rewards], task.objective.report().reasons


def sign(number):
    return (number > 0) - (number < 0)


@pytest.mark.slow
@pytest.mark.parametrize("judge", ["longer", "by_length"])
def test_the_reward_is_wins_less_losses_within_a_group(judge, tmp_path):
    groups = [["a", "bb", "bb", "cc", "dddd"], ["same"] * 5]
    assert judged(tmp_path, judge, groups) == ([-4, 0, 0, 0, 4, 0, 0, 0, 0, 0], [])
    assert judged(tmp_path, judge, [["a", "a", "a", "bb"]])[0] == [-1, -1, -1, 3]


@pytest.mark.slow
@pytest.mark.parametrize("judge", ["likes_the_first", "keeps_the_order"])
def test_a_liking_for_a_position_cancels(judge, tmp_path):
    assert judged(tmp_path, judge, [["a", "bb", "bb", "ccc"]])[0] == [0, 0, 0, 0]


@pytest.mark.slow
def test_a_judge_gets_its_groups_prompt_and_columns_and_adds_to_a_reward(tmp_path):
    rows = [{"prompt": "a", "wanted": "x"}, {"prompt": "b", "wanted": "y"}]
    rewards, _ = judged(tmp_path, "knows_the_row", [["ax", "by"]] * 2, rows, reward=f"{JUDGES}:length")
    assert rewards == [3, 1, 1, 3]


@pytest.mark.every(2)
@pytest.mark.slow
@pytest.mark.parametrize("judge", ["moody", "moody_async"])
def test_a_failed_call_costs_its_pair_in_both_orders(judge, tmp_path, monkeypatch):
    monkeypatch.setattr("zoray.user_code.rewards._GRACE_SECONDS", 0.5)
    groups = [["a", "raise"], ["a", "bb"], ["a", "exit"], ["a", "bb"], ["a", "hang"], ["a", "shy"], ["a", "bb"]]
    rewards, reasons = judged(tmp_path, judge, groups, reward_timeout=0.2)
    assert rewards == [None, None, -1, 1] * 2 + [None] * 4 + [-1, 1]
    assert len(reasons) == 4 and all(judge in reason for reason in reasons)


def test_the_other_pairs_of_a_group_still_count(tmp_path):
    assert judged(tmp_path, "moody", [["a", "raise", "bb"]])[0] == [-1, None, 1]


@pytest.mark.slow
def test_a_ranking_gets_whole_groups_also_when_it_is_retried(tmp_path):
    groups = [["a", "bb", "exit"], ["a", "bb", "ccc"], ["a", "bb", "slip"], ["a", "raise", "bb"], ["ccc", "bb", "a"]]
    rewards, reasons = judged(tmp_path, "ranks_groups_of_three", groups)
    assert rewards == [None] * 3 + [-2, 0, 2] + [None] * 6 + [2, 0, -2]
    assert not any("AssertionError" in reason for reason in reasons)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("judge", "words"),
    [
        ("an_index", "not 'first', 'second' or 'tie'"),
        ("scores", "not the indices"),
        ("takes_answers", "does not take the completions"),
        ("knows_the_row", "needs 'wanted'"),
        ("missing", "cannot be imported"),
    ],
)
def test_what_is_no_judge_is_refused(judge, words, tmp_path):
    with pytest.raises(ConfigError, match=words) as error:
        judged(tmp_path, judge, [["a", "bb"]])
    assert error.value.where == "task.judge"


@pytest.mark.slow
def test_a_judge_compares_whole_episodes_and_leaves_out_lost_ones(tmp_path):
    task = task_of(tmp_path, tools=TOOLS, judge=f"{JUDGES}:more_messages")
    episodes, _ = play(task, [call("add", a=1, b=2), "Three."], ["Three."], ["Four."])
    episodes[2].failure = "a tool hangs"
    *rewards, lost = task.objective.scoring.of_groups(episodes, 3)
    assert rewards == [1, -1] and math.isnan(lost)


def test_an_evaluation_needs_the_base_model(tmp_path):
    with pytest.raises(ValidationError, match="without its adapter"):
        opened(tmp_path, ROWS, TASK | keys_of("longer"), trainable="full")


@pytest.mark.slow
def test_advantages_are_wins_less_losses_and_the_evaluation_is_a_win_rate(tmp_path):
    run = start_with_rewards(tmp_path, keys_of("longer"), learning_rate=0.03)
    batch = run.batches.of_evaluation(0)
    scorer = run.task.objective
    assert -run.worker.evaluate(batch).loss == 0.5
    before = scorer.completions

    rollouts = samples_of(run, 0, run.task.batch([0]))
    lengths = list(map(len, scorer.completions))
    expected = [sum(sign(own - other) for other in lengths) for own in lengths]
    assert rollouts.rewards == expected and rollouts.rows.advantages.tolist() == list(filter(None, expected))

    next(run.steps())
    rate = -run.worker.evaluate(batch).loss
    outcomes = [sign(len(new) - len(old)) for new, old in zip(scorer.completions, before, strict=True)]
    assert any(outcomes) and rate == pytest.approx((sum(outcomes) / len(outcomes) + 1) / 2)
    assert -run.evaluate().loss == pytest.approx(rate)  # as `zoray eval` does it


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize("forwards", ["one", "by sign", "by row"])
def test_spsa_orders_the_two_sides_of_a_direction(forwards, tmp_path, monkeypatch):
    def slopes(task, batches):
        run = LocalRun(*opened(tmp_path, ROWS, TASK | task, trainable=LORA, method="evolution"))
        run.worker.replica.probers.checked.by_row = forwards != "by sign"
        return [probe.slope for probe in run.replica.run_pass(0, range(4), [run.task.batch(batches)] * 4, 0.25)]

    by_prompt = [slopes({"reward": f"{JUDGES}:length"}, [prompt]) for prompt in (0, 1)]
    if forwards == "by row":
        monkeypatch.setattr("zoray.model.forward.prober.if_it_fits", lambda *_: None)
        monkeypatch.setattr(
            "zoray.model.forward.prober.in_halves",
            lambda batch, work: [work({name: rows[at : at + 1] for name, rows in batch.items()}) for at in (0, 1)],
        )
    expected = [(sign(one) + sign(other)) / 2 / 0.25 for one, other in zip(*by_prompt, strict=True)]
    assert any(expected) and slopes(keys_of("longer"), [0, 1]) == expected


@pytest.mark.slow
def test_spsa_on_vllm_compares_with_an_adapter_of_zeros(tmp_path):
    class Server:
        folder = tmp_path
        loaded = staticmethod(nullcontext)

        def completions(self, adapters, rows, *_):
            tensors = [load_file(folder / "adapter_model.safetensors").values() for folder in adapters]
            sizes = [round(1000 * sum(float(tensor.norm()) for tensor in values)) for values in tensors]
            yield {row: Completion("x" * sizes[adapter], [7], [], False) for row, (adapter, _, _) in rows.items()}

    config, task = opened(tmp_path, ROWS, TASK | keys_of("longer"), trainable=LORA, method="evolution")
    engine = lambda *parts: VllmProber(*parts, Server())  # noqa: E731
    replica = zoray.Replica(load_model(config), objective=task.objective, engine=engine)
    digest = replica.digest()
    assert {abs(probe.slope) for probe in replica.run_pass(0, range(4), [task.batch([0, 1])] * 4, 0.25)} == {4}
    assert -replica.evaluate(task.eval_batch(0)).mean() == 1 and replica.digest() == digest


@pytest.mark.release
def test_subspace_adapters_get_their_bases_from_a_judge(tmp_path):
    run = LocalRun(*opened(tmp_path, ROWS, TASK | keys_of("longer"), trainable="subspace", method=None))
    assert -run.evaluate().loss == 0.5
    digest = run.replica.digest()
    next(run.steps())
    assert run.replica.digest() != digest and math.isfinite(run.evaluate().loss)


# The judge that asks a server


def ask(**columns):
    return asyncio.run(llm_judge([{"role": "user", "content": "Name a color."}], "red {0}", "seven", **columns))


def have_schema(requests):
    return ["response_format" in body for *_, body in requests]


def test_the_verdict_is_requested_as_an_enum(monkeypatch):
    in_parts = [{"type": "thinking", "thinking": "A"}, {"type": "text", "text": '{"verdict": "tie"}'}]
    with mock_server(monkeypatch, ['{"verdict": "B"}', in_parts, "A"]) as requests:
        assert [ask(), ask()] == ["second", "tie"]
        monkeypatch.setenv("ZORAY_JUDGE_OPTIONS", '{"response_format": null}')
        assert ask() == "first"
    assert have_schema(requests) == [True, True, False]
    schema = requests[0][2]["response_format"]["json_schema"]["schema"]
    assert schema["properties"]["verdict"]["enum"] == ["A", "B", "tie"]


@pytest.mark.parametrize("refusals", [[400], [500] * 3, [(422, {"input": {"temperature": 0}}), 422]])
def test_a_server_that_refuses_a_schema_gets_no_more(refusals, monkeypatch):
    with mock_server(monkeypatch, [*refusals, "A", "B"]) as requests:
        assert [ask(), ask()] == ["first", "second"]
    assert have_schema(requests) == [True] * len(refusals) + [False, False]
    assert requests[-1][2]["temperature"] == 0


def test_a_refused_prompt_does_not_end_structured_output(monkeypatch):
    with mock_server(monkeypatch, [400, 400, "A"]) as requests:
        with pytest.raises(RuntimeError, match="400"):
            ask()
        assert ask() == "first"
    assert have_schema(requests) == [True, False, True]


def test_a_schema_that_has_worked_stays_on(monkeypatch):
    with mock_server(monkeypatch, ["A", 500, 500, 500, "B"]) as requests:
        assert ask() == "first"
        with pytest.raises(RuntimeError, match="500"):
            ask()
        assert ask() == "second"
    assert all(have_schema(requests))


def test_no_verdict_counts_on_a_question_that_was_cut(monkeypatch):
    def read(body):
        tokens = min(1000, len(body["messages"][0]["content"].split()))
        return 200, {"choices": [{"message": {"content": "A"}}], "usage": {"prompt_tokens": tokens}}

    def judge(words):
        return asyncio.run(llm_judge("Why?", "well " * words, "no"))

    with mock_server(monkeypatch, read) as requests:
        assert [judge(words) for words in (5, 900, 800)] == ["first"] * 3
        assert [body.get("max_tokens") for *_, body in requests] == [None, None, 1, None]
        for words in (980, 9000):
            with pytest.raises(ValueError, match="OLLAMA_CONTEXT_LENGTH"):
                judge(words)


@pytest.mark.slow
def test_a_server_that_fails_under_load_gets_fewer_calls(monkeypatch):
    all_have_come = threading.Barrier(8)
    numbers = itertools.count()

    def answer(body):
        number = next(numbers)
        if number < 8:
            all_have_come.wait(30)
        most_open.append(len(_judge_server._loads[f"{os.environ['ZORAY_JUDGE_URL']}/chat/completions"]._company))
        return 500 if number < 8 or most_open[-1] > 1 else "A"

    most_open = []
    with mock_server(monkeypatch, answer) as requests:
        monkeypatch.setenv("ZORAY_JUDGE_MODEL", "only")
        assert call_all([lambda: llm_judge("a", "b", "c")] * 8) == ["first"] * 8
    assert max(most_open[8:]) <= 4 and all(have_schema(requests))


def test_a_server_without_a_model_is_refused(monkeypatch):
    with mock_server(monkeypatch, [], models=()), pytest.raises(ConfigError, match="no model"):
        ask()


@pytest.mark.parametrize(("content", "ending"), [('{"ver', "length"), (None, "stop")])
def test_one_word_is_requested_if_the_json_does_not_arrive(content, ending, monkeypatch):
    choice = {"message": {"content": content}, "finish_reason": ending}
    with mock_server(monkeypatch, [(200, {"choices": [choice]}), "B"]) as requests:
        assert ask() == "second"
    assert have_schema(requests) == [True, False]


def test_prose_gets_one_more_question(monkeypatch):
    prose = "The answer is B, and only Response A chose it."
    with mock_server(monkeypatch, [f"<think>Hm.</think>{prose}", "Verdict: A", prose, prose]) as requests:
        assert ask() == "first"
        with pytest.raises(ValueError, match="not A, B or tie"):
            ask()
    question, reply, again = requests[1][2]["messages"]
    assert "seven" in question["content"] and again["role"] == "user"
    assert reply == {"role": "assistant", "content": prose}


def test_the_judge_that_a_stored_run_has_pickled_loads():
    assert Unpickler(io.BytesIO(b"czoray._llm_judge\nllm_judge\n.")).load() is llm_judge


def test_a_busy_server_is_asked_again_and_the_key_stays_secret(monkeypatch):
    monkeypatch.setenv("ZORAY_JUDGE_API_KEY", "hunter2")
    with mock_server(monkeypatch, [429, 503, "A", 401]) as requests:
        assert ask(criteria="Prefer warm ones.") == "first"
        with pytest.raises(RuntimeError, match="401") as error:
            ask()
    assert "hunter2" not in str(error.value)
    path, key, body = requests[2]
    assert (path, key, body["model"]) == ("/v1/chat/completions", "Bearer hunter2", "only")
    question = body["messages"][0]["content"]
    places = [question.index(text) for text in ("Prefer warm ones.", "Name a color.", "red {0}", "seven")]
    assert places == sorted(places)


def test_a_reasoning_model_gets_no_temperature_and_the_users_options(monkeypatch):
    refusal = (400, {"error": {"message": "Unsupported value.", "param": "temperature"}})
    cut = (200, {"choices": [{"message": {"content": "A"}, "finish_reason": "length"}]})
    monkeypatch.setenv("ZORAY_JUDGE_OPTIONS", '{"reasoning_effort": "low"}')
    with mock_server(monkeypatch, [refusal, "B", cut]) as requests:
        assert ask() == "second"
        with pytest.raises(ValueError, match="finish_reason 'length'"):
            ask()
        monkeypatch.setenv("ZORAY_JUDGE_OPTIONS", "low")
        with pytest.raises(ConfigError, match="ZORAY_JUDGE_OPTIONS"):
            ask()
    fields = [(body.get("temperature", "none"), body["reasoning_effort"]) for *_, body in requests]
    assert fields == [(0, "low"), ("none", "low"), ("none", "low")]


def test_a_rate_limit_is_waited_out_for_as_long_as_the_server_asks(monkeypatch):
    waits = []
    sleep = asyncio.sleep
    replies = [*[(429, {}, "20")] * 4, (503, {}, formatdate(time.time() + 100, usegmt=True)), "A"]
    with mock_server(monkeypatch, [*replies, (429, {"code": "insufficient_quota"})]):
        monkeypatch.setattr("zoray.rewards.judge_server._BACKOFF", 0.25)
        monkeypatch.setattr(asyncio, "sleep", lambda seconds: (seconds and waits.append(seconds)) or sleep(0))
        assert ask() == "first"
        with pytest.raises(RuntimeError, match="quota"):
            ask()
    assert len(set(waits)) == 5 and all(20 <= wait <= 21 for wait in waits[:4]) and 50 < waits[4] <= 101


def test_a_timeout_says_what_the_judge_was_waiting_for(monkeypatch):
    limits = []
    timeout = asyncio.timeout
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: limits.append(timeout(seconds)) or limits[-1])
    sleep = asyncio.sleep
    monkeypatch.setattr(asyncio, "sleep", lambda seconds: (seconds and limits[0].reschedule(0)) or sleep(seconds))
    with mock_server(monkeypatch, [(429, {}, "100")]):
        (error,) = call_all([lambda: llm_judge("a", "b", "c")], 60.0)
    assert "429" in describe(error)


@pytest.mark.slow
def test_the_server_and_its_model_are_never_guessed(tmp_path, monkeypatch):
    with mock_server(monkeypatch, ["B"], models=("one", "other")) as requests:
        with pytest.raises(ConfigError, match="ZORAY_JUDGE_MODEL"):
            ask()
        monkeypatch.setenv("ZORAY_JUDGE_MODEL", "other")
        assert (ask(), requests[0][2]["model"]) == ("second", "other")
    monkeypatch.delenv("ZORAY_JUDGE_URL")
    _, task = opened(tmp_path, ROWS, TASK | {"reward": None, "judge": "zoray.rewards:llm_judge"}, trainable=LORA)
    with pytest.raises(ConfigError, match="ZORAY_JUDGE_URL"):
        rewards_of(task, "ab", task.batch([0, 0]), 2)


@pytest.mark.slow
def test_zoray_serve_can_be_the_judge(tmp_path, monkeypatch):
    served = Served("tiny", build_run(tmp_path, base=str(MODEL), max_steps=1, learning_rate=1e-6).output_dir)
    tokenizer = served._tokenizer
    # The tiny model cannot judge. Its prompt ends in the first response, and a rule replaces its head.
    first = "messages[0]['content'].split('<response_A>')[1].split()[0]"
    tokenizer.chat_template = f"{{{{ messages[0]['content'] }}}}\n{{{{ {first} }}}}"
    tokens = {text: tokenizer(text, add_special_tokens=False)["input_ids"][-1] for text in ("A", "B", "x", "y")}
    replies = {tokens["x"]: tokens["A"], tokens["y"]: tokens["B"]}

    def prefer_x(model, args, kwargs, output):
        kept = kwargs["logits_to_keep"]
        last_tokens = kwargs["input_ids"][0, slice(-kept, None) if isinstance(kept, int) else kept]
        for logits, token in zip(output.logits[0], last_tokens.tolist(), strict=True):
            logits[replies.get(token, tokenizer.eos_token_id)] = torch.finfo(logits.dtype).max / 2

    served.model.register_forward_hook(prefer_x, with_kwargs=True)
    with address_of(served) as url:
        use_server(monkeypatch, url)
        _, task = opened(tmp_path, ROWS, TASK | {"reward": None, "judge": "zoray.rewards:llm_judge"}, trainable=LORA)
        rewards = rewards_of(task, "yxy", task.batch([0] * 3), 3)
    assert not task.objective.report().reasons and rewards == [-1, 2, -1]
