"""The tools and rewards of a turn that has ended run while other rows are sampled, and change no result."""

import json
import time
from contextlib import nullcontext
from itertools import count
from threading import Barrier

import pytest
import torch

from tests.support.episodes import task_of
from tests.support.local_run import LocalRun
from tests.support.overlap_functions import note, noted
from tests.support.processes import is_running
from tests.support.prompts import opened
from tests.support.reward_tasks import ROWS
from zoray.step.engines.vllm import VllmBesideTorch
from zoray.step.engines.vllm_server import VllmServer
from zoray.step.rollouts.groups import with_samples
from zoray.step.rollouts.scoring import Scoring

pytestmark = pytest.mark.slow

FUNCTIONS = "tests.support.overlap_functions"
NOTING = f"{FUNCTIONS}:Noting"


def until(condition):
    """Yield no turn until something has happened."""
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "it has not happened during sampling"
        time.sleep(0.005)
        yield {}


def start(folder, task, **keys):
    task = {"kind": "reward", "max_new_tokens": 12, "stop": ["e"], "samples": 2, "chat": False, **task}
    rows = [row | {"folder": str(folder)} for row in ROWS]
    return LocalRun(
        *opened(folder, rows, task, optimizer="adamw", method=None, batch_size=4, per_pass_batch_size=4, **keys)
    )


def forget_calls(folder):
    for path in folder.glob("*-*"):
        path.unlink()


def play(task, engine, rows, size=1):
    """Return the episodes and their rewards. `engine` yields the texts of turns."""
    generator = task.objective.generator
    scoring = task.objective.scoring

    def turn(text):
        (tokens,) = generator.token_ids([f"{text}<|end|>"])
        return generator.completion(tokens, [], generator.end_tokens)

    def turns(contexts):
        return ({row: turn(text) for row, text in texts.items()} for texts in engine(contexts))

    batch = with_samples(task.batch([0]), rows, 0, 0)
    episodes = task.objective.player.play(batch, nullcontext(turns), "0", on_end=scoring.early(size))
    return episodes, scoring.of_groups(episodes, size)


@pytest.mark.every(3)
@pytest.mark.parametrize(
    ("task", "event", "left"),
    [
        ({"environment": NOTING}, "step", 7),
        ({"reward": f"{FUNCTIONS}:of_one"}, "call", 7),
        ({"judge": f"{FUNCTIONS}:longer"}, "call", 3),
        ({"judge": f"{FUNCTIONS}:ranking"}, "call", 3),
    ],
)
def test_the_model_samples_on_while_the_users_code_runs(tmp_path, monkeypatch, task, event, left):
    run = start(tmp_path, task)
    with monkeypatch.context() as patched:
        patched.setattr(Scoring, "early", lambda *_: None)
        run.worker.run_pass(0, 0)  # the first call shows that a function takes one completion
        forget_calls(tmp_path)
        expected = run.worker.run_pass(1, 0)
    calls = noted(tmp_path, event)
    forget_calls(tmp_path)
    waits = []

    def wait_for_the_code(_, inputs):
        if not torch.is_grad_enabled() and inputs[0].numel() <= left:
            waits.append(list(until(lambda: noted(tmp_path, event))))

    with run.model.get_input_embeddings().register_forward_pre_hook(wait_for_the_code):
        result = run.worker.run_pass(1, 0)
    assert waits and noted(tmp_path, event) == calls
    assert (result.loss, result.sketches) == (expected.loss, expected.sketches)


@pytest.mark.parametrize("function", ["plain", "of_all"])
def test_a_function_of_many_completions_gets_its_pass_in_one_call(tmp_path, function):
    run = start(tmp_path, {"reward": f"{FUNCTIONS}:{function}"})
    for step in range(2):
        run.worker.run_pass(step, 0)
    assert noted(tmp_path, "call") == 2


def test_vllm_gets_a_whole_pass_at_once_and_tools_do_not_wait_for_its_last_row(tmp_path, monkeypatch):
    all_rows = Barrier(8, timeout=30)

    def call(self, path, body):
        if path == "/v1/completions" and all_rows.wait() == 0:
            list(until(lambda: noted(tmp_path, "reward") == 7))
        return json.dumps({"choices": [{"token_ids": [7], "logprobs": {"token_logprobs": [-1.0]}}]})

    def start_server(self):
        self._server = server = VllmServer.__new__(VllmServer)
        server._names = count()
        server.sampling = {}
        server.folder = tmp_path

    monkeypatch.setattr(VllmServer, "_call", call)
    monkeypatch.setattr(VllmBesideTorch, "start", start_server)
    run = start(tmp_path, {"environment": NOTING, "engine": "vllm"}, memory={"max_tokens": 1})
    assert run.worker.run_pass(0, 0).loss == -2 and noted(tmp_path, "reward") == 8


@pytest.fixture(scope="module")
def noting(tmp_path_factory):
    folder = tmp_path_factory.mktemp("noting")
    return folder, task_of(folder, [{"prompt": "Go.", "folder": str(folder)}], environment=NOTING)


def test_the_next_turns_begin_together_in_their_order_whichever_reply_comes_first(noting):
    folder, task = noting
    forget_calls(folder)
    rounds = []

    def engine(contexts):
        rounds.append(list(contexts))
        if len(rounds) > 1:
            yield dict.fromkeys(contexts, "done")
            return
        yield {0: "late", 2: "again", 3: "done"}
        yield from until(lambda: noted(folder, "reward"))
        note(folder, "go")
        yield {1: "again"}

    assert play(task, engine, 4)[1] == [3, 3, 3, 2] and rounds == [[0, 1, 2, 3], [0, 1, 2]]


def test_a_timeout_counts_from_an_episodes_own_call_however_long_the_others_sample(tmp_path):
    task = task_of(tmp_path, [{"prompt": "Go.", "folder": str(tmp_path)}], environment=NOTING, tool_timeout=3)

    def engine(contexts):
        yield {0: "done", 1: "slow", 2: "hang"}
        list(until(lambda: noted(tmp_path, "slept")))  # nothing is collected meanwhile
        yield {}
        pids = [int(path.name.split("-")[1]) for path in tmp_path.glob("step-*")]
        yield from until(lambda: sum(map(is_running, pids)) == 1)
        yield {3: "done"}

    episodes, rewards = play(task, engine, 4)
    assert rewards[::3] == [2, 2] and all("longer than 3 s" in episode.failure for episode in episodes[1:3])


def test_the_replies_of_a_batch_that_was_given_up_reach_no_other(noting):
    _, task = noting

    def runs_out_of_memory(contexts):
        yield {0: "again", 1: "again"}
        raise torch.OutOfMemoryError("no more")

    with pytest.raises(torch.OutOfMemoryError):
        play(task, runs_out_of_memory, 3)
    episodes, rewards = play(task, lambda contexts: [dict.fromkeys(contexts, "done")], 3)
    assert rewards == [2, 2, 2] and not any(episode.observation for episode in episodes)


def test_what_an_error_or_a_crash_costs_does_not_depend_on_the_order_of_ends(tmp_path):
    task = task_of(tmp_path, reward=f"{FUNCTIONS}:faulty")

    def rewards(texts, order):
        _, scored = play(task, lambda _: ({row: texts[row]} for row in order), len(texts))
        return [None if reward != reward else reward for reward in scored]

    assert rewards(["a", "bb"], [0, 1]) == [1, 2]
    assert rewards(["a", "raise", "ccc"], [2, 1, 0]) == [1, None, 3]
    assert rewards(["a", "exit", "ccc"], [2, 1, 0]) == rewards(["a", "exit", "ccc"], [0, 1, 2]) == [1, None, 3]


def test_an_async_call_that_blocks_beyond_its_timeout_costs_the_same_however_long_the_others_sample(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("zoray.user_code.rewards._GRACE_SECONDS", 0.5)
    task = task_of(
        tmp_path, [{"prompt": "Go.", "folder": str(tmp_path)}], reward=f"{FUNCTIONS}:blocking", reward_timeout=1
    )
    (scorer,) = task.objective.scoring.scorers
    scorer.process.takes_one = True
    scorer.process.awaits_batch = False

    def engine(contexts):
        yield {0: "wait"}
        yield {1: "block"}
        yield from until(lambda: noted(tmp_path, "slept"))
        yield {2: "done"}

    _, rewards = play(task, engine, 3)
    assert [None if reward != reward else reward for reward in rewards] == [1, None, 1]
