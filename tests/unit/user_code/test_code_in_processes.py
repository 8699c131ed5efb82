"""Rewards, tools and environments behave in their processes as they would in the user's, or the run says so."""

from __future__ import annotations

import itertools
import textwrap

import pytest

from tests.support.prompts import opened
from tests.support.reward_tasks import rewards_of
from zoray.errors import ConfigError
from zoray.user_code.rewards import RewardProcess, rate
from zoray.user_code.toolbox import EnvironmentCopy, Toolbox
from zoray.user_code.tools import Call, ToolProcesses
from zoray.user_code.variables import Variables, unshared

_numbers = itertools.count()


@pytest.fixture
def written(tmp_path):
    """`written(source)` returns the name of a new module in `tmp_path`."""

    def write(source):
        name = f"own_code_{next(_numbers)}"
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(source))
        return name

    return write


def reset(processes, *seeds):
    outcomes = processes({row: ("reset", ("id", seed, {})) for row, seed in enumerate(seeds)})
    return [outcome.failure or outcome.result for outcome in outcomes.values()]


@pytest.mark.slow
def test_the_generators_of_a_module_follow_the_episode(written, tmp_path):
    module = written("""
        import random, numpy
        ONE, OTHER, ARRAYS, LEGACY = random.Random(0), random.Random(0), numpy.random.default_rng(0), numpy.random.RandomState(0)
        draw = random.Random(1).random
        def helper(): return OTHER.random()
        class Game:
            own = random.Random(2)
            def reset(self): return str([ONE.random(), helper(), ARRAYS.random(), LEGACY.rand(), draw(), self.own.random()])
        """)  # noqa: E501
    toolbox = Toolbox((), f"{module}:Game", str(tmp_path))
    one, other, again = map(eval, reset(ToolProcesses(toolbox, 60.0), 1, 2, 1))
    assert one == again and len({*one, *other}) == 12


def test_a_tool_has_the_thread_and_the_connection_of_its_module(written, tmp_path):
    module = written("""
        import asyncio, os, threading
        LOOP = asyncio.new_event_loop()
        threading.Thread(target=LOOP.run_forever, daemon=True).start()
        def ask(): return asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "reply"), LOOP).result()
        """)
    processes = ToolProcesses(Toolbox((f"{module}:ask",), None, str(tmp_path)), 20.0)
    reset(processes, 0)
    assert processes({0: ("call", ([Call("ask", {})],))})[0].result == [("reply", False, None)]


GAME = """
    import functools, threading
    class Game:
        guard = None
        moves = []
        def __init__(self, secret): self.secret = secret
        def reset(self):
            self.guard = threading.Lock()
            self.moves.append(1)
            return self.secret
        def guess(self): ...
        def get_reward(self): return 1
    class Maker:
        def __call__(self): return Game("seven")
    def local():
        class Own(Game): ...
        return Own("seven")
    partial, function, maker = functools.partial(local), lambda: Game("seven"), Maker()
    def score(environments): return [len(game.secret) + len(game.moves) for game in environments]
    def guarded(environments): return [getattr(game, "guard", None) is None for game in environments]
    def broken(): raise OSError("no server")
    def needy(secret): ...
    def nothing(): ...
    instance = Game("seven")
"""


@pytest.mark.slow
@pytest.mark.parametrize("factory", ["partial", "function", "maker"])
def test_any_callable_makes_environments_and_a_reward_gets_no_stale_attribute(factory, written, tmp_path):
    module = written(GAME)
    toolbox = Toolbox((), f"{module}:{factory}", str(tmp_path))
    assert list(toolbox.methods()) == ["guess"] and toolbox.has_reward
    processes = ToolProcesses(toolbox, 60.0)
    assert reset(processes, 0) == ["seven"]
    reward, attributes = processes({0: ("get_reward", (True,))})[0].result
    arguments = {"answers": ["a"], "environments": [EnvironmentCopy(toolbox, attributes)]}
    assert (reward, RewardProcess(f"{module}:score", 60.0, str(tmp_path))(arguments)) == (1, [6])
    assert "'guard' cannot be pickled" in RewardProcess(f"{module}:guarded", 60.0, str(tmp_path))(arguments)[0]


@pytest.mark.parametrize(
    ("factory", "words"), [("broken", "no server"), ("needy", "'secret'"), ("nothing", "reset"), ("instance", "class")]
)
def test_what_makes_no_environment_is_refused(factory, words, written, tmp_path):
    with pytest.raises(ConfigError, match=words):
        Toolbox((), f"{written(GAME)}:{factory}", str(tmp_path)).environment_class()


LOG = "class Log:\n def __init__(self): self.calls = []\n def add(self): self.calls.append(1)\n def size(self): return len(self.calls)\nL = Log()"  # noqa: E501


@pytest.mark.parametrize(
    ("source", "variable"),
    [
        ("X = []\ndef tool(): X.append(1)\ndef reward(): return len(X)", "X"),
        ("X = {}\ndef tool(key): X[key] = 1\ndef reward(): return [X.pop(key) for key in 'ab']", "X"),
        ("X = None\ndef tool():\n global X; X = 1\ndef reward(): return X", "X"),
        (f"{LOG}\ndef tool(): L.add()\ndef reward(): return L.size()", "Log.calls"),
        (f"{LOG}\ntool, reward = L.add, L.size", "Log.calls"),
        ("def make():\n x = []\n return lambda: x.append(1), lambda: len(x)\ntool, reward = make()", "x"),
        ("import itertools\nX = itertools.count()\ndef tool(): return next(X)", "X"),
        ("X = 0\ndef tool():\n global X; X += 1; return X", "X"),
        ("X = {'n': 0}\ndef tool():\n X['n'] += 1; return X['n']", "X"),
        ("X = [1, 2]\nclass tool:\n def reset(self): self.task = X.pop()", "X"),
        ("class tool:\n n = 0\n def reset(self): type(self).n += 1; return self.n", "tool.n"),
        # Python loads `self` in one instruction with the variable before it.
        (f"{LOG}\nLog.put = lambda self, n: [self.add() for _ in n]\ntool, reward = L.put, L.size", "Log.calls"),
        (f"{LOG}\ndef put(self, n): self.calls[0] = n\nLog.put = put\ntool, reward = L.put, L.size", "Log.calls"),
        ("X = [1]\ndef tool(a, b): return max(a, b, X.pop())", "X"),
        ("class tool:\n n = 0\n def step(self): self.n += 1; return self.n", None),
        ("class tool:\n deck = []\n def reset(self): self.deck = [1]\n def step(self): self.deck.pop()", None),
        ("X = 0\ndef tool():\n global X; X += 1", None),
        ("X = 0\nclass tool:\n def reset(self):\n  global X; X = 0\n def step(self):\n  global X; X += 1; X", None),
        ("X = {}\ndef get(): return X.setdefault(1, 2)\ndef tool(): get()\ndef reward(): get()", None),
        ("X = [1]\ndef tool(): return X[0]\ndef reward(): return X.index(1)", None),
    ],
)
def test_state_that_needs_one_process_is_named(source, variable):
    script = {}
    exec(source, script)
    warnings = unshared(Variables([script["tool"]]), {"reward": Variables([script.get("reward")])})
    assert [f"`{variable}`" in warning for warning in warnings] == [True] * bool(variable)


def test_an_async_reward_that_returns_one_number_still_gets_each_completion():
    async def bare(answers):
        return len(answers[0])

    async def listed(answers):
        return [len(answers[0])]

    async def picky(answers):
        return [1 / len(text) for text in answers]

    assert [rate(each, {"answers": ["a", "bb"]}, 5.0, awaits_batch=True) for each in (bare, listed)] == [[1, 2]] * 2
    assert rate(picky, {"answers": ["", "bb"]}, 5.0, awaits_batch=True)[1] == 0.5


REWARDS = """
    SEEN = []
    async def rank(completions, **rest): return [sorted(completions).index(text) for text in completions]
    def logs(completions, log_metric, **rest):
        log_metric("a", 1)
        rest["log_extra"]("b", completions)
        return [1] * len(completions)
    def optional(completions, **rest): return [rest.get("trainer_state") is None] * len(completions)
    def named(completions, trainer_state): ...
    def by_key(completions, **rest): return rest["trainer_state"].global_step
    def notes(completions): return [SEEN.append(text) or 0 for text in completions]
    def reads(completions): return [len(SEEN)] * len(completions)
"""


def task_of(tmp_path, module, *functions, **keys):
    task = {"kind": "reward", "reward": [f"{module}:{name}" for name in functions], "functions_dir": str(tmp_path)}
    return opened(tmp_path, [{"prompt": "Return the"}], task | {"max_new_tokens": 4, "max_length": 32}, **keys)[1]


@pytest.mark.slow
def test_an_async_reward_gets_whole_groups(written, tmp_path):
    task = task_of(tmp_path, written(REWARDS), "rank")
    assert rewards_of(task, "cab", task.batch([0] * 3), 3) == [2, 0, 1]


@pytest.mark.slow
def test_a_reward_gets_the_loggers_of_trl_and_the_run_says_what_is_lost(written, tmp_path):
    task = task_of(tmp_path, written(REWARDS), "logs", "optional", "notes", "reads")
    assert rewards_of(task, "a", task.batch([0]), 1) == [2]
    for word in ("log_metric", "log_extra", "trainer_state", "`SEEN`"):
        assert sum(word in warning for warning in task.warnings) == 1


@pytest.mark.slow
@pytest.mark.parametrize("function", ["named", "by_key"])
def test_a_reward_that_needs_the_state_of_trls_trainer_is_refused(function, written, tmp_path):
    with pytest.raises(ConfigError, match="TRL's trainer_state"):
        task_of(tmp_path, written(REWARDS), function)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "is_serial"),
    [
        ("[await one(text) for text in answers]", True),
        ("await in_turn(answers)", True),
        ("await asyncio.gather(*map(one, answers))", False),
        ("[await task for task in [asyncio.create_task(one(text)) for text in answers]]", False),
        ("await asyncio.sleep(0.001, list(map(len, answers)))", False),
    ],
)
def test_a_reward_that_awaits_in_a_loop_keeps_its_group_and_is_told_once(body, is_serial, written, tmp_path, caplog):
    module = written(f"""
        import asyncio
        async def one(text): return await asyncio.sleep(0.002 * len(text), len(text))
        async def in_turn(texts):
            scores = []
            for text in texts: scores.append(await asyncio.wait_for(one(text), 60))
            return scores
        async def score(answers):
            scores = {body}
            return [score / len(answers) for score in scores]
        """)
    process = RewardProcess(f"{module}:score", 60.0, str(tmp_path))
    process.awaits_batch = True
    for _ in range(2):
        assert process({"answers": ["a", "bb", "ccc", "dddd"]}) == [0.25, 0.5, 0.75, 1]
    assert caplog.text.count("asyncio.gather") == is_serial
