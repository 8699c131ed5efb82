"""The glue of docs/reward.md, with the packages that it is for. `make test-environments` installs them.

Nothing here contacts another machine: the game has no word list, and the server has no web interface.
"""

import importlib.util
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import nullcontext

import psutil
import pytest
import yaml

from tests.support.chat_templates import ROLE_AND_COLON
from tests.support.commands import ZORAY, running_ray
from tests.support.episodes import replies, task_of
from tests.support.manual import DOCS, code_blocks, sections
from tests.support.paths import ROOT
from tests.support.tiny_models import make_model
from zoray.run.folder import RunFolder
from zoray.step.rollouts.groups import with_samples

pytestmark = pytest.mark.release

SAMPLES = 2
ROWS = [{"prompt": ""}] * 8

# `openenv init` without its `uv lock`, and then the server, with the limit of sessions that the page asks for.
SERVER = """
import pathlib, sys, uvicorn
from openenv.cli.__main__ import app

app(["init", "served"], standalone_mode=False)
file = pathlib.Path("served/server/app.py")
file.write_text(file.read_text().replace("max_concurrent_envs=1,", "max_concurrent_envs=16,"))
uvicorn.run("served.server.app:app", fd=int(sys.argv[1]), log_level="warning")
"""

# A random model earns nothing in these tasks. This gives it a gradient, and records what it has read.
SPY = """
import json

def length(prompts, answers):
    with open({file!r}, "a") as file:
        print(json.dumps(prompts), file=file)
    return [len(answer) / 100 for answer in answers]
"""


@pytest.fixture(scope="module", autouse=True)
def _packages():
    for name in ("openenv", "reasoning_gym", "textarena"):
        assert importlib.util.find_spec(name), f"{name} is missing: `make test-environments` installs it, and runs this"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """The process of an OpenEnv server, and its port. Connections wait in the socket until it has started."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        process = psutil.Popen(
            [sys.executable, "-c", SERVER, str(listener.fileno())],
            cwd=tmp_path_factory.mktemp("server"),
            env=os.environ | {"PATH": "", "ENABLE_WEB_INTERFACE": "false"},
            pass_fds=[listener.fileno()],
        )
    try:
        with socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"GET /health HTTP/1.0\r\n\r\n")
            assert b"200" in connection.recv(100)
        yield process, port
    finally:
        process.kill()
        process.wait()


@pytest.fixture(scope="module")
def folder(tmp_path_factory, server):
    """The reader's folder, with a module for each block of the page, named after its class."""
    folder = tmp_path_factory.mktemp("glue")
    for block in code_blocks(sections(DOCS / "reward.md")["Environments that others wrote"], "python"):
        assert len([line for line in block.splitlines() if line]) <= 10
        (name,) = re.findall(r"^class (\w+)", block, re.MULTILINE)
        (folder / f"glue_{name}.py").write_text(block.replace("127.0.0.1:8000", f"127.0.0.1:{server[1]}"))
    return folder


@pytest.fixture(scope="module")
def local_ray():
    with running_ray(cpus=2):
        yield


def wait_until_closed(server):
    """Wait until the server has no connection left. The test's timeout ends a wait in vain."""
    while any(connection.raddr for connection in server[0].net_connections("tcp")):
        time.sleep(0.05)


def played(folder, tmp_path, name, policy, **keys):
    """Return eight groups of episodes, whose turns a function makes of the text so far."""
    task = task_of(tmp_path, ROWS, environment=f"glue_{name}:{name}", functions_dir=str(folder), **keys)
    generator = task.objective.generator

    def turn(context):
        (tokens,) = generator.token_ids([policy(generator.tokenizer.decode(context.tokens)) + "<|end|>"])
        return generator.completion(tokens, [], generator.end_tokens)

    engine = nullcontext(lambda contexts: [{row: turn(context) for row, context in contexts.items()}])
    player = task.objective.player
    try:
        episodes = player.play(with_samples(task.batch(range(len(ROWS))), SAMPLES, 0, 0), engine, "0")
    finally:
        player.tools.processes.close()
    assert not any(episode.failure for episode in episodes)
    return episodes


def of_groups(values):
    """Return the one value of each group."""
    assert all(values[sample::SAMPLES] == values[::SAMPLES] for sample in range(SAMPLES))
    return values[::SAMPLES]


def test_a_right_sum_gets_the_full_reward(folder, tmp_path, caplog):
    def add(text):
        return f" {sum(int(term.replace(' ', '')) for term in re.findall(r'(?:- )?[0-9]+', text))}\n"

    episodes = played(folder, tmp_path, "Sums", add)
    assert {episode.environment_reward for episode in episodes} == {1}
    assert len(set(of_groups([episode.observation for episode in episodes]))) == len(ROWS)
    assert not caplog.records


def test_a_search_by_the_hints_wins_the_game(folder, tmp_path, caplog):
    def bisect(text):
        left = range(1, 21)
        for hint in re.findall(r"number is (higher|lower)", text):
            middle = len(left) // 2
            left = left[middle + 1 :] if hint == "higher" else left[:middle]
        return f"[{left[len(left) // 2]}]"

    episodes = played(folder, tmp_path, "Game", bisect)
    assert {episode.environment_reward for episode in episodes} == {1}
    assert len(set(of_groups([episode.text for episode in episodes]))) > 2
    assert all(re.fullmatch(r"[\w ]+ (higher|lower)\.", reply) for episode in episodes for reply in replies(episode))
    assert not caplog.records


def test_a_long_message_gets_the_servers_full_reward(folder, tmp_path, server, caplog):
    episodes = played(folder, tmp_path, "Echo", lambda text: "Ten letters.", max_turns=2)
    assert {(episode.environment_reward, *replies(episode)) for episode in episodes} == {(1, "Ten letters.")}
    assert not caplog.records
    wait_until_closed(server)


@pytest.mark.parametrize(
    ("name", "asked", "tasks", "turns"),
    [("Sums", "arithmetic", 6, 1), ("Game", "Guess", 1, 2), ("Echo", "ready", 1, 2)],
)
def test_it_trains_on_ray(name, asked, tasks, turns, folder, tmp_path, server, shared_ray):
    model = make_model("gpt2", tmp_path, vocab_size=2048, n_positions=512)
    for file in (ROOT / "tests" / "model").glob("tokenizer*"):
        shutil.copy(file, model)
    (model / "chat_template.jinja").write_text(ROLE_AND_COLON)
    shutil.copy(folder / f"glue_{name}.py", tmp_path)
    (tmp_path / "spy.py").write_text(SPY.format(file=str(tmp_path / "seen.jsonl")))
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    task = {"prompts": "rows.jsonl", "environment": f"glue_{name}:{name}", "reward": "spy:length", "samples": SAMPLES}
    task |= {"max_turns": 2, "max_new_tokens": 4, "max_length": 512}
    run = {"model": str(model), "task": task, "optimizer": "adamw", "batch_size": 2, "max_steps": 3, "replicas": 1}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(run))

    result = subprocess.run([*ZORAY, "train", "run.yaml"], cwd=tmp_path, capture_output=True, text=True)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    # A random model never ends its turn.
    assert all("cut at task.max_new_tokens" in warning for warning in re.findall("warning.*", output)), output
    (place,) = (tmp_path / "runs").iterdir()
    steps = list(RunFolder(place).rows("steps"))
    assert [(step["turns"], step["tool_errors"]) for step in steps] == [(turns, 0)] * 3
    assert all(step["gradient_rms"] > 0 for step in steps)
    calls = [json.loads(line) for line in (tmp_path / "seen.jsonl").read_text().splitlines()]
    prompts = {prompt for call in calls for prompt in of_groups(call)}
    assert len(prompts) == tasks and all(asked in prompt for prompt in prompts)
    wait_until_closed(server)
