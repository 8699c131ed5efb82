"""What a sharded replica must do, in each of its processes.

    python -m tests.support.programs.shards RANK SIZE PLACE FOLDER DEVICE FIRST_CHECK

`test_sharded.py` starts the processes. Each compares with a resident replica of its own.
"""

from __future__ import annotations

import math
import os
import shutil
import signal
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import distributed, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.modules.module import register_module_parameter_registration_hook
from transformers import AutoConfig

from launch.doctor.hardware import check_prefetch
from tests.support.directions import commit_of
from tests.support.local_run import LocalRun
from tests.support.memory import batch_of, load
from tests.support.quantized_stores import quantized_config, trained
from tests.support.renamed import renamed
from tests.support.run_builder import write_config
from tests.support.sharded_adapters import check_continued_adapter
from tests.support.snapshots import save
from zoray.errors import ModelError, NumericsError
from zoray.model.forward.loss import RowLosses
from zoray.model.replica import Replica
from zoray.model.weights.bnb import quantized_layers
from zoray.run.snapshot import load_newest
from zoray.run_file.load import load as load_config
from zoray.schema.plan import HybridPlan
from zoray.shards.arrival import noting_progress
from zoray.shards.blocks import transformer_blocks
from zoray.shards.partitioning import partitioned_loading
from zoray.shards.process_group import join_process_group, peer_failed
from zoray.shards.zero3 import Zero3
from zoray.step.gradients.hybrid import Hybrid, HybridCodec, HybridOptimizer
from zoray.step.gradients.spsa import Spsa
from zoray.step.loading.load import load_model, load_placed, make_batches, make_replica, make_trainable_file
from zoray.step.optimizers.muon import Muon
from zoray.step.recipe import Recipe, make_recipe, plain_recipe
from zoray.step.records import Step
from zoray.step.rollouts.groups import with_samples
from zoray.step.step import Committer, Worker
from zoray.step.trainables.new_tokens import add_token_rows

RANK, SIZE, DEVICE = int(sys.argv[1]), int(sys.argv[2]), sys.argv[5]


def from_all(value: Any) -> list[Any]:
    """The value that each process has."""
    found: list[Any] = [None] * SIZE
    distributed.all_gather_object(found, value)
    return found


def batch(seed: int, **sizes: int) -> dict[str, torch.Tensor]:
    return {name: values.to(DEVICE) for name, values in batch_of(seed, **sizes).items()}


@contextmanager
def failing(module: nn.Module, error: Exception) -> Iterator[None]:
    """Calls of a module fail."""

    def fail(*_: object) -> None:
        raise error

    hook = module.register_forward_pre_hook(fail)
    try:
        yield
        raise AssertionError("the forward went through")
    except type(error):
        pass
    finally:
        hook.remove()


def check_run(folder: Path, dtype: str, offload: bool, **keys: Any) -> None:
    """Losses, weights and digests are a resident replica's, whatever the other processes run at the same time."""
    resident = Replica(load(folder, dtype, **keys).to(DEVICE), 7)
    with partitioned_loading(getattr(torch, dtype), offload):
        model = load(folder, dtype, **keys)
    sharded = Replica(model, 7, memory=lambda model, directions: Zero3(model, directions, offload))
    assert sharded.base_digest() == resident.base_digest()
    for step in range(2):
        # The probe that measures the curvature takes one forward more, so all processes run the same one.
        curved = (step, 0, batch(step), 1e-3)
        assert sharded.probe(*curved, curvature=True) == resident.probe(*curved, curvature=True)
        own = (step, 1 + RANK, batch(10 * step + RANK, length=5 + 2 * RANK), 1e-3)
        assert sharded.probe(*own) == resident.probe(*own)
        if step == 0:
            # Copies that a failed forward leaves behind must not survive the update.
            with failing(
                [m for m in sharded.model.modules() if isinstance(m, nn.LayerNorm | nn.Linear)][-2], MemoryError()
            ):
                sharded.probe(*own)
        commit = commit_of(step, [3 + step, -127], eta=2.0**-9, decay=0.75 if step else 1.0)
        sharded.apply(commit)
        resident.apply(commit)
        assert sharded.digest() == resident.digest()
    assert sharded.evaluate(batch(RANK)).summary() == resident.evaluate(batch(RANK)).summary()
    place = str(folder.parent / "snapshots" / f"{folder.name}-{dtype}")
    digest = save(place, sharded)
    agreed = {2: (f"{digest:016x}", bytes(32))}
    # Each process needs only the part that it wrote.
    shutil.copytree(place, f"{place}-{RANK}", ignore=shutil.ignore_patterns(f"part-[!{RANK}]-*"))
    again = Replica(load(folder, dtype, **keys), 7, memory=Zero3)
    for replica, snapshots in ((again, f"{place}-{RANK}"), (Replica(load(folder, dtype, **keys), 7), place)):
        assert load_newest(snapshots, replica, agreed) is not None and replica.digest() == resident.digest()


def check_transfers_of_loading(folder: Path) -> None:
    """While a model loads, each process receives its own parts once, and no whole weight. Its share advances."""
    with (
        noting_progress(),
        patch("zoray.shards.arrival.share_line") as line,
        partitioned_loading(torch.float32),
        patch.object(distributed, "scatter", wraps=distributed.scatter) as scatter,
        patch.object(distributed, "broadcast", wraps=distributed.broadcast) as broadcast,
    ):
        model = load(folder)
    received = sum(call.args[0].nbytes for call in scatter.call_args_list)
    assert received == sum(weight.ds_tensor.nbytes for weight in model.parameters())
    assert not broadcast.called
    shares = [call.args[1] for call in line.call_args_list]
    assert shares == sorted(shares) and len(set(shares)) > scatter.call_count and shares[-1] == 1


def prepared(recipe: Recipe, replica: Replica, of_step: Callable[[int], Any]) -> tuple[Worker, Any]:
    """Return a worker whose passes read a batch of their step, and its header."""
    data = SimpleNamespace(device="", first=lambda: batch(0), of_pass=lambda step, *_: [of_step(step)])
    worker = Worker(recipe, replica, data)
    header = worker.prepare()
    worker.follow(header)
    return worker, header


MUON = plain_recipe(Muon(), 2, 4000)
HYBRID = Recipe(
    HybridPlan(2, 1),
    MUON.source,
    Hybrid(replace(MUON.estimator, blocks=1), Spsa(curvature=True)),
    HybridCodec(MUON.codec),
    HybridOptimizer(MUON.optimizer, 1.0),
)


def check_backprop(folder: Path, dtype: str, recipe: Recipe, **keys: Any) -> None:
    """Sketches and updates are a resident replica's, also with another batch in each process."""
    resident = Replica(load(folder, dtype, **keys).to(DEVICE), 7)
    with partitioned_loading(getattr(torch, dtype)):
        model = load(folder, dtype, **keys)
    sharded = Replica(model, 7, memory=Zero3)

    def own(step: int) -> dict[str, torch.Tensor]:
        return batch(10 * step + RANK, length=5 + 2 * RANK)

    of_resident, header = prepared(recipe, resident, own)
    of_sharded, sharded_header = prepared(recipe, sharded, own)
    assert sharded_header == header
    committer, before = Committer(of_sharded.recipe), resident.digest()
    for step in range(2):
        results = [of_sharded.run_pass(step, part) for part in (0, 1)]
        # The repr of sketches leaves out their bytes, and NaN differs from itself.
        expected = [of_resident.run_pass(step, part) for part in (0, 1)]
        assert [(repr(one), one.sketches) for one in results] == [(repr(one), one.sketches) for one in expected]
        assert all(weight.numel() == 0 and weight.grad is None for weight in sharded.memory.parameters.values())
        commit = committer.commit(Step(step, learning_rate=0.05), from_all(results)[0]).commit
        sharded.apply(commit)
        resident.apply(commit)
        assert sharded.digest() == resident.digest() != before
        assert sharded.evaluate(batch(RANK)).summary() == resident.evaluate(batch(RANK)).summary()


def check_without_a_private_function(folder: Path, name: str) -> None:
    """If transformers renames it, shards still load a resident replica's weights, and warn."""
    resident = Replica(load(folder, "float32").to(DEVICE), 7)
    with renamed(name), patch("logging.Logger.warning") as warning, partitioned_loading(torch.float32):
        model = load(folder, "float32")
    assert name in str(warning.call_args_list)
    assert Replica(model, 7, memory=Zero3).base_digest() == resident.base_digest()


def check_token_rows(folder: Path) -> None:
    """Trained rows of tied or untied matrices give a resident replica's slopes, with both estimators."""
    whole = load(folder, "float32", trainable="lora").to(DEVICE)
    with partitioned_loading(torch.float32):
        parts = load(folder, "float32", trainable="lora")
    results = []
    for model, keys in ((whole, {}), (parts, {"memory": Zero3})):
        add_token_rows(model, range(5, 30))
        replica = Replica(model, 7, **keys)
        worker, _ = prepared(MUON, replica, lambda _: batch(1))
        result = worker.run_pass(0, 0)
        results.append((repr(result), result.sketches, replica.probe(0, 0, batch(1), 1e-3)))  # repr, for its NaN
    assert results[0] == results[1]


def check_policy_gradient(folder: Path, **keys: Any) -> None:
    """The model is gathered once for all tokens if it fits. Processes may have unequal numbers of backward passes."""
    task = {"reward": "tests.support.reward_functions:variety", "prompt": "{text[:12]}", "chat": False, "stop": ["k"]}
    keys |= {"task": task | {"max_new_tokens": 24, "max_length": 32}, "optimizer": "adamw", "beta": 0.1}
    config = load_config(write_config(folder.parent / f"reward-{RANK}", kind="reward", base=str(folder), **keys))
    resident = LocalRun(config, device=DEVICE)
    with partitioned_loading(torch.float32):
        model = load_model(config)
    replica = make_replica(config, model, resident.trainable_file, resident.task.objective, Zero3)
    sharded = Worker(make_recipe(config), replica, resident.batches)
    sharded.follow(sharded.prepare())
    weight = model.get_decoder().layers[0].mlp.up_proj.base_layer.weight
    gatherer = replica.memory.gatherer
    rows = with_samples(*resident.batches.of_pass(0, RANK % 2), 4, 0, 0)
    assert resident.header["packed"]
    expected = resident.task.objective.player.with_replica(resident.replica, rows, 1.0)
    for free, is_once in ((2**40, True), (2**40 * RANK, False)):
        with (
            patch("zoray.shards.zero3.free_bytes", return_value=free),
            patch.object(gatherer, "gather", wraps=gatherer.gather) as gather,
        ):
            assert resident.task.objective.player.with_replica(replica, rows, 1.0) == expected
        assert (gather.call_count == len(model.get_decoder().layers)) == is_once and weight.numel() == 0
    for has_gradient in (True, RANK > 0, False):
        with (
            patch("zoray.step.rollouts.groups.backward_tokens", return_value=200 + 500 * RANK),
            patch("zoray.step.rollouts.groups.Groups._is_used", return_value=has_gradient),
        ):
            sketches = sharded.run_pass(0, RANK).sketches
            assert sketches == resident.worker.run_pass(0, RANK).sketches and bool(sketches.slopes) == has_gradient


def check_delay(folder: Path, **keys: Any) -> None:
    """Passes at predicted weights and snapshots are a resident replica's. Passes of different steps are refused."""
    place = folder.parent / f"delay-{RANK}"
    config = load_config(write_config(place, base=str(folder), delay=2, max_steps=4, **keys))
    resident = LocalRun(config, device=DEVICE)

    def sharded_replica() -> Replica:
        with partitioned_loading(getattr(torch, config.dtype)):
            model = load_model(config)
        return make_replica(config, model, resident.trainable_file, resident.task.objective, Zero3)

    replica = sharded_replica()
    sharded = Worker(make_recipe(config), replica, resident.batches)
    sharded.follow(sharded.prepare())
    for commit in resident.steps():
        early = sharded.run_pass(commit.step + 1, 1 if config.estimator == "spsa" else RANK)
        expected = resident.worker.run_pass(commit.step + 1, 1 if config.estimator == "spsa" else RANK)
        assert (repr(early), early.sketches) == (repr(expected), expected.sketches)
        replica.apply(commit)
        assert replica.digest() == resident.replica.digest()
    snapshots = str(folder.parent / "snapshots" / f"delay-{config.estimator}")
    agreed = {4: (f"{save(snapshots, replica):016x}", bytes(32))}
    for joiner in (sharded_replica(), LocalRun(config, device=DEVICE).replica):
        assert load_newest(snapshots, joiner, agreed) is not None and joiner.digest() == resident.replica.digest()
    try:
        sharded.run_pass(4 + RANK % 2, 0)
        raise AssertionError("it was accepted")
    except NumericsError:
        assert replica.digest() == resident.replica.digest()


def check_quantized(folder: Path, bits: int, optimizer: str) -> None:
    """Each process holds a part of the quantized weights from the start, and computes what a resident replica does."""
    keys = {"bits": bits, "optimizer": optimizer, "base": folder, "gpus_per_replica": int(DEVICE == "cuda")}
    place = folder.parent / f"quantized-{RANK}"
    config = quantized_config(place, memory={"kind": "zero3", "shards": SIZE}, **keys)
    whole = []

    def note(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        whole.append(parameter)
        assert sum(not other.is_floating_point() and not other.is_meta and other.numel() > 0 for other in whole) <= 1

    with register_module_parameter_registration_hook(note):
        model, memory = load_placed(config)
    assert {layer.weight.numel() + layer.weight_scales.numel() for layer in quantized_layers(model).values()} == {0}
    resident = quantized_config(place, **keys)
    assert trained(config, model, memory) == trained(resident, *load_placed(resident))


def check_calibration(folder: Path, **keys: Any) -> None:
    """The shards find the factors that a resident replica does, and then have its weights and its slopes."""
    keys |= {"trainable": {"calibrated": {"examples": 8}}, "method": None, "gpus_per_replica": int(DEVICE == "cuda")}
    keys = {"directions_per_pass": 4} | keys  # the default of shards is smaller
    path = write_config(folder.parent / f"calibrated-{RANK}", base=str(folder), dtype="float32", **keys)
    resident = LocalRun(load_config(path), device=DEVICE)
    task = resident.task
    config = load_config(path, [f"memory={{kind: zero3, shards: {SIZE}}}"])
    model, memory = load_placed(config, num_labels=task.num_labels, id2label=task.id2label)
    assert make_trainable_file(config, model, task, memory) == resident.trainable_file
    replica = make_replica(config, model, resident.trainable_file, task.objective, memory)
    sharded = Worker(make_recipe(config), replica, resident.batches)
    sharded.follow(sharded.prepare())
    assert replica.base_digest() == resident.replica.base_digest()
    assert repr(sharded.run_pass(0, RANK)) == repr(resident.worker.run_pass(0, RANK))


def check_linear_probe(folder: Path, **keys: Any) -> None:
    """The shards divide the reading, and have a resident replica's bits; also if they join, and if one is streamed."""
    keys |= {"trainable": "head", "method": None, "per_direction_batch_size": 24, "max_steps": 2}
    keys |= {"kind": "classification", "gpus_per_replica": int(DEVICE == "cuda")}
    path = write_config(folder.parent / f"probe-{RANK}", base=str(folder), **keys)
    resident = LocalRun(load_config(path), device=DEVICE)
    task = resident.task
    base_digest = resident.replica.base_digest()
    commits = list(resident.steps())
    for store, is_first in product([f"{{kind: zero3, shards: {SIZE}}}", "{kind: streamed}"], [True, False]):
        config = load_config(path, [f"memory={store}"])
        model, memory = load_placed(config, num_labels=task.num_labels, id2label=task.id2label)
        if is_first:
            assert make_trainable_file(config, model, task, memory) == resident.trainable_file
        replica = make_replica(config, model, resident.trainable_file, task.objective, memory)
        worker = Worker(make_recipe(config), replica, make_batches(config, task, replica.model, DEVICE))
        worker.follow(worker.prepare())
        assert replica.base_digest() == base_digest
        replica.apply(commits)
        assert replica.digest() == resident.replica.digest()
        assert repr(worker.run_pass(2, 0)) == repr(resident.worker.run_pass(2, 0))
        embeddings = model.get_input_embeddings()
        with patch.object(embeddings, "forward", wraps=embeddings.forward) as forward:
            for number in range(task.eval_batches):
                expected = resident.worker.evaluate(resident.batches.of_evaluation(number))
                assert worker.evaluate(worker.data.of_evaluation(number)) == expected
        batches_read = sum(len(call.args[0]) > 2 for call in forward.call_args_list)  # trials have one or two rows
        assert replica.memory.takes_turns and batches_read == math.ceil(task.eval_batches / replica.memory.size)


def check_sweeps(folder: Path, **keys: Any) -> None:
    """Any number of passes take one gather of each block, and have a resident replica's bits."""
    path = write_config(folder.parent / f"sweeps-{RANK}", base=str(folder), directions=8, directions_per_pass=2, **keys)
    config = load_config(path)
    resident = LocalRun(config, device=DEVICE)
    replica = make_replica(config, load_model(config), resident.trainable_file, resident.task.objective, Zero3)
    sharded = Worker(make_recipe(config), replica, resident.batches)
    sharded.follow(sharded.prepare())
    memory = replica.memory
    parts = [0] if RANK else [1, 2, 3]
    blocks = replica.model.config.num_hidden_layers
    # Little memory in one process only, and the collective of GPUs.
    for step, (free, sweeps, by_broadcasts) in enumerate([(2**40, 1, DEVICE == "cpu"), (2**40 * RANK, 3, False)]):
        memory.gatherer.by_broadcasts = by_broadcasts
        with (
            patch("zoray.shards.zero3.free_bytes", return_value=free),
            patch.object(memory.gatherer, "gather", wraps=memory.gatherer.gather) as gather,
            patch.object(distributed, "broadcast", wraps=distributed.broadcast) as broadcast,
        ):
            results = memory.sweep([partial(sharded.run_pass, step, part) for part in parts])
        assert repr(results) == repr([resident.worker.run_pass(step, part) for part in parts])
        assert gather.call_count == blocks * (sweeps + (config.method == "fzoo")), gather.call_count
        outer = sum(".layers." not in name for name, _ in replica.model.named_parameters())
        assert broadcast.call_count == by_broadcasts * SIZE * (gather.call_count + outer)
        for either in (replica, resident.replica):
            either.apply(commit_of(step, [3, -127], eta=2.0**-9))
    check_prefetch(sharded)
    prefetch = memory.gatherer.prefetch

    def overwriting(block: Any) -> None:
        for weight in replica.model.get_decoder().layers[0].parameters():
            weight.data.zero_()
        prefetch(block)

    with patch.object(memory.gatherer, "prefetch", overwriting), pytest.raises(NumericsError, match="ahead"):
        check_prefetch(sharded)
    ran = []
    assert memory.divide([lambda n=n: ran.append(n) or -n for n in range(2 * SIZE)]) == [-n for n in range(2 * SIZE)]
    assert len(ran) == 2


def check_family(base: Path, **keys: Any) -> Worker:
    """A family's passes and evaluations on shards are those of a resident replica, and its forwards take turns."""
    path = write_config(base.parent / f"run-{RANK}", base=str(base), **keys)
    resident = LocalRun(load_config(path), device=DEVICE)
    config = load_config(path, [f"memory={{kind: zero3, shards: {SIZE}}}"])
    model, memory = load_placed(config)
    replica = make_replica(config, model, resident.trainable_file, resident.task.objective, memory)
    sharded = Worker(make_recipe(config), replica, resident.batches)
    sharded.follow(sharded.prepare())
    assert replica.memory.takes_turns
    passes = [partial(sharded.run_pass, step, RANK) for step in range(2)]
    results = replica.memory.sweep(passes) if config.estimator == "spsa" else [run() for run in passes]
    expected = [resident.worker.run_pass(step, RANK) for step in range(2)]
    assert [(repr(one), one.sketches) for one in results] == [(repr(one), one.sketches) for one in expected]
    rows = resident.batches.of_evaluation(0)
    assert sharded.evaluate(rows) == resident.worker.evaluate(rows)
    return sharded


def check_without_checkpointing(folder: Path, **keys: Any) -> None:
    """No block runs twice, and none stays in memory for the backward pass."""
    sharded = check_family(folder, gradient_checkpointing=False, **keys)
    blocks = transformer_blocks(sharded.replica.model)
    storages = []

    def note(block: nn.Module, _: object) -> None:
        assert all(storage.expired() for storage in storages)
        storages.append(StorageWeakRef(next(block.parameters()).untyped_storage()))

    calls = []
    for block in blocks:
        block.register_forward_pre_hook(note)
        next(block.children()).register_forward_pre_hook(lambda *_: calls.append(None))
    sharded.run_pass(0, RANK)
    assert len(calls) == len(storages) == len(blocks)


def check_families(folder: Path) -> None:
    """Check all families in a folder, and name each that fails."""
    failed = []
    for base in sorted(folder.glob("*/base")):
        kind = {"kind": "generation"} if AutoConfig.from_pretrained(base).is_encoder_decoder else {}
        for keys in ({"method": "mezo", "directions_per_pass": 1}, {"optimizer": "adamw"}):
            try:
                check_family(base, **keys, **kind)
            except Exception as error:
                failed.append(f"{base.parent.name}, {keys}: {error!r:.300}")
                traceback.print_exc(-4)
    assert not failed, "\n".join(failed)


class ReadsAhead(nn.Module):
    """Uses a weight of its last block before it calls any."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.embed = nn.Embedding(41, 7)
        self.blocks = nn.ModuleList(nn.Linear(7, 7) for _ in range(3))

    def forward(self, input_ids: torch.Tensor, **_: object) -> torch.Tensor:
        states = self.embed(input_ids) + self.blocks[-1].bias
        for block in self.blocks:
            states = block(states).tanh()
        return states @ self.embed.weight.t()


def check_weights_read_outside_of_their_block() -> None:
    resident, sharded = Replica(ReadsAhead().to(DEVICE), 7), Replica(ReadsAhead(), 7, memory=Zero3)
    for step in range(2):
        probes = [partial(Replica.probe, step=step, direction=k, batch=batch(k), epsilon=1e-3) for k in range(2)]
        assert probes[0](sharded) == probes[0](resident) and sharded.memory.takes_turns
        assert sharded.memory.sweep([partial(probe, sharded) for probe in probes]) == [p(resident) for p in probes]
        for replica in (sharded, resident):
            replica.apply(commit_of(step, [3, -127], eta=2.0**-9))
    assert torch.equal(sharded.model(**batch(0)), resident.model(**batch(0)))


def check_fault_of_one_process(folder: Path) -> None:
    """If one process fails at something, all raise, and none waits for another."""
    replica = Replica(load(folder), 7, memory=Zero3)

    def work() -> None:
        if RANK == SIZE - 1:
            raise OSError("disk full")

    try:
        replica.memory.together(work)
        raise AssertionError("it went through")
    except OSError as error:
        assert ("disk full" in str(error)) is (RANK == SIZE - 1)


class Chooses(nn.Module):
    """Rows go to the expert that their first token chooses, which is called only if there are any."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(3)
        self.embed = nn.Embedding(40, 8)
        self.experts = nn.ModuleList(nn.Linear(8, 40) for _ in range(4))

    def forward(self, input_ids: torch.Tensor, **_: object) -> Any:
        states, chosen = self.embed(input_ids), input_ids[:, 0] % 4
        logits = torch.zeros(*input_ids.shape, 40, device=states.device)
        for index in chosen.unique().tolist():
            rows = chosen == index
            logits[rows] = self.experts[index](states[rows])
        return SimpleNamespace(logits=logits)


def check_order_of_modules() -> None:
    """A model that calls other modules for other data is refused: processes gather weights for each other."""

    def loss(model: nn.Module, batch: dict[str, torch.Tensor]) -> RowLosses:
        logits = model(**batch).logits
        losses = nn.functional.cross_entropy(logits.flatten(0, 1), batch["input_ids"].flatten(), reduction="none")
        rows = losses.view(len(batch["labels"]), -1).double().sum(1)
        return RowLosses(rows, torch.full((len(rows),), 4, device=rows.device))

    def starting_with(*first: int) -> dict[str, torch.Tensor]:
        ids = torch.tensor([[token, 7, 8, 9] for token in first], device=DEVICE)
        return {"input_ids": ids, "labels": ids}

    replica = Replica(Chooses(), 7, memory=Zero3, loss=loss)
    replica.run_self_check(starting_with(0, 2))
    replica.probe(0, 0, starting_with(2, 0), 1e-3)
    try:
        replica.probe(0, 0, starting_with(0, 3), 1e-3)
        raise AssertionError("it was accepted")
    except ModelError as error:
        assert "'experts.3' is called at a place" in error.what, error.what
    replica.probe(0, 1, starting_with(0, 2), 1e-3)


def check_death_of_a_peer() -> None:
    """With gloo, the others notice at once."""
    distributed.barrier()
    if RANK == SIZE - 1:
        print("all checks passed", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    try:
        distributed.all_reduce(torch.ones(4))
        raise AssertionError("it went through")
    except RuntimeError as error:
        assert peer_failed(error) and not peer_failed(ValueError(str(error)))


def all_checks(folder: Path) -> Iterator[partial[None]]:
    yield partial(check_transfers_of_loading, folder / "llama")
    yield partial(check_run, folder / "gpt2", "float32", offload=False)
    yield partial(check_run, folder / "llama", "bfloat16", offload=True, trainable={"lora": {"r": 2}})
    yield partial(check_run, folder / "mixtral", "float32", offload=False)
    yield partial(check_sweeps, folder / "llama", method="fzoo")
    yield partial(check_sweeps, folder / "llama", method=None, trainable={"calibrated": {"examples": 8}})
    yield partial(check_weights_read_outside_of_their_block)
    yield partial(check_backprop, folder / "gpt2", "float32", MUON)
    yield partial(check_backprop, folder / "llama", "bfloat16", MUON, trainable={"lora": {"r": 2}})
    yield partial(check_backprop, folder / "llama", "float32", HYBRID)
    yield partial(check_without_checkpointing, folder / "llama", optimizer="adamw", dtype="bfloat16")
    yield partial(check_without_checkpointing, folder / "llama", optimizer="adamw", quantization={"bits": 4})
    yield partial(check_without_checkpointing, folder / "gpt2", optimizer="muon")
    yield partial(check_without_checkpointing, folder / "mixtral", optimizer="muon")
    yield partial(check_policy_gradient, folder / "llama", gradient_checkpointing=False)
    yield partial(check_without_a_private_function, folder / "llama", "_load_state_dict_into_zero3_model")
    yield partial(check_without_a_private_function, folder / "llama", "_initialize_weights")
    yield partial(check_token_rows, folder / "gpt2")
    yield partial(check_token_rows, folder / "llama")
    yield partial(check_continued_adapter, folder / "gpt2", DEVICE)
    yield partial(check_continued_adapter, folder / "llama", DEVICE, with_embeddings=False)
    yield partial(check_policy_gradient, folder / "llama")
    yield partial(check_delay, folder / "llama", optimizer="adamw", dtype="bfloat16")
    yield partial(check_delay, folder / "gpt2", trainable="lora", directions_per_pass=2)
    yield partial(check_quantized, folder / "llama", 4, "adamw")
    yield partial(check_quantized, folder / "gpt2", 4, "spsa")
    yield partial(check_quantized, folder / "llama", 8, "adamw")
    yield partial(check_calibration, folder / "llama", quantization={"bits": 4})
    yield partial(check_calibration, folder / "gpt2", kind="classification", task={"class_weight": {"bad": 3}})
    words = {"prompt": "the film is good . " * 3 + "{text}", "label_words": {"bad": "bad", "good": "good"}}
    yield partial(check_linear_probe, folder / "llama", dtype="bfloat16", task={**words, "max_length": 32})
    yield partial(check_linear_probe, folder / "gpt2", dtype="float32", task={"class_weight": {"bad": 3}})
    yield partial(check_fault_of_one_process, folder / "gpt2")
    yield partial(check_order_of_modules)
    if DEVICE == "cpu":
        yield partial(check_death_of_a_peer)


def main() -> None:
    place, folder = sys.argv[3], Path(sys.argv[4])
    torch.set_num_threads(1)
    os.environ["DS_ACCELERATOR"] = DEVICE
    join_process_group(place, RANK, SIZE, accelerator=DEVICE == "cuda")
    checks = [partial(check_families, folder)] if folder.name == "families" else list(all_checks(folder))
    try:
        for number in range(int(sys.argv[6]), len(checks)):
            distributed.barrier()  # so that all processes blame the same check
            check = checks[number]
            print(f"\ncheck {number}: {check.func.__name__}", *check.args, check.keywords, flush=True)
            check()
        print("all checks passed", flush=True)
    except BaseException:  # also the failure of a `pytest.raises`
        print(traceback.format_exc(), flush=True)
    # The threads of torch and DeepSpeed do not always end with the interpreter.
    os._exit(0)


if __name__ == "__main__":
    main()
