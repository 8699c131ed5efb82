"""What `zoray.train` makes of its arguments, and what reads a stored run without running its code. No Ray starts."""

from __future__ import annotations

import functools
import json
import shutil
import subprocess
import sys
import threading
import typing
from importlib import import_module
from pathlib import Path
from typing import Literal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import zoray
import zoray.rewards
from launch._bucket_inputs import imported_files
from launch._program.arguments import as_arguments
from launch._program.child import Mailbox
from launch._program.rows import write_rows
from launch._stored_code import replaying
from launch.results.export import export
from launch.results.verify import verify
from launch.summary import stored_status
from zoray._core import pickles
from zoray._core.config.load import RunFile
from zoray._core.data.readers.columnar import class_names, read_parquet
from zoray._core.functions import import_function
from zoray._core.recipe import make_recipe
from zoray._core.runs import RunFolder
from zoray.errors import ConfigError, DataError

MODEL = Path(__file__).parents[1] / "model"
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
    return list(read_parquet(str(path), (), print))


@pytest.fixture
def own_module(tmp_path, monkeypatch):
    """`own_module(name, source)` imports a module as one beside the user's script."""
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.syspath_prepend(folder)

    def make(name, source):
        (folder / f"{name}.py").write_text(source)
        monkeypatch.setitem(sys.modules, name, None)  # so that it is removed after the test
        del sys.modules[name]
        return import_module(name)

    return make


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
def test_the_programs_own_modules_are_stored_with_the_run(own_module, tmp_path):
    own_module("late_helper", "FACTOR = 3")
    own_module("named_helper", "def one(completions): return 1")
    source = "LIMIT = 1\ndef score():\n    from late_helper import FACTOR\n    return FACTOR * LIMIT"
    module = own_module("my_scores", source)
    module.LIMIT = 5
    task = config_of(task={"prompts": ROWS, "reward": [module.score, "named_helper:one"]}).task
    assert task.reward == ["my_scores:score", "named_helper:one"]

    folder = Path(task.functions_dir)
    assert set(imported_files(folder, ["my_scores", "named_helper"])) == set(folder.iterdir())
    shutil.rmtree(tmp_path / "project")
    calls = f"f('my_scores:score', '', {str(folder)!r})(), f('named_helper:one', '', {str(folder)!r})([])"
    script = f"from zoray._core.functions import import_name as f; print({calls})"
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "15 1\n"


def test_what_cannot_be_pickled_is_refused_with_its_variable(own_module):
    module = own_module(
        "my_judge",
        "import threading\nclass Client:\n    def __init__(self): self.guard = threading.Lock()\n"
        "client = Client()\ndef ask(text): return score, client\n"
        "def score(completions): return [ask(c) for c in completions]",
    )
    settings = {"lock": threading.Lock()}
    for reward, variable in [(module.score, r"`client\.guard`"), (lambda: settings, r"`settings\['lock'\]`")]:
        with pytest.raises(ConfigError, match=variable) as raised:
            zoray.train(model=MODEL, task={"prompts": ROWS, "reward": reward})
        assert raised.value.where == "task.reward"
    assert not Path("runs").exists()


def test_a_model_in_memory_is_refused():
    with pytest.raises(ConfigError, match="save_pretrained"):
        zoray.train(model=lambda: None)


def test_a_pickle_that_is_damaged_or_of_another_python_is_refused(monkeypatch):
    task = config_of(task={"prompts": ROWS, "reward": lambda: 0}).task
    with monkeypatch.context() as patch, pytest.raises(ConfigError, match=f"stored by {pickles.PYTHON}"):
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

    folder = without_its_pickles(config_of(optimizer=Sign, learning_rate=1e-3, task={"kind": Own, "train": ROWS}))
    status = stored_status(folder)
    assert (status.state, status.progress.max_steps, status.progress.metric) == ("stopped", 2, Own.metric)
    assert zoray.open(folder.name).status().state == "stopped"
    for command in (functools.partial(verify, folder.name), functools.partial(export, folder.name, "to", None, False)):
        with pytest.raises(ConfigError, match="pickled:Sign and pickled:Own") as raised:
            command("runs")
        assert "--trust" in raised.value.advice
        with pytest.raises(ConfigError, match="cannot be loaded"):
            command("runs", trust=True)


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
from launch import _called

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
