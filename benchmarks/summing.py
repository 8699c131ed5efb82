"""The coordinator's time between the last of 64 passes and their commit, at the size of Llama-8B with LoRA r = 2.

This is the sum with one summer, in the coordinator. `benchmarks.summers` measures it split among machines.
It runs the wire format, the state machine and its computations without Ray, up to the commit with its pace and hash.
The baseline is the sum of release 0.3.0, which began after the last pass and measured no noise.
"""

from __future__ import annotations

import argparse
import os
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.common import Ratio, Row, cpu_seconds, seconds, spread, write_section
from zoray._core.codecs.rounding import rotations
from zoray._core.ledger.commits import SLOPE_BLOCK, Commit, RoundedSlopes, make_commit
from zoray._core.ledger.log import Ledger
from zoray._core.optimizers.adamw import AdamW
from zoray._core.pacing.pace import Pacing
from zoray._core.protocol import messages
from zoray._core.protocol.opening import initial_state
from zoray._core.protocol.state import Settings
from zoray._core.protocol.state_machine import transition
from zoray._core.protocol.wire import decode_reply, encode_reply
from zoray._core.recipe import plain_recipe
from zoray._core.records import PassResult, PassSketches
from zoray._core.step import Committer
from zoray.compat._rounding import NumpyRounding

PASSES = 64

WEIGHTS = 32 * 2 * (9 * 4096 + 2 * 1024 + 3 * 14336)
"""Layers times rank times the inputs and outputs of a layer's seven matrices."""

BLOCKS = WEIGHTS // SLOPE_BLOCK
ROUNDING = NumpyRounding(AdamW().bits)
TARGET = 0.040


def random_passes() -> list[PassSketches]:
    """Return passes whose blocks differ 16-fold in size, by a factor of 2 between passes, as do their targets."""
    rng = np.random.default_rng(0)
    usual = rng.integers(76, 92, BLOCKS)
    return [
        PassSketches(
            int(rng.integers(700, 1400)),
            (usual + rng.integers(-2, 3, BLOCKS)).astype(np.uint8).tobytes(),
            rng.bytes(BLOCKS * ROUNDING.block_bytes),
        )
        for _ in range(PASSES)
    ]


def released_commit(passes: list[PassSketches]) -> Commit:
    """Add all passes and round their mean, as release 0.3.0 did."""
    _, rotation = rotations(0, 0)
    targets = sum(sketches.targets for sketches in passes)

    def combine(start: int) -> tuple[bytes, bytes]:
        chunk = range(start, min(start + 1024, BLOCKS))
        center = np.zeros((len(chunk), SLOPE_BLOCK), np.float32)
        for sketches in passes:
            center += ROUNDING.values(sketches, chunk, sketches.targets / targets)
        return ROUNDING.encode(center, rotation)

    with ThreadPoolExecutor(min(8, os.cpu_count() or 1)) as threads:
        scales, packed = zip(*threads.map(combine, range(0, BLOCKS, 1024)), strict=True)
    slopes = RoundedSlopes(ROUNDING.bits, b"".join(scales), b"".join(packed))
    return make_commit(0, 0.0, 1.0, 1.0, (), bytes(32), slopes=slopes)


class Coordinator:
    """The state machine of a run whose batch has doubled, with one replica that runs all passes at once."""

    def __init__(self, ledger: Ledger, passes: list[PassSketches]) -> None:
        recipe = plain_recipe(AdamW(), PASSES // 2, 0).for_ledger({"sketches": [[BLOCKS, SLOPE_BLOCK, 1.0]]})
        pacing = Pacing(recipe.plan, 10**6, later_sizes=((0, PASSES),))
        settings = Settings(pacing.max_steps, Committer(recipe), lambda _: 1e-4, offloads=True, pacing=pacing)
        self.ledger = ledger
        self.state = initial_state(settings, 0, ledger.head)
        self.commit: Commit | None = None
        item = messages.Item(messages.Kind.PASS, 0)
        results = (PassResult((), 0.0, 1.0, sketches=sketches, gradient_rms=1.0) for sketches in passes)
        self.replies = [encode_reply(messages.Reply("r0", item, result)) for result in results]
        self.handle([messages.ReplicaReady("r0", 0, width=PASSES)])

    def receive(self, parts: range) -> None:
        """Take some passes that arrive together."""
        items = (messages.Item(messages.Kind.PASS, self.state.step, part) for part in parts)
        self.handle([decode_reply("r0", item, self.replies[item.part]) for item in items])

    def handle(self, events: list[messages.Event]) -> None:
        """Take events, and then run the last computation that they ask for. It makes the others obsolete."""
        request = None
        for event in events:
            self.state, actions = transition(self.state, event, time.monotonic())
            for action in actions:
                if isinstance(action, messages.Compute):
                    request = action
                elif isinstance(action, messages.AppendCommit):
                    self.commit = action.commit
        if request is not None:
            self.handle([request.run()])

    def append(self) -> float:
        """Write the commit, open the next step, and return the seconds of the write."""
        commit = self.commit
        assert commit is not None and commit.pace is not None
        written = seconds(lambda: self.ledger.append(commit))
        self.handle([messages.CommitDurable(commit.step)])
        return written


def milliseconds(times: list[float]) -> str:
    """Return the median and the range."""
    return f"{spread([1e3 * value for value in times], digits=1)} ms"


def measure(rounds: int) -> list[Row]:
    """Time passes that arrive one by one, passes that arrive together, and the baseline, in turn."""
    passes = random_passes()
    one_pass = []
    after_last = []
    together = []
    released = []
    written = []
    with TemporaryDirectory() as folder, Ledger.create(folder, {}) as ledger:
        coordinator = Coordinator(ledger, passes)

        def one_by_one() -> None:
            for part in range(PASSES - 1):
                coordinator.receive(range(part, part + 1))

        for _ in range(rounds):
            one_pass.append(cpu_seconds(one_by_one) / (PASSES - 1))
            after_last.append(seconds(lambda: coordinator.receive(range(PASSES - 1, PASSES))))
            written.append(coordinator.append())
            together.append(seconds(lambda: coordinator.receive(range(PASSES))))
            written.append(coordinator.append())
            released.append(seconds(lambda: released_commit(passes)))
    title = f"from the last of {PASSES} passes to the commit, if the others have been added"
    return [
        Row(title, milliseconds(after_last), f"≤ {TARGET * 1e3:.0f} ms", median(after_last) <= TARGET),
        Row("the same / adding all after the last, as 0.3.0", str(Ratio(after_last, released)), "reported", None),
        Row(f"all {PASSES} arrive in the same instant / 0.3.0", str(Ratio(together, released)), "reported", None),
        Row("CPU time for a pass that arrives alone", milliseconds(one_pass), "reported", None),
        Row("append and fsync of the commit, 1.4 MB", milliseconds(written), "reported", None),
    ]


def main() -> None:
    """Write the section `summing` of RESULTS.md."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    rows = measure(parser.parse_args().rounds)
    write_section("summing", "The sum of a step's passes", "OMP_NUM_THREADS=1 python -m benchmarks.summing", rows)


if __name__ == "__main__":
    main()
