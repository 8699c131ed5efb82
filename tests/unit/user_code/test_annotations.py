"""Python evaluates annotations only when they are asked for. The user's code has them in a run as in its program."""

import io
import textwrap
import typing

import cloudpickle
import pytest

from launch.program.pickling import pickle_objects
from zoray.user_code.calls import accepted
from zoray.user_code.moved import Unpickler
from zoray.user_code.toolbox import Toolbox


def stored(source):
    """Return what a script calls `given`, as another process loads it, and the script's own."""
    script = {"__name__": "__main__"}
    exec(textwrap.dedent(source), script)
    content = pickle_objects({"pickled:given": script["given"]}, {"pickled:given": "task"}).content
    cloudpickle.cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.clear()  # or it would hand out the script's classes
    return Unpickler(io.BytesIO(content)).load()["pickled:given"], script["given"]


def test_a_task_keeps_its_own_default_of_an_inherited_key():
    task, _ = stored("""
        import zoray
        class given(zoray.TaskSection):
            max_length: int = zoray.key(32, "Longest sequence.")
    """)
    assert task.model_fields["max_length"].default == 32


@pytest.mark.parametrize("base", ["object", "typing.TypedDict", "typing.NamedTuple"])
def test_a_class_keeps_its_annotations(base):
    loaded, _ = stored(f"import typing\nclass given({base}):\n city: str\n days: list[int]")
    assert typing.get_type_hints(loaded) == {"city": str, "days": list[int]}


@pytest.mark.parametrize(
    "source",
    [
        "def given(answers: Missing) -> list[Missing]: return len(answers)",
        "import functools\n@functools.cache\ndef given(answers: Missing): return len(answers)",
        "import functools\ndef f(answers: Missing): return 2\ngiven = functools.wraps(f)(lambda **k: f(**k))",
        "class Scorer:\n seen: Missing\n def __call__(self, answers: Missing): return len(answers)\ngiven = Scorer()",
        """
        import dataclasses
        @dataclasses.dataclass
        class Scorer:
            seen: Missing | None = None
            def __call__(self, answers): return len(answers)
        given = Scorer()
        """,
    ],
)
def test_an_annotation_may_name_what_only_type_checkers_import(source):
    for function in stored(source):
        assert function(**accepted(function, {"answers": "ab", "prompts": "c"})) == 2


def test_a_script_can_still_evaluate_annotations_that_were_stored_too_early():
    _, own = stored("def given(answers: Later): ...")
    own.__globals__["Later"] = list
    assert own.__annotations__ == {"answers": list}


def test_an_environment_of_a_module_may_have_such_annotations(tmp_path):
    source = "class Game:\n def __init__(self, rules: Missing = None): ...\n def reset(self, task: Missing): ...\n"
    (tmp_path / "annotated_game.py").write_text(f"{source} def step(self, text: Missing): ...")
    toolbox = Toolbox((), "annotated_game:Game", str(tmp_path))
    toolbox.check_columns(["task"])
    assert toolbox.has_step
