"""Trains each run on the imitated GPU twice, with and without CUDA graphs, and saves both results beside its file.

python -m tests.support.programs.imitated_graphs RUN_FILE...
"""

import sys
from pathlib import Path

import torch

from tests.support import imitated_cuda
from tests.support.imitated_cuda.streams import faults, tally
from tests.support.replays import in_both_ways, serve_both_ways
from zoray.run_file.load import load


def main(run_files):
    imitated_cuda.install()
    for path in map(Path, run_files):
        config = load(path)
        result = (serve_both_ways if config.run_name == "serving" else in_both_ways)(config, tally)
        torch.save({**result, "faults": [stack + fault for fault, stack in faults.items()]}, path.with_suffix(".pt"))
        faults.clear()


if __name__ == "__main__":
    main(sys.argv[1:])
