"""A ledger whose records differ in length, because its batch has changed: opening it, its schedule, and its check."""

from __future__ import annotations

import math
import os
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from actors.coordinator.ledger_end import read_end
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from tests.support.simulation.model import spsa
from zoray.errors import LedgerError
from zoray.ledger.commits import HEADER_SIZE, Commit, make_commit
from zoray.ledger.disk import Files
from zoray.ledger.log import Ledger
from zoray.schema.plan import DirectionPlan
from zoray.step.pacing.history import PaceCheck, recorded_schedule
from zoray.step.pacing.pace import Pacing

UNSYNCED = Files(fsync=lambda fd: None)
PACING = Pacing(DirectionPlan(directions=8, directions_per_pass=4, batch_size=2), 10_000, grow="replicas")
GROWN = [1] * 20 + [50] * 30 + [3] * 30 + [1] * 5 + [25] * 15
"""Number of workers in each step."""


def write(
    folder: Path, workers: Sequence[int], pacing: Pacing = PACING, share: Callable[[], float] = lambda: 0.25
) -> list[Commit]:
    """Write the ledger of a run with these workers, up to the run's end."""
    pace = None
    with Ledger.create(folder, {}, files=UNSYNCED) as ledger:
        for step, count in enumerate(workers):
            stride = pacing.stride(step, pace, count)
            size = stride.extent.size
            if not size:
                break
            pace = stride.end(share(), math.ceil(size / 4)) if stride.is_recorded else None
            ledger.append(make_commit(step, 0.5, 1.0, 1.0, [step % 100] * size, ledger.head, pace=pace))
        return list(ledger.commits())


def counting(reads: list[int]) -> Files:
    return Files(read=lambda fd, size, at: reads.append(size) or os.pread(fd, size, at))


@pytest.mark.slow
@pytest.mark.parametrize("tail", [50, 1000, 5000, 14_000, 15_000])
@pytest.mark.parametrize("grow", ["replicas", "noise"])
def test_opened_quickly_it_is_the_same(tail: int, grow: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.ledger.log._CHECKED_TAIL", tail)
    commits = write(tmp_path, GROWN, replace(PACING, grow=grow), lambda: 0.01)
    assert len({len(commit.encode()) for commit in commits}) > 2
    with (tmp_path / "commits.bin").open("ab") as file:
        file.write(make_commit(100, 0.5, 1.0, 1.0, [1] * 200, commits[-1].hash).encode()[:-5])
    with Ledger.open(tmp_path, quick=True) as ledger:
        assert (ledger.next_step, ledger.head, len(ledger.warnings)) == (100, commits[-1].hash, 1)
        assert [next(ledger.commits(step)) for step in range(100)] == commits


@pytest.mark.slow
@pytest.mark.parametrize("step", [10, 20, 35, 70, 98])
@pytest.mark.parametrize("byte", [3, HEADER_SIZE + 14], ids=["length", "content"])
def test_damage_is_found_and_repaired(step: int, byte: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.ledger.log._CHECKED_TAIL", 1000)
    commits = write(tmp_path, GROWN)
    data = bytearray((tmp_path / "commits.bin").read_bytes())
    offset = len(data) - sum(len(commit.encode()) for commit in commits[step:])
    data[offset + byte] ^= 0x20  # in the length, this is the flag of a pace
    (tmp_path / "commits.bin").write_bytes(data)
    with pytest.raises(LedgerError, match=f"byte {offset}"), Ledger.open(tmp_path, quick=True) as ledger:
        list(ledger.commits())
    with Ledger.open(tmp_path, repair=True, quick=True, files=UNSYNCED) as ledger:
        assert list(ledger.commits()) == commits[:step]


def test_a_long_ledger_is_hardly_read_for_its_schedule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoray.ledger.log._CHECKED_TAIL", 2000)
    write(tmp_path, [1] * 100 + [200] * 100 + [100] * 100, replace(PACING, max_steps=10**6))
    reads: list[int] = []
    with Ledger.open(tmp_path, quick=True, files=counting(reads)) as ledger:
        assert recorded_schedule(ledger, PACING) == {0: 8, 100: 800, 200: 400}
    assert sum(reads) < (tmp_path / "commits.bin").stat().st_size / 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_the_schedule_gives_the_same_paces_and_they_pass_the_check(seed: int, tmp_path: Path) -> None:
    draw = random.Random(seed)
    workers = [count for _ in range(30) for count in [draw.randint(1, 7)] * draw.randint(1, 4)]
    later_sizes = draw.choice([(), ((9, 20), (30, 4))])
    pacing = replace(PACING, max_steps=draw.choice([50, 1000]), later_sizes=later_sizes, counts_examples=seed % 2 == 1)
    shares = [draw.choice([math.nan, draw.uniform(-1, 1)]) for _ in workers]
    commits = write(tmp_path / "grown", workers, pacing, iter(shares).__next__)
    with Ledger.open(tmp_path / "grown") as ledger:
        _, *later = recorded_schedule(ledger, pacing).items()
    fixed = replace(pacing, grow=None, later_sizes=tuple(later))
    assert write(tmp_path / "again", [1] * len(workers), fixed, iter(shares).__next__) == commits
    for check in (PaceCheck(pacing), PaceCheck(fixed), PaceCheck(pacing, 2, may_be_lengthened=True)):
        assert not any(map(check.defect, commits))


def test_a_run_that_has_followed_its_schedule_gets_it_back(tmp_path: Path) -> None:
    pacing = replace(PACING, max_steps=13, later_sizes=((2, 32),), grow=None, counts_examples=True)
    assert write(tmp_path, [1] * 9, pacing)[-1].pace.size == 24
    with Ledger.open(tmp_path) as ledger:
        assert recorded_schedule(ledger, pacing) == {0: 8, 2: 32}


def test_the_schedule_of_a_cut_ledger_goes_on_as_the_run_file_says(tmp_path: Path) -> None:
    pacing = replace(PACING, later_sizes=((60, 400),))
    write(tmp_path, GROWN, pacing)
    with Ledger.open(tmp_path, writable=True, files=UNSYNCED) as ledger:
        ledger.cut(30)
        assert recorded_schedule(ledger, pacing) == {0: 8, 20: 200, 60: 400}
        ledger.cut(0)
        assert recorded_schedule(ledger, pacing) == {0: 8, 60: 400}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "change", "word"),
    [
        ("size", 4, "directions"),
        ("examples", 1, "skips"),
        ("examples", -1, "repeats"),
        ("start", 0.5, "starts"),
        ("progress", 0.5, "progress"),
        ("progress", math.nan, "progress"),
        ("gain", 0.5, "gain"),
        ("signal_share", 0.25, "gain"),
        ("samples", 1, "signal"),
    ],
)
@pytest.mark.parametrize("step", [20, 35])
def test_a_pace_that_does_not_follow(field: str, change: float, word: str, step: int, tmp_path: Path) -> None:
    commits = write(tmp_path, GROWN)
    pace = commits[step].pace
    commits[step] = commits[step].with_pace(pace._replace(**{field: getattr(pace, field) + change}))
    *before, defect = map(PaceCheck(PACING).defect, commits[: step + 1])
    assert not any(before) and word in defect


@pytest.mark.parametrize(
    ("keys", "step"),
    [({"later_sizes": ((5, 16),)}, 5), ({"later_sizes": ((55, 16),)}, 55), ({"counts_examples": True}, 20)],
)
def test_a_ledger_of_another_configuration(keys: dict[str, Any], step: int, tmp_path: Path) -> None:
    defects = list(map(PaceCheck(replace(PACING, **keys)).defect, write(tmp_path, GROWN)))
    assert defects[step] and not any(defects[:step])


def test_steps_behind_the_end_and_without_a_pace(tmp_path: Path) -> None:
    commits = write(tmp_path, GROWN)
    defects = list(map(PaceCheck(replace(PACING, max_steps=21)).defect, commits))
    assert "end" in defects[21] and not any(defects[:21])
    commits[30] = replace(commits[30], pace=None)
    assert "no size" in list(map(PaceCheck(PACING).defect, commits[:31]))[30]


@pytest.mark.parametrize("shrinks", [False, True], ids=["new", "stored by 0.4.0"])
def test_a_batch_that_follows_the_noise_is_as_large_again_after_a_resume(shrinks: bool, tmp_path: Path) -> None:
    pacing = replace(
        PACING, grow="noise", max_steps=101, max_batch_size=2 * PACING.first.examples, counts_examples=True
    )
    *_, whole, cut = write(tmp_path, [1] * 101, pacing, lambda: 0.01)
    assert (len(whole.coefficients), len(cut.coefficients)) == (16, 8)
    longer = replace(pacing, max_steps=202)
    with Ledger.open(tmp_path, writable=True, files=UNSYNCED) as ledger:
        end = read_end(ledger)
        settings = Settings(longer.max_steps, spsa(8, 4), lambda progress: 0.1, pacing=longer)
        reached = 0 if shrinks else end.reached
        stride = initial_state(settings, ledger.next_step, ledger.head, pace=end.pace, reached=reached).stride
        assert stride.extent.size == (8 if shrinks else 16)
        pace = stride.end(0.01, stride.extent.size // 4)
        ledger.append(make_commit(ledger.next_step, 0.5, 1.0, 1.0, [1] * pace.size, ledger.head, pace=pace))
        assert not any(map(PaceCheck(longer, may_be_lengthened=True).defect, ledger.commits()))
