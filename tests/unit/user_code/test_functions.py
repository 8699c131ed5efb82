"""Rewards and objectives beside the run file."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import launch
from zoray.errors import ConfigError
from zoray.user_code.functions import import_function
from zoray.user_code.rewards import RewardProcess

SOURCE = "from neighbor import VALUE\n\ndef score(completions):\n    return [VALUE] * len(completions)\n"


def project(folder: Path, module: str, value: int) -> str:
    path = folder / f"{module.replace('.', '/')}.py"
    path.parent.mkdir(parents=True)
    path.write_text(SOURCE)
    (folder / "neighbor.py").write_text(f"VALUE = {value}\n")
    return str(folder)


@pytest.mark.parametrize("module", ["my_scores", "my_package.scores", "launch", "actors.scores", "json"])
def test_a_function_and_its_neighbors_are_found_and_take_no_other_name(tmp_path: Path, module: str) -> None:
    path = list(sys.path)
    for value in (1, 2):  # a process may serve several runs
        function, _ = import_function(f"{module}:score", "objective", project(tmp_path / str(value), module, value))
        assert function(["a"]) == [value]
    assert sys.path == path and sys.modules["launch"] is launch and hasattr(sys.modules["json"], "loads")


def test_the_process_of_a_reward_finds_it_from_any_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = project(tmp_path / "run", "launch", 7)
    (tmp_path / "asyncio.py").write_text("raise SystemExit('the working directory came first')\n")
    monkeypatch.chdir(tmp_path)
    assert RewardProcess("launch:score", 30.0, folder)({"answers": ["a"], "completions": ["a"]}) == [7.0]


def test_the_working_directory_stands_in_for_a_folder_of_another_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match=r"beside the run file.*task\.functions_dir"):
        import_function("uploaded:score", "objective", str(tmp_path / "gone"))
    monkeypatch.chdir(project(tmp_path / "here", "uploaded", 3))
    assert import_function("uploaded:score", "objective", str(tmp_path / "gone"))[0](["a"]) == [3]
