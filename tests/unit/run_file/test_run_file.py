"""A run file is checked without its data, which are looked into in a second step."""

import pytest

from zoray.errors import ConfigError
from zoray.run_file.load import RunFile, load


@pytest.fixture
def path(tmp_path):
    """A run file that leaves the task and the steps to data that are not there yet."""
    path = tmp_path / "run.yaml"
    path.write_text(f"model: {tmp_path}\ntask: {{train: {tmp_path}/rows.csv}}\n")
    return path


@pytest.mark.parametrize(
    ("overrides", "said"),
    [
        (["directoins=3"], "directions"),
        (["task.kind=causal_lm", "task.text_column=text", "task.max_length=long"], "max_length"),
        (["task.kind=causal_lm", "task.text_column=text", "max_steps=2", "eval_steps=1"], "task.eval"),
    ],
)
def test_a_wrong_file_is_refused_without_its_data(path, overrides, said):
    with pytest.raises(ConfigError, match=said):
        RunFile(path, overrides)


def test_only_the_second_step_needs_the_data(path):
    overrides = ["objective=accuracy", "method=mezo", "learning_rate=0.1"]  # right only with labels in the data
    checked = RunFile(path, overrides)
    with pytest.raises(ConfigError, match="cannot be opened"):
        checked.complete()
    path.with_name("rows.csv").write_text("text,label\ngood,1\nbad,0\n")
    assert checked.complete() == load(path, overrides)
