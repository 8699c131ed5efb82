"""The classes that a release has pickled on this Python load, wherever Zoray's private modules are by now."""

import io
import pickle
import pickletools
import re

import cloudpickle
import pytest
from pydantic import ValidationError

import zoray
from tests.compatibility.stored import HERE
from zoray.user_code.functions import copied
from zoray.user_code.moved import Unpickler
from zoray.user_code.pickles import STUB, read_stub, stub_path

pytestmark = pytest.mark.slow

RUN = "v10-python"
CODE = next(HERE.glob(f"*/{RUN}/inputs/code-*"))
ENTRIES = read_stub(stub_path(CODE, STUB))


def moved(content):
    """Return a pickle whose private modules no longer exist. The length stays, since a pickle records it."""
    gone, count = re.subn(rb"zoray\.(_core|step|spsa|schema|data|user_code)\.", _renamed, content)
    assert count
    return gone


def _renamed(package):
    return b"zoray." + b"_" * len(package[1]) + b"."


def stored(name):
    # Otherwise cloudpickle would hand out the class that another test has loaded.
    cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()
    return Unpickler(io.BytesIO(moved((CODE / ENTRIES[name]["file"]).read_bytes()))).load()[f"{STUB}:{name}"]


def test_an_optimizer_finds_its_base_and_exact():
    optimizer = stored("Scaled")
    assert optimizer.__bases__ == (zoray.SlopeOptimizer,)
    uses = optimizer.direction.__globals__
    assert uses["exact"] is zoray.exact and uses["sqrt"] is zoray.exact.sqrt


def test_a_task_has_its_own_keys_and_those_of_todays_base():
    task = stored("Ending")
    assert task.__bases__ == (zoray.TaskSection,) and task.encoder.__bases__ == (zoray.Encoder,)
    assert type(task.metric) is zoray.Metric
    assert task.model_fields.keys() == {*zoray.TaskSection.model_fields, "text_column"}
    section = task(kind="pickled:Ending", train="rows.jsonl", split_by="row")
    assert (section.split_by, section.max_length, section.columns) == ("row", 32, {"text": "text"})
    assert section.forms == [section] and section.model_dump()["split_by"] == "row"
    for wrong, words in [({"text_column": ""}, "needs a name"), ({"train": []}, "no path")]:
        with pytest.raises(ValidationError, match=words):
            task(**{"kind": "pickled:Ending", "train": "rows.jsonl"} | wrong)


def test_the_function_that_imports_a_copied_module_is_found():
    content = (CODE / ENTRIES["parts:PerExample"]["file"]).read_bytes()
    texts = [text for _, text, _ in pickletools.genops(moved(content)) if isinstance(text, str)]
    module = texts[texts.index("copied") - 1]
    assert module.startswith("zoray.__") and Unpickler(io.BytesIO()).find_class(module, "copied") is copied


@pytest.mark.parametrize(("module", "name"), [("zoray._gone.functions", "nothing"), ("other._gone.base", "Encoder")])
def test_nothing_is_guessed(module, name):
    with pytest.raises(ImportError):
        Unpickler(io.BytesIO(pickle.GLOBAL + f"{module}\n{name}\n".encode() + pickle.STOP)).load()
