"""A run has the modules of `zoray.train`'s program as that program had them."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from launch.joining.code import find_code
from launch.program.arguments import as_arguments
from zoray.errors import ConfigError
from zoray.user_code.copies import keep_code
from zoray.user_code.functions import import_name
from zoray.user_code.rewards import RewardProcess

pytestmark = pytest.mark.usefixtures("without_earlier_copies")


SCORES = """
import dataclasses, enum, functools, json, pathlib, threading, typing

LIMIT = 1
TABLE = {"a": 1}
UNUSED = "a secret"
MISSING = object()
LOCK = threading.Lock()
WORDS = json.loads((pathlib.Path(__file__).parent / "words.json").read_text())
COUNT = len(WORDS)

@dataclasses.dataclass
class Config:
    x: int = COUNT
    words: list = dataclasses.field(default_factory=list)

class Level(enum.Enum):
    LOW = 1
    def scaled(self): return self.value * LIMIT

class Pair(typing.NamedTuple):
    a: int
    def total(self): return self.a + LIMIT

class Base:
    bonus = 1
    def get(self): return self.bonus

class Scorer(Base):
    def get(self): return super().get()
    @classmethod
    def made(cls): return cls()
    @functools.cached_property
    def limit(self): return LIMIT

class Client:
    def __init__(self):
        self.lock = threading.Lock()
        self.retries = 1

CONFIG = Config()
CLIENT = Client()

def setup(value):
    global LATE
    LATE = value

def limited(function):
    lock = threading.Lock()
    @functools.wraps(function)
    def call():
        with lock: return function()
    return call

def helper(): return 1
def with_default(table=TABLE, mark=MISSING): return table["a"] * (mark is MISSING)
@functools.cache
def cached(): return LIMIT
@limited
def locked(): return LIMIT
def counted():
    global LIMIT
    LIMIT += 1
def score(answers): return [{}] * len(answers)
"""


def stored(tmp_path, reward):
    overrides = as_arguments({"task": {"reward": reward}}, {}, None, tmp_path / "inputs").overrides
    keys = {key: value.strip('"') for key, _, value in (text.partition("=") for text in overrides)}
    shutil.rmtree(tmp_path / "project")
    task = {"reward": keys["task.reward"], "functions_dir": keys["task.functions_dir"]}
    return task["reward"], str(keep_code(find_code({"task": task}).files))  # as a guest has it


def scores(own_module, tmp_path, expression):
    (tmp_path / "project/words.json").write_text('["a", "b", "c"]')
    return own_module("my_scores", SCORES.replace("[{}]", f"[{expression}]"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "expression", "reward"),
    [
        ("m.LIMIT = 5", "LOCK and LIMIT", 5),
        ("m.CONFIG.x = 5", "CONFIG.x", 5),
        ("m.TABLE.update(a=5)", "TABLE['a'] + with_default()", 10),
        ("m.setup(5)", "LATE", 5),
        ("m.Base.bonus = 5", "Scorer.made().get()", 5),
        ("m.Base.get = lambda self: 5", "Scorer().get()", 5),
        ("m.helper = lambda: 5", "helper()", 5),
        ("old = m.helper; m.helper = m.functools.wraps(old)(lambda: old() + 4)", "helper()", 5),
        ("m.LIMIT = 5", "cached()", 5),
        ("m.LIMIT = 5", "locked()", 5),
        ("m.LIMIT = 5", "Level.LOW.scaled() + Pair(1).total() + Scorer().limit", 16),
        ("m.LIMIT = 5", "counted() or LIMIT", 6),
        ("m.CLIENT.retries = 5", "CLIENT.retries", 5),
        ("", "len(WORDS) + Config().x + isinstance(CONFIG, Config)", 7),
    ],
)
@pytest.mark.filterwarnings("error")
def test_a_function_has_the_state_of_its_module(change, expression, reward, own_module, tmp_path):
    module = scores(own_module, tmp_path, expression)
    exec(change, {"m": module, "__name__": "__main__"})
    name, folder = stored(tmp_path, module.score)
    assert import_name(name, "", folder)(["a"]) == [reward]
    assert not any(b"a secret" in file.read_bytes() for file in Path(folder).glob("*.pickle"))


def test_the_script_and_its_modules_share_their_variables(own_module, tmp_path):
    module = scores(own_module, tmp_path, "TABLE['a']")
    module.LIMIT = 5
    table = module.TABLE
    name, folder = stored(tmp_path, lambda: table.update(a=2) or module.score("a")[0] * module.LIMIT)
    assert import_name(name, "", folder)() == 10


def test_a_variable_that_cannot_be_stored_is_named(own_module, tmp_path):
    module = own_module("my_source", "ROWS = (n for n in [1, 2])\ndef score(): return next(ROWS)")
    with pytest.warns(UserWarning, match=r"my_source\.ROWS"):
        name, folder = stored(tmp_path, module.score)
    assert import_name(name, "", folder)() == 1


def test_a_function_may_open_a_file_beside_its_module_where_that_is(own_module, tmp_path):
    module = own_module("my_reader", "def score(): return open(__file__ + '.txt').read()")
    Path(f"{module.__file__}.txt").write_text("here")
    overrides = as_arguments({"task": {"reward": module.score}}, {}, None, tmp_path / "inputs").overrides
    assert import_name("my_reader:score", "", overrides[-1].partition("=")[2].strip('"'))() == "here"


@pytest.mark.slow
def test_the_workers_of_a_pool_have_the_state_of_a_package(own_module, tmp_path):
    (tmp_path / "project/my_package").mkdir()
    (tmp_path / "project/my_package/__init__.py").write_text("from .settings import Settings")
    (tmp_path / "project/my_package/settings.py").write_text("FACTOR = 1\nclass Settings: bonus = 0")
    source = """
    import multiprocessing, my_package.settings
    def grade(text, times=1): return len(text) * my_package.settings.FACTOR + my_package.Settings.bonus
    def score(answers):
        with multiprocessing.get_context("spawn").Pool(1) as pool: return pool.map(grade, answers)
    """
    module = own_module("my_graders", textwrap.dedent(source))
    module.my_package.settings.FACTOR = 10
    module.my_package.Settings.bonus = 1
    name, folder = stored(tmp_path, module.score)
    assert RewardProcess(name, 60.0, folder)({"answers": ["ab", "c"]}) == [21.0, 11.0]


@pytest.mark.slow
def test_the_import_of_a_module_may_start_the_run(own_module, tmp_path):
    source = f"""
    import pathlib
    from launch.program.arguments import as_arguments
    class Points: each = 4
    def score(): return Points.each
    KEYS = as_arguments({{"task": {{"reward": score}}}}, {{}}, None, pathlib.Path("{tmp_path}/inputs")).overrides
    """
    folder = own_module("my_experiment", textwrap.dedent(source)).KEYS[-1].partition("=")[2]
    script = f"import {import_name.__module__} as f\nprint(f.import_name('my_experiment:score', '', {folder})())"
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "4\n"


def with_results(own_module, tmp_path, statements):
    """Import a module, and then write a file into its output folder. Return the module and the file."""
    results = tmp_path / "out/results.txt"
    results.parent.mkdir()
    results.touch()
    head = f"import logging, os, pathlib, shutil, subprocess, tempfile, threading\nFILE = pathlib.Path('{results}')\n"
    module = own_module("my_outputs", f"{head}OUT = FILE.parent\n{statements}")
    results.parent.mkdir(exist_ok=True)
    results.write_text("mine")
    return module, results


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "shutil.rmtree(OUT, ignore_errors=True); os.makedirs(OUT)",
        "for file in OUT.iterdir(): file.unlink()",
        "def fresh():\n shutil.rmtree(OUT); return OUT\nOUT = fresh()",
        "shutil.move(OUT, f'{OUT}.old')",
        "FILE.write_text('')",
        "with open(FILE, 'a') as file: file.write('imported')",
        "file = open(FILE, 'w'); file.write('{}'); file.close()",
        "shutil.copy(__file__, FILE)",
        "os.system(f'rm -r {OUT}')",
        "subprocess.run(['rm', FILE])",
    ],
)
def test_a_second_import_is_announced_and_leaves_the_files_alone(statement, own_module, tmp_path, caplog):
    module, results = with_results(own_module, tmp_path, f"{statement}\ndef score(): return OUT.name")
    with pytest.warns(UserWarning, match=r"my_outputs\.py again.* line \d"):
        name, folder = stored(tmp_path, module.score)
    assert import_name(name, "", folder)() == "out"
    assert results.read_text() == "mine" and "of my_outputs" in caplog.text


@pytest.mark.filterwarnings("ignore")
def test_a_second_import_still_prepares_its_process(own_module, tmp_path):
    source = """
    LOG = open(FILE, "w")
    with tempfile.TemporaryDirectory() as folder, tempfile.NamedTemporaryFile():
        pathlib.Path(folder, "a").write_text("a")
        pathlib.Path(folder, "a").unlink()
        os.environ["MY_SETTING"] = "set"
    def score():
        print(",", os.environ.pop("MY_SETTING"), file=LOG, flush=True)
        FILE.rename(OUT / "moved")
    """
    module, results = with_results(own_module, tmp_path, textwrap.dedent(source))
    name, folder = stored(tmp_path, module.score)
    del module.os.environ["MY_SETTING"]
    import_name(name, "", folder)()
    assert results.with_name("moved").read_text() == "mine, set\n"


@pytest.mark.filterwarnings("ignore")
def test_a_variable_that_only_a_deletion_could_make_is_refused(own_module, tmp_path):
    source = "LOCK = shutil.rmtree(OUT) or threading.Lock()\ndef score(): return LOCK"
    module, results = with_results(own_module, tmp_path, source)
    name, folder = stored(tmp_path, module.score)
    with pytest.raises(ConfigError, match="Line 4 of my_outputs"):
        import_name(name, "", folder)
    assert results.read_text() == "mine"


DATABASE = """
import sqlite3
def build():
    FILE.unlink()
    connection = sqlite3.connect(FILE)
    connection.executescript("pragma synchronous = off; create table t(n); insert into t values (7)")
    return connection
def emptied(path):
    path.write_text("")
    return path
DB = build()
NOTES = emptied(OUT / "notes")
def score(): return NOTES.read_text(), DB.execute("select n from t").fetchall()
"""


@pytest.mark.filterwarnings("ignore")
def test_only_the_statement_that_makes_a_connection_rebuilds_its_file(own_module, tmp_path, caplog):
    module, _ = with_results(own_module, tmp_path, DATABASE)
    module.NOTES.write_text("mine")
    name, folder = stored(tmp_path, module.score)
    assert import_name(name, "", folder)() == ("mine", [(7,)])
    assert named_lines(caplog) == [14, 15]


def named_lines(caplog):
    return sorted({int(line) for line in re.findall(r"Line (\d+) of my_\w+\.py", caplog.text)})


@pytest.mark.filterwarnings("ignore")
def test_each_statement_that_does_not_run_as_written_is_named(own_module, tmp_path, caplog, monkeypatch):
    source = """\
    DIGITS = os.environ.pop("MY_DIGITS", None) or os.sys.exit(2)
    logging.getLogger("my_library").setLevel(int(DIGITS))
    try: FILE.unlink()
    except Exception: pass
    LOG = open(FILE, "w")
    def score(): return LOG.close()
    """
    monkeypatch.setenv("MY_DIGITS", "50")
    module, _ = with_results(own_module, tmp_path, textwrap.dedent(source))
    name, folder = stored(tmp_path, module.score)
    import_name(name, "", folder)()
    assert named_lines(caplog) == [4, 5, 6, 8]


@pytest.mark.slow
def test_a_statement_that_fails_only_in_the_rewards_process_is_named(own_module, tmp_path, caplog):
    module = own_module("my_scores", "import sys\nassert 'pytest' in sys.modules\ndef score(answers): ...")
    name, folder = stored(tmp_path, module.score)
    RewardProcess(name, 60.0, folder).close()
    assert named_lines(caplog) == [2]


def test_a_plain_import_runs_whole_also_within_another(own_module, tmp_path, caplog):
    inner, results = with_results(own_module, tmp_path, "# zoray: plain import\nshutil.rmtree(OUT)\nLIMIT = 1")
    inner.LIMIT = 5
    module = own_module("my_scores", "import my_outputs\ndef score(): return my_outputs.LIMIT")
    name, folder = stored(tmp_path, module.score)
    del sys.modules["my_outputs"]
    assert import_name(name, "", folder)() == 5
    assert not results.exists() and not caplog.text


def test_a_plain_import_skips_nothing(own_module, tmp_path):
    own_module("my_settings", "# zoray: plain import\nif 'project' not in __file__: raise SystemExit(2)")
    name, folder = stored(tmp_path, own_module("my_scores", "import my_settings\ndef score(): ...").score)
    del sys.modules["my_settings"]
    with pytest.raises(ConfigError, match=r"Line 2 of my_settings\.py"):
        import_name(name, "", folder)


def test_an_edit_that_the_copy_lacks_is_named(own_module, tmp_path, caplog):
    module = own_module("my_scores", "def score(): return 1")
    name, folder = stored(tmp_path, module.score)
    (tmp_path / "project").mkdir()
    Path(module.__file__).write_text("def score(): return 2")
    assert import_name(name, "", folder)() == 1 and module.__file__ in caplog.text
