"""The coordinator's time between the last of 64 passes and their commit, at the size of Llama-8B with LoRA r = 2.

    OMP_NUM_THREADS=1 python -m benchmarks.size.summing

This is the sum with one reducer, in the coordinator. `benchmarks.size.reducers` measures it split among machines.
It runs the wire format, the state machine and its computations without Ray, up to the commit with its pace and hash.
After the last pass remain its addition, the rotation and rounding of the sum, and SHA-256, on up to 8 threads.
"""

from __future__ import annotations

import argparse
import time
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np

from actors.protocol import messages
from actors.protocol.opening import initial_state
from actors.protocol.settings import Settings
from actors.protocol.state_machine import transition
from actors.protocol.wire import decode_reply, encode_reply
from benchmarks.support.common import cpu_seconds, seconds
from benchmarks.support.figures import Figure, record
from zoray.ledger.commits import SLOPE_BLOCK, Commit
from zoray.ledger.log import Ledger
from zoray.step.codecs.rounding import Rounding
from zoray.step.optimizers.adamw import AdamW
from zoray.step.pacing.pace import Pacing
from zoray.step.recipe import plain_recipe
from zoray.step.records import EncodedGradient, Kind, PassResult
from zoray.step.step import Committer

PASSES = 64

WEIGHTS = 32 * 2 * (9 * 4096 + 2 * 1024 + 3 * 14336)
"""Layers times rank times the inputs and outputs of a layer's seven matrices."""

BLOCKS = WEIGHTS // SLOPE_BLOCK
ROUNDING = Rounding(AdamW().bits)


def random_passes() -> list[EncodedGradient]:
    """Return passes whose blocks differ 16-fold in size, by a factor of 2 between passes, as do their targets."""
    rng = np.random.default_rng(0)
    usual = rng.integers(76, 92, BLOCKS)
    return [
        EncodedGradient(
            int(rng.integers(700, 1400)),
            (usual + rng.integers(-2, 3, BLOCKS)).astype(np.uint8).tobytes(),
            rng.bytes(BLOCKS * ROUNDING.block_bytes),
        )
        for _ in range(PASSES)
    ]


class Coordinator:
    """The state machine of a run whose batch has doubled, with one replica that runs all passes at once."""

    def __init__(self, ledger: Ledger, passes: list[EncodedGradient]) -> None:
        recipe = plain_recipe(AdamW(), PASSES // 2, 0).for_ledger({"sketches": [[BLOCKS, SLOPE_BLOCK, 1.0]]})
        pacing = Pacing(recipe.plan, 10**6, later_sizes=((0, PASSES),))
        settings = Settings(pacing.max_steps, Committer(recipe), lambda _: 1e-4, offloads=True, pacing=pacing)
        self.ledger = ledger
        self.state = initial_state(settings, 0, ledger.head)
        self.commit: Commit | None = None
        item = messages.Item(Kind.PASS, 0)
        results = (PassResult((), 0.0, 1.0, sketches=sketches, gradient_rms=1.0) for sketches in passes)
        self.replies = [encode_reply(messages.Reply("r0", item, result)) for result in results]
        self.handle([messages.ReplicaReady("r0", 0, width=PASSES)])

    def receive(self, parts: range) -> None:
        """Take some passes that arrive together."""
        items = (messages.Item(Kind.PASS, self.state.step, part) for part in parts)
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


def measure(rounds: int) -> list[Figure]:
    """Time passes that arrive one by one, and passes that arrive together, in turn."""
    passes = random_passes()
    one_pass = []
    after_last = []
    together = []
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
    return [
        Figure(
            "sum",
            after_last_ms=1e3 * median(after_last),
            together_ms=1e3 * median(together),
            pass_cpu_ms=1e3 * median(one_pass),
            fsync_ms=1e3 * median(written),
        )
    ]


def main() -> None:
    """Measure, and record the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    record(__file__, measure(parser.parse_args().rounds))


if __name__ == "__main__":
    main()
