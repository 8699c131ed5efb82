"""What the two quickstarts choose, and say about their second replica."""

from __future__ import annotations

import runpy

from tests.support.paths import ROOT
from zoray._core.config.load import load
from zoray._core.pacing.pace import Pacing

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
