"""What the two quickstarts choose, and say about their second replica."""

from __future__ import annotations

import runpy
from unittest.mock import Mock, patch

import pytest

from tests.support.paths import ROOT
from zoray.run_file.load import load
from zoray.step.pacing.pace import Pacing

QUICKSTART = runpy.run_path(str(ROOT / "configs" / "quickstart" / "run.py"))
ON_SHARDS = runpy.run_path(str(ROOT / "configs" / "quickstart" / "zero3.py"))


def steps(passes: int, *seconds: float) -> list[dict[str, float]]:
    return [{"passes": passes, "batch_size": 4 * passes, "seconds": time, "progress": 20.6} for time in seconds]


def test_the_second_replica_doubles_the_batch() -> None:
    keys = [f"model={ROOT / 'tests' / 'model'}", *QUICKSTART["OVERRIDES"]]
    pacing = Pacing.of(load(QUICKSTART["CONFIG"], keys))
    assert pacing.stride(5, None, workers=1).growth == 1
    assert pacing.stride(5, None, workers=2).growth == 2


def test_the_steps_around_the_join_are_compared() -> None:
    text = QUICKSTART["describe_gain"](steps(1, 9, 9, 9, 4, 4, 4, 4) + steps(2, 9, 5, 5, 5, 1, 1, 1))
    assert all(figure in text for figure in ("1.00 a second", "1.60 a second", "1.6 times", "6 steps saved"))


def test_nothing_is_compared_without_a_second_replica() -> None:
    assert "before its second replica" in QUICKSTART["describe_gain"](steps(1, 4, 4))


def test_without_deepspeed_it_says_so_and_takes_whole_replicas(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "deepspeed.py").write_text("raise OSError('no compiler')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    keys = [f"model={ROOT / 'tests' / 'model'}"]
    assert load(ON_SHARDS["CONFIG"], keys).memory.shards == 2
    assert load(ON_SHARDS["CONFIG"], [*keys, *ON_SHARDS["memory_keys"]()]).memory.kind == "resident"
    assert "no compiler" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("is_installed", "keys", "statuses", "trials", "overrides"),
    [
        (True, [], [0], 0, [[]]),
        (True, [], [130], 0, [[]]),
        (True, [], [1], 1, [[]]),
        (True, ["whole"], [1, 0], 1, [[], ["whole"]]),
        (False, ["whole"], [1], 1, [["whole"]]),
    ],
)
def test_an_installed_deepspeed_is_tried_only_after_a_failure(is_installed, keys, statuses, trials, overrides) -> None:
    main = ON_SHARDS["main"]
    train = Mock(side_effect=statuses)
    trial = Mock(return_value=keys)
    with (
        patch.dict(main.__globals__, train=train, memory_keys=trial, find_spec=lambda _: is_installed),
        patch("sys.argv", ["zero3.py"]),
    ):
        assert main() == statuses[-1]
    assert trial.call_count == trials
    assert [call.args[1] for call in train.call_args_list] == overrides
