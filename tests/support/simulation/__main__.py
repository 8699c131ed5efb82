"""Play new random schedules for a while, and print the story of the first one that fails."""

import argparse
import itertools
import secrets
import sys
import time
import traceback
from collections import Counter

from tests.support.simulation.requirements import InvariantError
from tests.support.simulation.scenarios import any_schedule


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser("python -m tests.support.simulation", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--seed", type=int, help="play only this schedule, and print its story")
    args = parser.parse_args(arguments)
    deadline = time.monotonic() + 60 * args.minutes
    first = secrets.randbelow(10**9) if args.seed is None else args.seed
    excused = Counter()
    for seed in itertools.count(first):
        world = any_schedule(seed)
        try:
            world.run()
        except Exception as error:
            print(world.told())
            if cause := error.__cause__ if isinstance(error, InvariantError) else error:
                traceback.print_exception(cause, file=sys.stdout)
            print(f"\nFAILED: {error}\nRepeat it with: make simulate SEED={seed}")
            return 1
        excused.update(kind for kind in world.happened if kind.startswith(("runs ended", "undetectable")))
        if args.seed is not None:
            print(world.told())
        if args.seed is not None or time.monotonic() >= deadline:
            break
    print(f"{seed + 1 - first} schedules from seed {first} on have shown no fault.")
    for kind, schedules in sorted(excused.items()):
        print(f"{schedules:6} with {kind}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
