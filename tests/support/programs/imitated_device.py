"""Trains resident replicas on the imitated GPU, and saves what came out beside each run file.

    python -m tests.support.programs.imitated_device RUN_FILE...

The runs `tokens` and `turns` only sample, and `loading` only loads.
"""

import sys
from pathlib import Path
from unittest.mock import patch

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook

from tests.support import imitated_cuda
from tests.support.imitated_cuda.streams import faults, tally
from tests.support.local_run import LocalRun
from zoray.generation.cache import NO_SLOTS, Cache
from zoray.generation.forward import Span, lay_out, logits_of
from zoray.generation.sampler import Draws
from zoray.model.weights.source import load_tokenizer
from zoray.run_file.load import load
from zoray.schema.replica_keys import LoadCheckKeys
from zoray.step.loading.check import Reference
from zoray.step.loading.load import load_model, load_placed, make_replica
from zoray.step.rollouts.groups import with_samples

NAME = "cuda"


def train(config, device="cpu"):
    """Return what a run's steps and its evaluation give, and how its model was run."""
    run = LocalRun(config, device=device)
    before = trained(run)
    losses = [commit.loss for commit in run.steps()]
    batches = map(run.batches.of_evaluation, range(run.task.eval_batches))
    held_out = [run.worker.evaluate(batch) for batch in batches]
    return {
        "losses": losses,
        "held_out": [part.loss for part in held_out],
        "change": trained(run) - before,
        "packed": run.header.get("packed", False),
        "devices": {tensor.device.type for tensor in (*run.model.parameters(), *run.replica.moments.values())},
    }


def of_tokens(config):
    """Return the number of rows and the tally of each token that a pass samples, but for the first and the last."""
    run = LocalRun(config, device=NAME)
    recipe = run.worker.recipe
    recipe.estimator.set_up(run.replica.prepared_runner)
    rows = with_samples(*run.batches.of_pass(0, 0), config.task.samples, config.seed, 0)
    tallies = []

    def note(module, inputs):
        tallies.append({**tally, "rows": inputs[0].numel()})
        tally.clear()

    with run.model.get_input_embeddings().register_forward_pre_hook(note):
        run.task.objective.player.with_replica(run.replica, rows, 1.0)
    return tallies[2:]


@torch.no_grad()
def of_turns(config):
    """Return how far the sampler's logits are from the plain model's at each token of two turns, as a share of them."""
    device = torch.device(NAME, 0)
    plain = load_model(config)
    model = load_model(config).to(device)
    errors = []
    for is_fused in (True, False):
        cache = Cache(model, device, 4)
        cache.is_fused = is_fused
        rows = [[5, 6, 7, 8, 9], [9, 8], [5, 6, 7, 8, 9]]
        slots = [cache.extended(NO_SLOTS, 32) for _ in rows]
        unread = list(map(len, rows))
        for number in range(8):
            spans = [Span(ids[-count:], own[: len(ids)]) for ids, count, own in zip(rows, unread, slots, strict=True)]
            logits = logits_of(model, cache, lay_out(cache, spans, Draws(), False)).cpu().float()
            alone = torch.stack([plain(torch.tensor([ids])).logits[0, -1] for ids in rows]).float()
            errors.append(float((logits - alone).norm() / alone.norm()))
            unread = [1, 2, 3] if number == 3 else [1, 1, 1]
            rows = [
                [*ids, *range(10 + len(ids), 10 + len(ids) + count)] for ids, count in zip(rows, unread, strict=True)
            ]
    return errors


def of_loading(config):
    """Return the most weights that the host holds while a model loads to the device, and what the device then has."""
    read = []
    most = 0

    def note(module, name, parameter):
        nonlocal most
        read.append((module, name))
        on_host = {owner._parameters.get(key) for owner, key in read} - {None}
        most = max(most, sum(weight.is_cpu and hasattr(weight, "_is_hf_initialized") for weight in on_host))

    reference = Reference(LoadCheckKeys.of(config), load_tokenizer(config), NAME)
    with register_module_parameter_registration_hook(note), patch.object(type(config), "device", NAME):
        model, memory = load_placed(config, num_labels=2, reference=reference)
    replica = make_replica(config, model, b"", memory=memory)
    reference.check(replica)
    devices = {tensor.device.type for tensor in (*model.parameters(), *model.buffers())}
    return {"on host": most, "devices": devices, "digest": replica.base_digest()}


def trained(run):
    return torch.cat([shard.values.detach().flatten().cpu().float() for shard in run.replica.memory.shards()])


def refusals():
    """Return for some operations whether the device refuses them."""
    here = torch.ones(2, device=NAME)
    hooked = here.clone().requires_grad_()
    hooked.register_hook(lambda gradient: gradient * torch.ones(2))
    operations = {
        "add": lambda: here + torch.ones(2),
        "index the CPU": lambda: torch.ones(2)[here.long()],
        "write a number": lambda: torch.tensor(1.0).add_(here.sum()),
        "backward": lambda: hooked.exp().sum().backward(),
        "generator": lambda: torch.rand(2, device=NAME, generator=torch.Generator()),
        "read a number": lambda: here + torch.tensor(1.0),
        "index the device": lambda: here[torch.tensor([0])],
        "copy": lambda: torch.ones(2).copy_(here),
    }
    refused = {}
    for name, operation in operations.items():
        operation()
        refused[name] = bool(faults)
        faults.clear()
    return refused


def main(run_files):
    imitated_cuda.install()
    print(sorted(name for name, refused in refusals().items() if refused))
    for path in map(Path, run_files):
        config = load(path)
        only = {"tokens": of_tokens, "turns": of_turns, "loading": of_loading}.get(config.run_name)
        result = {config.run_name: only(config)} if only else train(config, NAME)
        torch.save({**result, "faults": [stack + fault for fault, stack in faults.items()]}, path.with_suffix(".pt"))
        faults.clear()


if __name__ == "__main__":
    main(sys.argv[1:])
