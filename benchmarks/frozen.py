"""What sharing the frozen lower blocks between signs saves: python -m benchmarks.frozen MODEL SST2_TRAIN_FILE."""

from __future__ import annotations

import sys
from pathlib import Path

import torch

import zoray
from benchmarks.common import Row, in_turn, write_section
from zoray.config import load
from zoray.data.load import Batches, load_task
from zoray.models.core_file import make_core_file, with_core
from zoray.models.load import load_model, load_tokenizer


def main() -> None:
    """Write the section `frozen` of RESULTS.md."""
    folder, data = (Path(each).resolve() for each in sys.argv[1:])
    keys = [f"model={folder}", f"task.train={data}", "trainable={core: {}}"]
    config = load(Path(__file__).with_name("real.yaml"), keys)
    torch.set_num_threads(1)
    task, model = load_task(config, load_tokenizer(config)), load_model(config)
    model = with_core(config, model, make_core_file(config, model, task))
    batches = Batches(config, task, model)
    plain, shared = (zoray.Replica(model, objective=task.objective) for _ in range(2))
    for replica in (plain, shared):
        replica.prove(batches.first())
    plain._prober.shared_blocks = []

    def step(replica: zoray.Replica) -> None:
        for number, directions in enumerate(config.passes):
            replica.run_pass(0, directions, batches.of_pass(0, number), config.epsilon)

    ratio = in_turn(lambda: step(plain), lambda: step(shared), 7)
    figure = "a step with cores in the layers, one thread: all blocks for both signs / frozen blocks once"
    write_section("frozen", "Frozen blocks", "python -m benchmarks.frozen", [Row(figure, str(ratio), "reported", None)])


if __name__ == "__main__":
    main()
