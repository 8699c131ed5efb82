"""What `zoray.train` makes of its arguments, and what reads a stored run without running its code. No Ray starts."""

from __future__ import annotations

import collections
import enum
import functools
import json
import shutil
import subprocess
import sys
import threading
import typing
from pathlib import Path
from typing import Literal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import zoray
import zoray.rewards
from launch.joining.code import find_code
from launch.program.arguments import as_arguments
from launch.program.child import Mailbox
from launch.program.rows import write_rows
from launch.results.export import export
from launch.results.verify import verify
from launch.stored.code import replaying
from launch.stored.summary import stored_status
from tests.support.paths import MODEL
from zoray.data.readers.columnar import class_names, read_columnar
from zoray.errors import ConfigError, DataError
from zoray.run.folder import RunFolder
from zoray.run_file.load import RunFile
from zoray.step.recipe import make_recipe
from zoray.user_code import pickles
from zoray.user_code.functions import import_function
from zoray.user_code.rewards import RewardProcess
from zoray.user_code.toolbox import EnvironmentCopy
from zoray.user_code.tools import ToolProcesses

ROWS = [{"prompt": f"Return the {word}", "number": number} for number, word in enumerate(["list", "name", "size"])]


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def config_of(file=None, base=None, inputs="inputs", **keys):
    keys = {"model": MODEL, "max_steps": 2, **keys}
    return RunFile(file, as_arguments(keys, base or {}, None, Path(inputs).absolute()).overrides).complete()


def stored_rewards(*functions):
    task = config_of(task={"prompts": ROWS, "reward": list(functions)}).task
    return task, [import_function(name, "task.reward", task.functions_dir)[0] for name in task.reward]


def rows_in(path):
    if path.suffix == ".jsonl":
        return [json.loads(line) for line in path.read_text().splitlines()]
    return list(read_columnar(str(path), (), print))


@pytest.mark.parametrize("form", [list, pd.DataFrame, pa.Table.from_pylist])
def test_rows_are_stored_as_parquet(form, tmp_path):
    path = write_rows(form(ROWS), tmp_path, "task.train")
    assert path.suffix == ".parquet" and rows_in(path) == ROWS


@pytest.mark.parametrize(
    "rows",
    [
        [{"a": 1}, {"a": 2, "b": "only here"}],
        [{"answer": 1}, {"answer": 1.5}],
        [{"answer": 1}, {"answer": "one"}],
        [{"arguments": {"city": "Rome"}}, {"arguments": {"x": 1}}],
        [{"number": 2**70}],
    ],
)
def test_rows_that_arrow_would_change_stay_as_they_are(rows, tmp_path):
    assert repr(rows_in(write_rows(rows, tmp_path, "task.train"))) == repr(rows)


def test_a_frame_keeps_its_nested_cells_and_has_null_for_missing_ones(tmp_path):
    frame = pd.DataFrame({"call": [{"a": 1}, {"b": 2}], "list": [np.arange(2), None], "x": [1.5, None]}, index=[7, 3])
    expected = [{"call": {"a": 1}, "list": [0, 1], "x": 1.5}, {"call": {"b": 2}, "list": None, "x": None}]
    assert rows_in(write_rows(frame, tmp_path, "task.train")) == expected


@pytest.mark.slow
def test_a_dataset_keeps_its_selection_its_classes_and_its_transform(tmp_path):
    import datasets

    features = datasets.Features(text=datasets.Value("string"), label=datasets.ClassLabel(names=["bad", "good"]))
    dataset = datasets.Dataset.from_dict({"text": ["a", "b", "c"], "label": [0, 1, 1]}, features).select([2, 0])
    path = write_rows(dataset, tmp_path, "task.train")
    assert rows_in(path) == list(dataset) and class_names(str(path), "label") == ["bad", "good"]
    upper = dataset.with_transform(lambda batch: {"text": [text.upper() for text in batch["text"]]})
    assert rows_in(write_rows(upper, tmp_path, "task.train")) == [{"text": "C"}, {"text": "A"}]
    calls = [{"arguments": {"city": "Rome"}}, {"arguments": {"x": 1}}]
    mixed = datasets.Dataset.from_list(calls, datasets.Features(arguments=datasets.Json()))
    assert rows_in(write_rows(mixed, tmp_path, "task.train")) == calls
    with pytest.raises(DataError, match="splits"):
        write_rows(datasets.DatasetDict(train=dataset), tmp_path, "task.train")


@pytest.mark.parametrize(
    ("data", "message"),
    [([], "no rows"), ([{"a": 1}, "b"], "row 2"), ([{"a": object()}], "row 1"), (iter(ROWS), "list"), ({}, "no data")],
)
def test_what_is_no_data_set_is_refused(data, message):
    with pytest.raises(DataError, match=message):
        zoray.train(model=MODEL, task={"train": data})
    assert not list(Path("cache/calls").iterdir()) and not Path("runs").exists()


@pytest.mark.parametrize(
    "keys",
    [
        {"privacy": {"epsilon": 3}, "task": {"train": ROWS}},
        {"privacy.epsilon": 3, "task": {"train": "a.jsonl", "eval": ["b.jsonl", ROWS]}},
        {"sites": {"north": {"train": ROWS}}},
    ],
)
def test_a_run_that_hides_its_data_stores_no_rows(keys):
    with pytest.raises(ConfigError, match="stores no rows"):
        as_arguments(keys, {}, None, Path("inputs"))
    assert not list(Path("inputs").iterdir())


def test_privacy_in_the_run_file_counts_too():
    Path("run.yaml").write_text("privacy.epsilon: 3\n")
    with pytest.raises(ConfigError, match="stores no rows"):
        zoray.train("run.yaml", task={"train": ROWS})


def test_keys_are_merged_into_the_sections_of_a_file():
    base = {
        "task": {"kind": "causal_lm", "train": "gone.jsonl", "text_column": "prompt"},
        "trainable": {"lora": {"r": 4, "lora_alpha": 3}},
        "optimizer": "adamw",
        "batch_size": {"0": 8, "5": 32},
    }
    Path("run.yaml").write_text(json.dumps(base))
    keys = {"task": {"train": ROWS}, "trainable": {"lora": {"r": np.int64(2)}}, "batch_size": {0: 4, 1: 8}}
    config = config_of("run.yaml", base, run_name="1.10", learning_rate=1e-5, **keys)
    assert (config.task.text_column, config.trainable.lora.r, config.trainable.lora.lora_alpha) == ("prompt", 2, 3)
    assert (config.scheduled_keys, config.run_name, config.learning_rate) == (
        {"batch_size": {0: 4, 1: 8}},
        "1.10",
        1e-5,
    )


@pytest.mark.parametrize("prompt", ["{prompt}", '"{prompt}": #\n\t\\ ', "{prompt} \U0001f600\x7f\x85\u2028 é"])
def test_a_text_arrives_as_it_was_given(prompt):
    assert config_of(task={"prompts": ROWS, "reward": zoray.rewards.exact, "prompt": prompt}).task.prompt == prompt


def test_a_librarys_objects_are_named_as_in_a_run_file():
    config = config_of(optimizer=zoray.AdamW, task={"prompts": ROWS, "reward": zoray.rewards.exact})
    assert (config.optimizer, config.task.reward, config.task.functions_dir) == ("adamw", "zoray.rewards:exact", None)


def test_stored_functions_keep_their_names_their_signatures_and_their_shared_variables():
    seen = []

    def note(word: Literal["a", "b"] = "a") -> None:
        """Note a word."""
        seen.append(word)

    task, (stored, count, power) = stored_rewards(note, lambda: len(seen), functools.partial(pow, 2))
    assert task.reward == ["pickled:note", "pickled:reward", "pickled:reward_2"]
    stored()
    assert (count(), seen, power(3)) == (1, [], 8)
    assert (stored.__name__, stored.__doc__) == ("note", "Note a word.")
    assert typing.get_type_hints(stored)["word"] == Literal["a", "b"]


@pytest.mark.slow
def test_the_programs_own_modules_are_copied_into_the_run(own_module, tmp_path, monkeypatch):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere/late_helper.py").write_text("FACTOR = 3")
    monkeypatch.syspath_prepend(tmp_path / "elsewhere")
    own_module("named_helper", "def one(completions): return 1")
    used = own_module("used_helper", "import threading\nLOCK = threading.Lock()\ndef two(): return LOCK and 2")
    module = own_module("my_scores", "def score():\n    from late_helper import FACTOR\n    return FACTOR * 5")
    task = config_of(task={"prompts": ROWS, "reward": [module.score, "named_helper:one", lambda: used.two()]}).task
    assert task.reward == ["my_scores:score", "named_helper:one", "pickled:reward"]

    folder = Path(task.functions_dir)
    shown_to_guests = find_code({"task": {"reward": task.reward, "functions_dir": str(folder)}}).files
    assert set(shown_to_guests) == {path.name for path in folder.iterdir()}
    shutil.rmtree(tmp_path / "project")
    calls = "f('my_scores:score')(), f('named_helper:one')([]), f('pickled:reward')()"
    script = f"from {import_function.__module__} import import_name\nf = lambda name: import_name(name, '', '{folder}')"
    assert subprocess.check_output([sys.executable, "-c", f"{script}\nprint({calls})"], text=True) == "15 1 2\n"


@pytest.mark.slow
def test_a_reward_of_a_module_may_have_a_process_pool(own_module):
    module = own_module(
        "my_pool",
        "import multiprocessing\ndef grade(text): return len(text)\ndef score(answers):\n"
        "    with multiprocessing.get_context('spawn').Pool(1) as pool: return pool.map(grade, answers)",
    )
    task = config_of(task={"prompts": ROWS, "reward": module.score}).task
    assert RewardProcess(task.reward, 60.0, task.functions_dir)({"answers": ["ab", "c"]}) == [2.0, 1.0]


@pytest.mark.slow
def test_a_reward_gets_the_state_of_an_environment_in_the_programs_own_classes(own_module):
    """The original of the module is on the path of their processes too."""
    module = own_module("my_state", "import dataclasses\n@dataclasses.dataclass\nclass Score:\n    points: int")
    Phase = enum.Enum("Phase", "PLAYING WON")
    clients = []

    class Game:
        def __init__(self, points):
            self.score = module.Score(points)
            self.visits = collections.defaultdict(lambda: 7)

        def reset(self):
            clients.append(threading.Lock())
            self.phase = Phase.WON
            self.move = Move()

    class Move:
        def is_by_the_reward(self):
            return clients == ["of the reward"]

    @functools.cache
    def triangle(number):
        return number and number + triangle(number - 1)

    def score(answers, environments):
        (game,) = environments
        clients.append("of the reward")
        own = sys.modules["my_state"]
        assert game.phase is Phase.WON and game.move.is_by_the_reward() and "inputs" in own.__spec__.origin
        return [(game.score == own.Score(3)) + game.visits["door"] + triangle(3)]

    keys = {"prompts": ROWS, "reward": score, "environment": functools.partial(Game, points=3)}
    task = config_of(optimizer="adamw", task=keys).task
    tools = ToolProcesses(task.toolbox, 60.0)
    assert tools({0: ("reset", ("id", 0, {}))})[0].failure is None
    _, attributes = tools({0: ("get_reward", (True,))})[0].result
    arguments = {"answers": ["a"], "environments": [EnvironmentCopy(task.toolbox, attributes)]}
    assert RewardProcess(task.reward, 60.0, task.functions_dir)(arguments) == [14.0]


def test_what_cannot_be_pickled_is_refused_with_its_variable():
    script = {"__name__": "__main__"}
    exec(
        "import threading\nclass Client:\n    def __init__(self): self.guard = threading.Lock()\n"
        "client = Client()\ndef ask(text): return score, client\n"
        "def score(completions): return [ask(c) for c in completions]",
        script,
    )
    settings = {"lock": threading.Lock()}
    for reward, variable in [(script["score"], r"`client\.guard`"), (lambda: settings, r"`settings\['lock'\]`")]:
        with pytest.raises(ConfigError, match=variable) as raised:
            zoray.train(model=MODEL, task={"prompts": ROWS, "reward": reward})
        assert raised.value.where == "task.reward"
    assert not Path("runs").exists()


def test_a_model_in_memory_is_refused():
    with pytest.raises(ConfigError, match="save_pretrained"):
        zoray.train(model=lambda: None)


def test_a_pickle_that_is_damaged_or_has_only_bytecode_of_another_python_is_refused(monkeypatch):
    task = config_of(task={"prompts": ROWS, "reward": eval("lambda: 0")}).task
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match=f"bytecode of {pickles.PYTHON}"):
        patch.setattr(pickles, "PYTHON", "cpython 4.0")
        import_function(task.reward, "task.reward", task.functions_dir)
    (file,) = Path(task.functions_dir).glob("*.pickle")
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(ConfigError, match="changed or cut short"):
        import_function(task.reward, "task.reward", task.functions_dir)


def without_its_pickles(config):
    """Make a run that has moved, and whose pickles fail if anything loads them."""
    folder = RunFolder.create(config, "run")
    folder.write_state({"state": "stopped", "text": "stopped"})
    Path("inputs").rename(folder.path / "inputs")
    for file in folder.path.rglob("*.pickle"):
        file.write_bytes(b"")
    return folder


def test_a_moved_run_finds_its_inputs_whatever_their_digest(tmp_path):
    config = config_of(task={"prompts": ROWS, "reward": lambda: 0})
    folder = RunFolder.create(config, "run")
    name = "inputs/code-" + "a1" * 8
    folder.write_config(
        config.model_copy(update={"task": config.task.model_copy(update={"functions_dir": f"/{name}"})})
    )
    (folder.path / name).mkdir(parents=True)
    assert folder.config().task.functions_dir == str(folder.path / name)


def test_a_summary_loads_no_stored_class_and_replay_only_with_trust():
    class Own(zoray.TaskSection):
        metric = zoray.Metric("points", -1)

    class Sign(zoray.SlopeOptimizer):
        def direction(self, gradient, moments, count):
            return gradient.sign()

    task = {"kind": Own, "train": ROWS, "max_length": 16}  # or the rows would be measured, and it reads none
    folder = without_its_pickles(config_of(optimizer=Sign, learning_rate=1e-3, task=task))
    status = stored_status(folder)
    assert (status.state, status.progress.max_steps, status.progress.metric) == ("stopped", 2, Own.metric)
    assert zoray.open(folder.name).status().state == "stopped"
    for command in (functools.partial(verify, folder.name), functools.partial(export, folder.name, "to", None, False)):
        with pytest.raises(ConfigError, match="pickled:Sign and pickled:Own") as raised:
            command("runs")
        assert "--trust" in raised.value.advice
        with pytest.raises(ConfigError, match="cannot be loaded"):
            command("runs", trust=True)


def test_nor_is_the_copied_module_of_a_class_imported_without_trust(own_module):
    source = "import zoray\nclass Sign(zoray.SlopeOptimizer):\n    def direction(self, gradient, moments, count): ..."
    task = {"train": ROWS, "kind": "causal_lm", "text_column": "prompt"}
    folder = without_its_pickles(config_of(optimizer=own_module("my_sign", source).Sign, learning_rate=1e-3, task=task))
    (copy,) = folder.path.rglob("my_sign.py")
    copy.write_text("raise SystemExit('it was imported')")
    assert stored_status(folder).state == "stopped"
    with pytest.raises(ConfigError, match="my_sign:Sign") as raised:
        verify(folder.name, "runs")
    assert "--trust" in raised.value.advice


def test_replay_loads_no_stored_loss():
    class Own(zoray.Loss):
        def compute(self, forward, batch):
            raise AssertionError

    task = {"train": ROWS, "kind": "causal_lm", "text_column": "prompt"}
    folder = without_its_pickles(config_of(optimizer="adamw", loss=Own, task=task))
    with replaying(folder.address, "runs", trust=False):
        assert folder.config().loss == "pickled:Own" and make_recipe(folder.config()).optimizer
    with pytest.raises(ConfigError, match="cannot be loaded"):
        folder.config()


@pytest.mark.slow
def test_a_wrong_key_raises_its_error_and_leaves_nothing():
    with pytest.raises(ConfigError, match="max_steps") as raised:
        zoray.train(model=MODEL, task={"train": ROWS}, max_step=3)
    assert "the call" in raised.value.where and not list(Path("cache/calls").iterdir())


HANGING_CHILD = """
import ctypes, os, subprocess, sys
from launch.program import called as _called

def hang(mailbox):
    subprocess.Popen(["sleep", "1000"])
    print("hangs", flush=True)
    while True:
        try:
            ctypes.PyDLL(None).sleep(1000)  # with the GIL
        except KeyboardInterrupt:
            print("is asked to stop", flush=True)

_called.STOP_TIMEOUT = 1.0
_called._FUNCTIONS["hang"] = hang
_called.main(*sys.argv[1:])
"""


@pytest.mark.slow
def test_a_child_that_hangs_ends_with_its_processes_when_the_program_is_killed():
    with Mailbox.new() as mailbox, subprocess.Popen(["sleep", "1000"]) as program:
        mailbox.put("call", ("hang", {}))
        command = [sys.executable, "-c", HANGING_CHILD, mailbox.path, str(program.pid)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as child:
            first = child.stdout.readline()
            program.kill()
            assert (first, child.stdout.read()) == ("hangs\n", "is asked to stop\n")  # all have closed the pipe
    assert not mailbox.path.exists()


def test_importing_zoray_takes_no_name_and_imports_nothing_heavy():
    script = (
        "import sys\nfrom zoray import ZorayError\nprint(sys.modules.keys() & {'ray', 'torch', 'launch', 'pydantic'})"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "set()\n"
    assert {"open", "train"} <= set(dir(zoray)) - set(zoray.__all__)
