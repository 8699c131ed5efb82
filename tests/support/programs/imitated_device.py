"""A device that computes on the CPU, and reports what CUDA refuses: an operation on its tensors and the CPU's.

torch cannot forget a backend, so this runs as a program: `python -m tests.support.programs.imitated_device RUN_FILE...`
trains each run on the device, and saves what came out beside its file. The runs `tokens` and `turns` only sample, and
`loading` only loads.
"""

import sys
import traceback
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.utils._python_dispatch import TorchDispatchMode, return_and_correct_aliasing
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend
from torch.utils.checkpoint import set_checkpoint_early_stop

from tests.support.local_run import LocalRun
from zoray._core.config.load import load
from zoray._core.loading.check import Reference
from zoray._core.loading.load import load_model, load_placed, make_replica
from zoray._core.models.source import load_tokenizer
from zoray._core.rollouts.groups import with_samples
from zoray._core.rollouts.turn_cache import TurnCache
from zoray._core.schema.replica_keys import LoadCheckKeys

NAME = "imitated"
aten = torch.ops.aten

COPIES = {aten.copy_.default, aten._to_copy.default, aten._foreach_copy_.default}
INDEXING = {aten.index.Tensor, aten.index_put.default, aten.index_put_.default, aten._index_put_impl_.default}
"""The indices, which are the second argument, may be on the CPU."""

mixed = []
"""The operations that have mixed the two, each with its stack. A self-check would catch an exception."""

WAITING = {aten._local_scalar_dense.default, aten.nonzero.default, aten.equal.default, aten.masked_select.default}
"""Operations whose result or its shape the host must know."""

tally = Counter()
"""Numbers of the device's `operations` other than views, of the host's `waits`, and of `uploaded` bytes."""


class OnDevice(torch.Tensor):
    """A tensor of the device. `content` has its values."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, content):
        layout = {"strides": content.stride(), "storage_offset": content.storage_offset(), "dtype": content.dtype}
        tensor = torch.Tensor._make_wrapper_subclass(cls, content.shape, device=torch.device(NAME, 0), **layout)
        tensor.content = content
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        return dispatch(func, args, kwargs or {})

    def tolist(self):
        return self.cpu().tolist()

    def __repr__(self):
        return f"OnDevice({self.content})"


class Imitation(TorchDispatchMode):
    """Sees also the operations that make a tensor on the device."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        return dispatch(func, args, kwargs or {})


def dispatch(func, args, kwargs):
    """Run one operation on the contents of its tensors."""
    target = kwargs.get("device")
    to_device = target is not None and target.type == NAME
    if not to_device and not any(isinstance(leaf, OnDevice) for leaf in tree_leaves((args, kwargs))):
        return func(*args, **kwargs)
    note_mixing(func, args, kwargs)
    count(func, args, kwargs)
    plain_args, plain_kwargs = tree_map_only(OnDevice, lambda tensor: tensor.content, (args, kwargs))
    if to_device:
        plain_kwargs["device"] = torch.device("cpu")
    result = sqrt(*plain_args) if func is aten.sqrt.default else func(*plain_args, **plain_kwargs)
    if (target is not None and not to_device) or (func is aten.copy_.default and not isinstance(args[0], OnDevice)):
        return result
    result = tree_map_only(torch.Tensor, OnDevice, result)
    if func.is_view or func._schema.is_mutable:
        return return_and_correct_aliasing(func, args, kwargs, result)
    return result


def count(func, args, kwargs):
    """Add an operation to the tally. The host waits for a copy, except for one to the device with `non_blocking`."""
    tally["operations"] += not func.is_view
    tensors = [leaf for leaf in tree_leaves(args) if isinstance(leaf, torch.Tensor)]
    on_cpu = [tensor for tensor in tensors if not isinstance(tensor, OnDevice) and tensor.dim()]
    tally["uploaded"] += sum(tensor.nbytes for tensor in on_cpu)
    is_download = kwargs.get("device") == torch.device("cpu")
    has_mask = func in INDEXING and any(index is not None and index.dtype == torch.bool for index in args[1])
    tally["waits"] += func in WAITING or is_download or has_mask or bool(on_cpu and not kwargs.get("non_blocking"))


def sqrt(values):
    """Round correctly, as CUDA does."""
    return values.double().sqrt().to(values.dtype)


def note_mixing(func, args, kwargs):
    """Note an operation on the device that has a generator or a tensor of the CPU, other than a number to read."""
    if func in COPIES or func.__name__.split(".")[0].endswith("_like"):
        return
    operands = tree_leaves(((args[0], *args[2:]) if func in INDEXING else args, kwargs))
    written = tree_leaves(kwargs.get("out", args[:1])) if func._schema.is_mutable else []
    for operand in operands:
        is_on_cpu = isinstance(operand, torch.Tensor) and not isinstance(operand, OnDevice)
        is_number = is_on_cpu and operand.dim() == 0 and not any(operand is tensor for tensor in written)
        if (is_on_cpu and not is_number) or isinstance(operand, torch.Generator):
            mixed.append(f"{''.join(traceback.format_stack())}{func} mixes the device with the CPU")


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
    rows = {0: [5, 6, 7, 8, 9], 1: [9, 8], 2: [5, 6, 7, 8, 9]}
    cache = TurnCache(load_model(config).to(device), rows, 3, device)
    errors = []
    for _ in range(2):
        cache.read_contexts(rows)
        for _ in range(3):
            rows = {row: [*ids, 10 + row + len(ids)] for row, ids in rows.items()}
            logits = cache.read({row: ids[-1] for row, ids in rows.items()}).cpu().float()
            alone = torch.stack([plain(torch.tensor([rows[row]])).logits[0, -1] for row in cache.rows]).float()
            errors.append(float((logits - alone).norm() / alone.norm()))
        rows = {row: [*ids, *range(6, 7 + row)] for row, ids in rows.items()}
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
    operations = {
        "add": lambda: here + torch.ones(2),
        "index the CPU": lambda: torch.ones(2)[here.long()],
        "write a number": lambda: torch.tensor(1.0).add_(here.sum()),
        "backward": lambda: here.clone().requires_grad_().exp().mul(torch.ones(2)).sum().backward(),
        "generator": lambda: torch.rand(2, device=NAME, generator=torch.Generator()),
        "read a number": lambda: here + torch.tensor(1.0),
        "index the device": lambda: here[torch.tensor([0])],
        "copy": lambda: torch.ones(2).copy_(here),
    }
    refused = {}
    for name, operation in operations.items():
        operation()
        refused[name] = bool(mixed)
        mixed.clear()
    return refused


def main(run_files):
    _setup_privateuseone_for_python_backend(NAME)
    getattr(torch, NAME).get_amp_supported_dtype = list  # checkpointing asks for it
    torch._C._set_only_lift_cpu_tensors(True)  # `torch.tensor(..., device=...)` then copies where the mode sees it
    torch.__future__.set_swap_module_params_on_conversion(True)  # tied weights stay tied, as on a GPU
    with (
        Imitation(),
        patch("zoray._core.backward.runner.free_bytes", lambda device: 2**34),
        set_checkpoint_early_stop(False),  # with a backend in Python, an exception in a backward pass aborts
    ):
        print(sorted(name for name, refused in refusals().items() if refused))
        for path in map(Path, run_files):
            config = load(path)
            only = {"tokens": of_tokens, "turns": of_turns, "loading": of_loading}.get(config.run_name)
            result = {config.run_name: only(config)} if only else train(config, NAME)
            torch.save({**result, "mixed": mixed[:1]}, path.with_suffix(".pt"))
            mixed.clear()


if __name__ == "__main__":
    main(sys.argv[1:])
