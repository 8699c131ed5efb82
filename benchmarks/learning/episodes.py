"""What the episodes of `zoray init agent` learn, as a user runs them: python -m benchmarks.learning.episodes."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.support.commands import train_on_rewards, zoray
from benchmarks.support.common import FEW_STEPS, sized
from benchmarks.support.figures import Figure, record
from zoray.run.folder import RunFolder

SEEDS = sized((0, 1), (0,))


def train(seed: int) -> Figure:
    """Return the example's held-out reward before and after training."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        zoray("init", "agent", folder=folder).check_returncode()
        train_on_rewards("run.yaml", "run_name=agent", f"seed={seed}", *FEW_STEPS, folder=folder)
        first, *_, last = RunFolder(folder / "runs" / "agent").rows("evaluations")
    return Figure(f"agent-{seed}", before=abs(first["loss"]), after=abs(last["loss"]))


if __name__ == "__main__":
    record(__file__, map(train, SEEDS))
