"""The check that a delayed pass sends the same message at each step at which it may run."""

import torch

from tests.support.adamw import flat

BY_SPSA = {"optimizer": None, "method": "evolution", "trainable": "lora", "directions": 2, "learning_rate": 0.05}


def message(worker, step, part=0):
    result = worker.run_pass(step, part)
    return repr(result), result.sketches  # the repr leaves out the bytes, and NaN differs from itself


def check_passes_at_each_step(run):
    """Train, and run each pass on the replica at all steps that may, the latest pass first."""
    replica = run.replica
    messages = {}

    def compare():
        digest = replica.digest()
        for step in reversed(range(replica.step, replica.step + replica.delay + 1)):
            sent = message(run.worker, step)
            assert messages.setdefault(step, sent) == sent, (replica.step, step)
        assert replica.digest() == digest

    first = flat(run.model)
    compare()
    for _ in run.steps():
        compare()
    assert not torch.equal(flat(run.model), first)
