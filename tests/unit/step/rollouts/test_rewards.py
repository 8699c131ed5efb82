"""Rewards: the functions that come along, functions that misbehave, and a task that learns from them."""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch
from pydantic import ValidationError

import zoray
from tests.support.given_completions import score_completions
from tests.support.prompts import TOKENIZER, opened
from tests.support.reward_functions import (
    Judge,
    ends,
    hangs,
    huge,
    noisy,
    not_a_number,
    one_fails,
    one_number,
    text,
    texts,
    too_few,
)
from tests.support.reward_tasks import FUNCTIONS, ROWS, TASK
from tests.support.sandbox import allow_code
from zoray import rewards
from zoray.errors import ConfigError, DataError, ModelError, RunError
from zoray.generation.completion import Completion
from zoray.schema import RunConfig
from zoray.step.engines.vllm_prober import VllmProber
from zoray.step.engines.vllm_server import VllmServer
from zoray.step.loading.load import load_model, make_batches
from zoray.step.loading.task import load_task
from zoray.user_code.rewards import RewardProcess, rate

SCHEMA = {"type": "object", "properties": {"age": {"type": "integer"}}, "required": ["age"]}


@pytest.mark.parametrize(
    ("function", "column", "answer", "reward"),
    [
        ("exact", "positive", "Positive.", 1.0),
        ("exact", ["yes", "yeah"], "Yeah", 1.0),
        ("exact", "positive", "It is positive.", 0.0),
        ("exact", "-5", "5", 0.0),
        ("exact", 42, "42.", 1.0),
        ("exact", [4, "four"], "Four", 1.0),
        ("exact", 42.0, "42", 1.0),
        ("exact", "3.5", "35", 0.0),
        ("exact", "-.5", "5", 0.0),
        ("exact", "1000", "1,000.", 1.0),
        ("exact", "+", "-", 0.0),
        ("exact", "A", "a.", 1.0),
        ("exact", "A", "", 0.0),
        ("overlap", "positive", "It is positive.", 0.5),
        ("overlap", 7, "7", 1.0),
        ("pattern", r"\d+ km", "12 km", 1.0),
        ("pattern", r"\d+ km", "about 12 km", 0.0),
        ("valid_json", SCHEMA, '{"age": 7}', 1.0),
        ("valid_json", SCHEMA, '{"age": "x"}', 1 / 3),
        ("valid_json", SCHEMA, 'So: {"age": 7} !', 10 / 16 / 2),
        ("valid_json", SCHEMA, "none at all {", 0.0),
        ("valid_json", json.dumps(SCHEMA), '{"age": 7}', 1.0),
    ],
)
def test_common_rewards(function: str, column: Any, answer: str, reward: float) -> None:
    assert getattr(rewards, function)([answer], [column]) == [pytest.approx(reward)]


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "reward"),
    [
        ("```python\ndef f(x):\n    return x + 1\n```\nThis adds 1.", 1.0),
        ("def f(x): return 2", 0.5),
        ("def f(x): return x + 1\nresult = f(1)\nprint(result)\nif __name__ == '__main__': input()", 1.0),
        ("Use ```f(1)```. Here it is: ```python\ndef f(x): return x + 1\n```\nIt adds 1.", 1.0),
        ("```bash\npip install x\n```\n```Python3\ndef f(x): return x + 1\n```", 1.0),
        ("print('passed 2')", 0.0),
        ("import os; os._exit(0)", 0.0),
        ("x = [0] * 10**10", 0.0),
        ("this is no code", 0.0),
    ],
)
def test_code_is_rated_by_its_tests(answer: str, reward: float, monkeypatch: pytest.MonkeyPatch) -> None:
    allow_code(monkeypatch)
    assert asyncio.run(rewards.tests([answer], [["assert f(1) == 2", "assert f(2) == 3"]])) == [reward]
    assert asyncio.run(rewards.tests([answer], ["assert f(1) == 2"])) == [float(reward > 0)]
    assert asyncio.run(rewards.tests([answer], ["['assert f(1) == 2', 'assert f(2) == 3']"])) == [reward]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "words"),
    [
        (text, "not a list of numbers"),
        (too_few, "too_few returns 1 .* 3 "),
        (one_number, "not a list of numbers"),
        (texts, "texts returns '0.5'"),
    ],
)
def test_a_function_that_returns_no_rewards_is_refused(function: Any, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        RewardProcess(f"{FUNCTIONS}:{function.__name__}", 30.0)({"answers": ["a", "b", "c"]})


@pytest.mark.every(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (not_a_number, ["it returned nan", "it returned None", 2.0]),
        (huge, [f"it returned {10**400}", 1.0, 2.0]),
        (one_fails, [1.0, "ZeroDivisionError: division by zero", 0.5]),
        (hangs, [f"{FUNCTIONS}:hangs takes longer than 0.5 s"] * 3),
        (ends, [f"{FUNCTIONS}:ends has ended its process"] * 3),
        (noisy, [1.0, 2.0, 3.0]),
    ],
)
def test_a_reward_that_fails_is_missing(function: Any, expected: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.user_code.rewards._GRACE_SECONDS", 10.0 if function is not hangs else 0.0)
    call = RewardProcess(f"{FUNCTIONS}:{function.__name__}", 0.5)
    for _ in range(2):  # the function can be called again
        assert call({"answers": ["a", "", "cc"], "prompts": ["p"] * 3}) == expected


@pytest.mark.slow
def test_a_function_that_is_edited_during_a_run_is_not_loaded_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its process may start late, or again, and other replicas have the old one."""
    module = tmp_path / "judging.py"
    module.write_text("def score(answers):\n    return [1] * len(answers)\n")
    monkeypatch.syspath_prepend(tmp_path)
    call = RewardProcess("judging:score", 30.0)
    assert call({"answers": ["a"]}) == [1.0]
    module.write_text("def score(answers):\n    return [22] * len(answers)\n")
    assert call({"answers": ["a"]}) == [1.0]
    call.close()
    with pytest.raises(RunError, match="judging:score was edited during the run"):
        call({"answers": ["a"]})
    assert RewardProcess("judging:score", 30.0).identity != call.identity


def test_async_functions_run_concurrently() -> None:
    all_began = asyncio.Barrier(20)

    async def waits_for_others(answers: list[str], prompts: list[str]) -> list[float]:
        await all_began.wait()
        return [float(prompts == ["p"] and len(answers) == 1)]

    columns = {"answers": ["a"] * 20, "prompts": ["p"] * 20, "more": [0] * 20}
    assert rate(waits_for_others, columns, 30.0) == [1.0] * 20
    assert rate(Judge(), {"answers": ["a"] * 3}, 30.0) == [1.0] * 3


def test_a_timeout_of_the_function_is_not_taken_for_its_limit() -> None:
    async def never(answers: list[str]) -> None:
        await asyncio.Event().wait()

    async def unreachable(answers: list[str]) -> None:
        raise TimeoutError("the judge cannot be reached")

    assert rate(never, {"answers": ["a"]}, 0.01) == ["it takes longer than 0.01 s"]
    assert rate(unreachable, {"answers": ["a"]}, 30.0) == ["TimeoutError: the judge cannot be reached"]


def test_async_functions_keep_what_belongs_to_their_event_loop() -> None:
    """As the open connections of an HTTP client do."""
    kept: list[asyncio.Future[None]] = []

    async def asks(answers: list[str]) -> list[float]:
        kept.append(asyncio.get_running_loop().create_future())
        kept[0].get_loop().call_soon(lambda: None)  # raises if the loop is closed
        return [1.0]

    assert [rate(asks, {"answers": ["a"]}, 5.0) for _ in range(2)] == [[1.0]] * 2


@pytest.mark.release
def test_a_model_learns_from_rewards_alone(tmp_path: Path) -> None:
    """Its completions get more different letters."""
    keys = {"max_steps": 5, "directions": 16, "directions_per_pass": 16, "per_direction_batch_size": 2}
    config, task = opened(tmp_path, ROWS, TASK, **keys, method="evolution", learning_rate=1e-2, epsilon=1e-2)
    replica = zoray.Replica(load_model(config), objective=task.objective)
    batches = make_batches(config, task, torch.nn.Module())
    commit = None
    mean_rewards = []
    for step in range(config.max_steps):
        probes = replica.run_pass(step, config.passes[0], batches.of_pass(step, 0), config.epsilon)
        commit = zoray.commit(step, probes, learning_rate=config.rate_at(step), method=config.method_rule, after=commit)
        replica.apply(commit)
        mean_rewards.append(-commit.loss)
    assert mean_rewards[-1] > mean_rewards[0] + 0.05
    report = task.objective.report()
    assert report.answers == 5 * 16 * 2 * 2 and report.failed == 0 and report.tokens > report.answers
    assert report.best[0] >= report.worst[0] and report.best[1]


@pytest.mark.slow
def test_a_completion_without_a_reward_says_nothing_of_its_direction(tmp_path: Path) -> None:
    _, task = opened(tmp_path, ROWS, TASK)
    batch = task.batch([0, 1, 0, 1, 2])
    rated = {"a": 1.0, "b": "it failed", "c": 0.0, "d": 0.5}
    task.objective.scoring.scorers[0].score = lambda groups: [rated[episode.text] for (episode,) in groups]
    losses = score_completions(task, ["a", "b", "c", "d", "b"], batch)
    assert losses.sums.tolist() == [-1.0, -0.5, 0.0, -0.5, 0.0] and losses.counts.tolist() == [1, 1, 1, 1, 0]
    assert task.objective.report().reasons == [f"{TASK['reward']}: it failed"]


@pytest.mark.slow
def test_completions_are_sampled_with_the_same_seeds_for_both_signs(tmp_path: Path) -> None:
    task = {**TASK, "temperature": 1.0, "samples": 3}
    config, loaded = opened(tmp_path, ROWS, task)
    model, batch = load_model(config), loaded.batch([0, 1])
    answers = loaded.objective.generator(model, batch)
    assert answers == loaded.objective.generator(model, batch) and len(set(answers)) > 3
    assert answers != loaded.objective.generator(model, loaded.batch([0, 1], step=1))


def test_a_column_that_the_function_does_not_get_is_named(tmp_path: Path) -> None:
    _, task = opened(tmp_path, [{"prompt": "a film", "answers": ["b"]}], TASK)
    assert sum("the column 'answers' of the data" in text for text in task.warnings) == 1


@pytest.mark.slow
def test_programs_wait_for_a_free_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    allow_code(monkeypatch)
    monkeypatch.setattr(rewards, "_program_slots", asyncio.Semaphore(1))
    running = list[int]()
    start = asyncio.create_subprocess_exec

    async def counted(*command: Any, **keys: Any) -> Any:
        process = await start(*command, **keys)
        running.append(sum(earlier.returncode is None for earlier in started) + 1)
        started.append(process)
        return process

    started = list[Any]()
    monkeypatch.setattr(asyncio, "create_subprocess_exec", counted)
    assert rate(rewards.tests, {"answers": ["x = 1"] * 4, "tests": [["assert x"]] * 4}, 60.0) == [1.0] * 4
    assert running == [1] * 4


@pytest.mark.slow
def test_a_stop_word_ends_a_completion(tmp_path: Path) -> None:
    config, task = opened(tmp_path, ROWS, TASK)
    model, batch = load_model(config), task.batch([0])
    (whole,) = task.objective.generator(model, batch)
    stop = whole.split()[2]
    _, stopped = opened(tmp_path, ROWS, {**TASK, "stop": [stop]})
    assert stopped.objective.generator(model, batch) == [whole.partition(stop)[0].strip()]
    assert stopped.objective.generator.tokens < task.objective.generator.tokens


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "task", "error", "words"),
    [
        (ROWS, {"reward": "nowhere:f"}, ConfigError, "cannot be imported"),
        (ROWS, {"reward": "zoray.rewards:exact"}, ConfigError, "needs 'answer'; there are .*columns prompt"),
        (ROWS, {"reward": f"{FUNCTIONS}:of_nothing"}, ConfigError, "(?s)of_nothing.*`completions`"),
        ([{"prompt": "word " * 50}], {}, DataError, "1 to 26"),
        ([{"prompt": [{"role": "user", "content": "Hi"}]}], {}, ModelError, "has no chat template"),
        (ROWS, {"reward": "exact"}, ValidationError, "does not name a function"),
        (ROWS, {"stop": [""]}, ValidationError, "at least 1 character"),
        (ROWS, {"samples": 2}, ValidationError, "all samples are the same"),
        (ROWS, {"engine": "vllm"}, ValidationError, "LoRA adapters"),
    ],
)
def test_bad_input(tmp_path: Path, rows: Any, task: Any, error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words):
        opened(tmp_path, rows, {**TASK, **task})


def test_held_out_prompts_need_the_columns_too(tmp_path: Path) -> None:
    (tmp_path / "eval.jsonl").write_text(json.dumps(ROWS[0]) + "\n")
    rows = [{**row, "answer": "yes"} for row in ROWS]
    with pytest.raises(ConfigError, match="needs 'answer'"):
        opened(tmp_path, rows, {**TASK, "reward": "zoray.rewards:exact", "eval": str(tmp_path / "eval.jsonl")})


@pytest.mark.slow
def test_prompts_may_be_named_so_and_are_put_into_a_chat_template(tmp_path: Path) -> None:
    (tmp_path / "p.jsonl").write_text(json.dumps({"prompt": "Hi"}))
    task = {**TASK, "prompts": str(tmp_path / "p.jsonl")}
    config = RunConfig.model_validate({"model": "m", "max_steps": 1, "task": task})
    assert (config.task.train, config.method) == (task["prompts"], "evolution")
    tokenizer = type(TOKENIZER).from_pretrained(TOKENIZER.name_or_path)
    tokenizer.chat_template = "{{ strftime_now('%d %m') + messages[0]['content'] }}"
    assert "26 07Hi" in tokenizer.decode(load_task(config, tokenizer).batch([0])["prompt_ids"][0])
    for word in ("Answer:", "Hi"):  # another template makes other prompts, though a machine keeps them
        tokenizer.chat_template = "{{ 'User: ' + messages[0]['content'] + ' WORD' }}".replace("WORD", word)
        batch = load_task(config, tokenizer).batch([0])
        assert tokenizer.decode(batch["prompt_ids"][0][batch["prompt_mask"][0] == 1]) == f"User: Hi {word}"


@pytest.mark.slow
def test_vllm_gets_an_adapter_for_each_direction_and_sign(tmp_path: Path) -> None:
    """A server that answers with the norm of its adapter stands for vLLM, which tests/integration runs."""
    from safetensors.torch import load_file

    class Server:
        folder = tmp_path
        loaded = staticmethod(nullcontext)

        def completions(self, adapters: Any, rows: Any, *_: Any) -> Any:
            sizes = [
                sum(float(x.norm()) for x in load_file(at / "adapter_model.safetensors").values()) for at in adapters
            ]
            yield {row: Completion(f"{sizes[adapter]:.6f}", [7], [], False) for row, (adapter, _, _) in rows.items()}

    config, task = opened(tmp_path, ROWS, TASK, trainable={"lora": {"r": 1}}, method="evolution")
    objective, model = task.objective, load_model(config)
    objective.scoring.scorers[0].score = lambda groups: [float(episode.text) for (episode,) in groups]
    replica = zoray.Replica(model, objective=objective, engine=lambda *parts: VllmProber(*parts, Server()))
    slopes = [probe.slope for probe in replica.run_pass(0, range(4), [task.batch([0, 1])] * 4, 1e-2)]
    assert len(set(slopes)) == 4 and objective.report().answers == 16
    sizes = [parameter.norm().item() for parameter in model.parameters() if parameter.requires_grad]
    assert -replica.evaluate(task.eval_batch(0)).mean() == pytest.approx(sum(sizes), abs=1e-4)


def test_an_adapter_never_has_the_name_of_an_earlier_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Or vLLM would answer from the beginnings of prompts that it keeps for the earlier one."""
    loaded = list[str]()

    def call(self: VllmServer, path: str, body: Any) -> str:
        loaded.extend([body["lora_name"]] if path == "/v1/load_lora_adapter" else [])
        return "{}"

    monkeypatch.setattr(VllmServer, "_call", call)
    server = VllmServer.__new__(VllmServer)
    server._names = count()
    for _ in range(2):
        with server.loaded([Path("0"), Path("1")]):
            pass
    assert len(loaded) == len(set(loaded)) == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("python", "words"),
    [
        (None, "python has no vLLM"),
        ("exit 1", "python has no vLLM"),
        ("[ $1 = -c ] || { echo ValueError: no room; exit 1; }", "vLLM does not start: ValueError: no room"),
    ],
)
def test_a_vllm_that_is_missing_or_does_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, python: str | None, words: str
) -> None:
    """A script stands for the Python that has vLLM."""
    config, _ = opened(tmp_path, ROWS, {**TASK, "engine": "vllm"}, trainable={"lora": {"r": 1}})
    monkeypatch.setenv("ZORAY_VLLM_PYTHON", str(script := tmp_path / "python"))
    if python is not None:
        script.write_text(f"#!/bin/sh\n{python}\n")
        script.chmod(0o755)
    with pytest.raises(ModelError, match=words):
        VllmServer(config, 2, 32)
