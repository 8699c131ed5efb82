"""Count what a run takes for dead while its machines are only overloaded.

    python -m benchmarks.elasticity.overload [--load 20] [--minutes 10]

Three machines train as `zoray-shards` of benchmarks.elasticity.spot does, and it needs root too. Then as many endless
loops as `--load` says compete for the cores, at the priority of all of Ray's processes. No machine is taken away.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from pathlib import Path

from benchmarks.support.commands import rows
from benchmarks.support.figures import Figure, record
from benchmarks.support.spot_machines import SpotCluster, isolate
from benchmarks.support.spot_trainers import Zoray
from benchmarks.support.spot_work import write_data
from zoray.run.folder import RunFolder

MACHINES = 3
LOAD = 20
MINUTES = 10.0


def measure(folder: Path, load: int, minutes: float) -> Figure:
    """Overload a run, and read its log."""
    write_data(folder)
    trainer = Zoray(folder, on_shards=True)
    cluster = SpotCluster(trainer, {})
    try:
        cluster.start(f"node{number}" for number in range(MACHINES))
        began = time.time()
        for _ in range(load):
            cluster.run(cluster.head, "load", ["sh", "-c", "while :; do :; done"])
        time.sleep(60 * minutes)
        average = os.getloadavg()[0]
    finally:
        cluster.close()
    events = [event for event in RunFolder(trainer.path).rows("events") if event["time"] > began]
    log = (trainer.path / "log.txt").read_text()
    print(log)
    return Figure(
        "load",
        load=average,
        minutes=minutes,
        steps=sum(row["time"] > began for row in rows(trainer.path)),
        suspected=log.count(" is silent"),
        restarted=sum(event["event"] == "started" for event in events),
        takeovers=(folder / "trainer.log").read_text().count("takes over"),
    )


def main() -> None:
    """Measure, and record the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--load", type=int, default=LOAD)
    parser.add_argument("--minutes", type=float, default=MINUTES)
    args = parser.parse_args()
    isolate(__spec__.name)
    with tempfile.TemporaryDirectory() as folder:
        figure = measure(Path(folder), args.load, args.minutes)
    record(__file__, [figure], is_trial=(args.load, args.minutes) != (LOAD, MINUTES))


if __name__ == "__main__":
    main()
