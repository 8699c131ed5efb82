"""The ledger: what was committed is never lost, and what was damaged is never taken for a commit."""

from __future__ import annotations

import errno
import os
import random
import re
from pathlib import Path

import pytest

from tests.support.simulation.disk import FOLDER, Disk, PowerCutError
from zoray.errors import LedgerError
from zoray.ledger.commits import Commit, make_commit
from zoray.ledger.disk import Files
from zoray.ledger.log import Ledger

HEADER = {"model": "tiny", "seed": 0}
UNSYNCED = Files(fsync=lambda fd: None)  # thousands of files need not wait for the disk


def fill(ledger: Ledger, count: int, salt: int = 0) -> list[Commit]:
    made = []
    for step in range(ledger.next_step, ledger.next_step + count):
        made.append(make_commit(step, 0.125, 1.0, 2.5, [step, salt, -127], ledger.head, [0.5] * (step % 3)))
        ledger.append(made[-1])
    return made


class Sample:
    """An intact ledger of five commits: its bytes, and where each record begins and the last one ends."""

    def __init__(self, folder: Path, salt: int = 0, seed: int = 0) -> None:
        with Ledger.create(folder, {**HEADER, "seed": seed}, files=UNSYNCED) as ledger:
            self.borders = [ledger.path.stat().st_size]
            self.commits = fill(ledger, 5, salt)
        self.data = (folder / "commits.bin").read_bytes()
        for commit in self.commits:
            self.borders.append(self.borders[-1] + len(commit.encode()))


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> Sample:
    return Sample(tmp_path_factory.mktemp("sample") / "ledger")


def write(folder: Path, data: bytes) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / "commits.bin").write_bytes(data)
    return folder


def expect_damage(folder: Path, offset: int) -> None:
    before = (folder / "commits.bin").read_bytes()
    for writable in (False, True):
        with pytest.raises(LedgerError) as caught:
            Ledger.open(folder, writable=writable, files=UNSYNCED)
        match = re.search(r"commits\.bin, byte (\d+)$", caught.value.where or "")
        assert match and int(match[1]) == offset, caught.value
    assert (folder / "commits.bin").read_bytes() == before


def expect_commits(folder: Path, commits: list[Commit], *, writable: bool = True) -> None:
    with Ledger.open(folder, writable=writable, files=UNSYNCED) as ledger:
        assert list(ledger.commits()) == commits and ledger.warnings


def test_commits_are_read_back_after_reopening(tmp_path: Path, sample: Sample) -> None:
    with Ledger.create(tmp_path / "new" / "ledger", HEADER) as ledger:
        fill(ledger, 2)
    with Ledger.open(tmp_path / "new" / "ledger", writable=True) as ledger:
        fill(ledger, 3)
    with Ledger.open(tmp_path / "new" / "ledger") as ledger:
        assert (ledger.header, ledger.next_step, ledger.warnings) == (HEADER, 5, [])
        assert list(ledger.commits()) == sample.commits and list(ledger.commits(1, 3)) == sample.commits[1:3]
        assert ledger.records(1, 3) == sample.data[sample.borders[1] : sample.borders[3]]
        with pytest.raises(LedgerError, match=r"\b5\b"):
            ledger.records(3, 6)
    assert (tmp_path / "new" / "ledger" / "commits.bin").read_bytes() == sample.data
    with pytest.raises(LedgerError, match=r"commits\.bin"):
        Ledger.create(tmp_path / "new" / "ledger", HEADER)
    assert (tmp_path / "new" / "ledger" / "commits.bin").read_bytes() == sample.data


@pytest.mark.slow
def test_an_incomplete_last_record_is_removed(tmp_path: Path, sample: Sample) -> None:
    for size in range(sample.borders[0], len(sample.data)):
        whole = sum(border <= size for border in sample.borders[1:])
        for zeros in (0, 40) if size not in sample.borders else (40,):
            folder = write(tmp_path / "cut", sample.data[:size] + bytes(zeros))
            if not (sample.data[size:] + b"\0").strip(b"\0"):
                continue
            expect_commits(folder, sample.commits[:whole], writable=False)
            expect_commits(folder, sample.commits[:whole])
            assert (folder / "commits.bin").read_bytes() == sample.data[: sample.borders[whole]]


@pytest.mark.slow
def test_every_flipped_bit_is_found_and_can_be_repaired(tmp_path: Path, sample: Sample) -> None:
    for at in range(len(sample.data)):
        data = bytearray(sample.data)
        data[at] ^= 1 << at % 8
        folder = write(tmp_path / "flip", data)
        if at < sample.borders[0]:
            expect_damage(folder, 0)
            continue
        whole = sum(border <= at for border in sample.borders[1:])
        if at < sample.borders[4] + 16:
            expect_damage(folder, sample.borders[whole])
        with Ledger.open(folder, repair=True, files=UNSYNCED) as ledger:
            assert list(ledger.commits()) == sample.commits[:whole] and len(ledger.warnings) == 1
            fill(ledger, 5 - whole)
        assert (folder / "commits.bin").read_bytes() == sample.data
        if at < sample.borders[4] + 16:
            assert (folder / f"damaged-at-{sample.borders[whole]}.bin").read_bytes() == data


def test_records_that_are_missing_repeated_or_from_elsewhere_are_damage(tmp_path: Path, sample: Sample) -> None:
    others = [Sample(tmp_path / "salt", salt=1), Sample(tmp_path / "seed", seed=1)]
    records = [[s.data[a:b] for a, b in zip(s.borders, s.borders[1:], strict=False)] for s in (sample, *others)]
    mine, salted, seeded = records
    for changed, first in (
        ([*mine[:2], *mine[3:]], 2),
        ([*mine[:2], *mine[1:]], 2),
        ([mine[0], mine[2], mine[1], *mine[3:]], 1),
        ([*mine[:2], salted[2], *mine[3:]], 2),
        ([seeded[0], *mine[1:]], 0),
    ):
        folder = write(tmp_path / "order", sample.data[: sample.borders[0]] + b"".join(changed))
        expect_damage(folder, sample.borders[first])


def test_a_ledger_of_an_older_version_is_refused(tmp_path: Path, sample: Sample) -> None:
    with pytest.raises(LedgerError, match="zoray migrate"):
        Ledger.open(write(tmp_path / "old", b"ZORAYLG1" + sample.data[8:]))
    with pytest.raises(LedgerError, match="No such file"):
        Ledger.open(tmp_path / "nowhere")


def test_only_the_next_commit_of_the_only_writer_is_appended(tmp_path: Path, sample: Sample) -> None:
    with Ledger.create(tmp_path / "ledger", HEADER) as first, Ledger.open(tmp_path / "ledger", writable=True) as second:
        with pytest.raises(LedgerError, match="step 1"):
            first.append(sample.commits[1])
        fill(first, 1)
        with Ledger.open(tmp_path / "ledger") as reader, pytest.raises(LedgerError, match="reading only"):
            fill(reader, 1)
        with pytest.raises(LedgerError, match="another process"):
            fill(second, 1, salt=1)
        fill(first, 4)
    assert (tmp_path / "ledger" / "commits.bin").read_bytes() == sample.data


@pytest.mark.parametrize("step", [0, 2, 5])
def test_commits_are_removed_for_good(tmp_path: Path, sample: Sample, step: int) -> None:
    folder = write(tmp_path / "ledger", sample.data)
    with Ledger.open(folder, writable=True) as ledger:
        ledger.cut(step)
        made = fill(ledger, 2, salt=1)
    with Ledger.open(folder) as ledger:
        assert list(ledger.commits()) == sample.commits[:step] + made


@pytest.mark.parametrize("failing", ["write", "fsync"])
def test_a_full_disk_costs_no_commit(tmp_path: Path, sample: Sample, failing: str) -> None:
    full = False

    def write(fd: int, data: bytes, offset: int) -> int:
        if full and failing == "write":
            if len(data) < 20:
                raise OSError(errno.ENOSPC, "No space left on device")
            data = data[:-19]
        return os.pwrite(fd, data, offset)

    def fsync(fd: int) -> None:
        if full:
            raise OSError(errno.ENOSPC, "No space left on device")

    with Ledger.create(tmp_path / "ledger", HEADER, files=Files(write=write, fsync=fsync)) as ledger:
        fill(ledger, 3)
        full = True
        with pytest.raises(LedgerError, match=r"step 3.*No space left"):
            fill(ledger, 1)
        full = False
        fill(ledger, 2)
    assert (tmp_path / "ledger" / "commits.bin").read_bytes() == sample.data


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut", "torn"])
def test_a_power_cut_at_any_system_call_loses_no_commit(fault: str) -> None:
    """Commits, a `cut` and further commits, with a power cut at each call: what had returned is still there."""
    counts = set()
    for call in range(1, 40):
        for seed in range(8):
            disk = Disk(random.Random(seed))
            disk.fault_in, disk.fault, kept = call, fault, [0, 0]
            try:
                with Ledger.open(FOLDER, writable=True, files=disk.files()) as ledger:
                    for count in range(1, 6):
                        kept = [count - 1, count]
                        fill(ledger, 1)
                    kept = [2, 5]
                    ledger.cut(2)
                    for count in range(3, 6):
                        kept = [count - 1, count]
                        fill(ledger, 1, salt=1)
                    kept = [5, 5]
            except PowerCutError:
                disk.power_cut()
            disk.fault_in = None
            with Ledger.open(FOLDER, writable=True, files=disk.files()) as ledger:
                assert kept[0] <= ledger.next_step <= kept[1], (call, seed)
                assert len(list(ledger.commits())) == ledger.next_step
                fill(ledger, 1)
            counts.add((*kept, disk.faults))
    assert {(0, 1, 1), (4, 5, 1), (2, 5, 1), (5, 5, 0)} <= counts


def long_ledger(folder: Path, sizes: list[int]) -> list[Commit]:
    """A ledger whose commits have so many coefficients."""
    with Ledger.create(folder, {}) as ledger:
        for step, size in enumerate(sizes):
            ledger.append(make_commit(step, 0.5, 1.0, 1.0, [step % 100] * size, ledger.head))
        return list(ledger.commits())


@pytest.mark.parametrize("sizes", [[200] * 40, [100] + [200] * 39, [200] * 3])
def test_a_ledger_that_is_opened_quickly_is_the_same(
    sizes: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zoray.ledger.log._CHECKED_TAIL", 1000)
    monkeypatch.setattr("zoray.ledger.log.READ_CHUNK", 600)
    commits = long_ledger(tmp_path, sizes)
    with (tmp_path / "commits.bin").open("ab") as file:
        file.write(make_commit(len(sizes), 0.5, 1.0, 1.0, [1] * 200, commits[-1].hash).encode()[:-5])
    with Ledger.open(tmp_path, writable=True, quick=True) as ledger:
        assert (ledger.next_step, ledger.head, len(ledger.warnings)) == (len(sizes), commits[-1].hash, 1)
        chunks = list(ledger.chunks(1))
    assert [commit for chunk in chunks for commit in chunk] == commits[1:] and max(map(len, chunks)) == 2


def test_opening_quickly_reads_the_tail_and_finds_older_damage_when_it_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zoray.ledger.log._CHECKED_TAIL", 1000)
    long_ledger(tmp_path, [200] * 100)
    data = bytearray((tmp_path / "commits.bin").read_bytes())
    data[1000] ^= 1
    (tmp_path / "commits.bin").write_bytes(data)
    sizes: list[int] = []
    files = Files(read=lambda fd, size, at: sizes.append(size) or os.pread(fd, size, at))
    with Ledger.open(tmp_path, quick=True, files=files) as ledger:
        assert ledger.next_step == 100 and sum(sizes) < 2000
        with pytest.raises(LedgerError, match="--repair"):
            list(ledger.commits())
    with pytest.raises(LedgerError, match="step 3"):
        Ledger.open(tmp_path)


def test_calls_that_move_only_a_part_are_repeated(tmp_path, monkeypatch):
    """Linux does so above 2 GiB, and macOS refuses a call of that size."""

    def read(fd, size, offset):
        assert size <= 50
        return os.pread(fd, min(size, 7), offset)

    def write(fd, data, offset):
        assert len(data) <= 50
        return os.pwrite(fd, data[:7], offset)

    monkeypatch.setattr("zoray.ledger.disk._MOST_AT_ONCE", 50)
    files = Files(read=read, write=write)
    records = b""
    with Ledger.create(tmp_path, {}, files=files) as ledger:
        for step in range(3):
            commit = make_commit(step, 0.5, 1.0, 1.0, b"\1", ledger.head)
            ledger.append(commit)
            assert commit.record_size == len(commit.encode())
            records += commit.encode()
    with Ledger.open(tmp_path, files=files) as ledger:
        assert ledger.records(0, 3) == records
        os.truncate(ledger.path, ledger.path.stat().st_size - 1)
        with pytest.raises(LedgerError, match="ends at byte"):
            ledger.records(0, 3)
