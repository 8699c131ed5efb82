"""Puts the parts of a run together: from its configuration to a replica. Every process gets the same bits.

The steps are `load_model` or `load_placed`; `make_trainable_file`, once in a run; `make_replica`; and `make_batches`.
They take the whole configuration, and the model's parts get records of their keys (`zoray.schema.replica_keys`).
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import nn

from zoray.data.base import Task
from zoray.model.forward.objective import Objective
from zoray.model.replica import Replica
from zoray.model.weights.adapter_source import require_no_adapter
from zoray.model.weights.bnb_layers import freeze_scales, scales_as_parameters
from zoray.model.weights.bucket import skipping_files
from zoray.model.weights.checkpoint import Checkpoint, align
from zoray.model.weights.quiet import quiet
from zoray.model.weights.scales import require_scales
from zoray.model.weights.schemes import BITSANDBYTES, loaded_format
from zoray.schema import RunConfig
from zoray.shards.arrival import noting_progress, reserving_nothing
from zoray.shards.base import Resident, WeightStore
from zoray.shards.sweeps import Sweeps
from zoray.spsa.directions import Directions, Layout, make_layout, trainable_parameters
from zoray.step.batches import Batches
from zoray.step.engines import make_engine
from zoray.step.loading.check import Reference
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.kinds.base import MakeMemory as MakeMemory
from zoray.step.loading.kinds.base import MemoryKind
from zoray.step.recipe import make_recipe
from zoray.step.trainables import make_trainable
from zoray.step.trainables.head_start import fit_head, join_file, needs_probe, split_file, start_head
from zoray.system.devices import Dtype, best_dtype, prepare_gpu

_log = logging.getLogger(__name__)


def choose_dtype(config: RunConfig) -> Dtype:
    """Return what `dtype: auto` means in this process. In a run the first replica chooses, for all others too.

    Raises:
        ResourceError: The run has GPUs, and this process cannot use one.
    """
    # vLLM has no adapters in float32.
    return best_dtype(needs_16_bits=config.engine_rule.has_server) if config.gpus_per_replica else "float32"


def load_model(
    config: RunConfig,
    *,
    num_labels: int | None = None,
    id2label: Mapping[int, str] | None = None,
    to_gpu: bool = False,
) -> nn.Module:
    """Load the model for the configuration's task, on the CPU, in evaluation mode, with `trainable` applied.

    New weights (a classification head, adapters) depend on `seed` alone.

    Args:
        num_labels, id2label: Number of a classification's classes, and their names if they have any.
        to_gpu: Whether to load it to the GPU instead, whole. The host then holds one tensor at a time.

    Raises:
        ModelError: The model is missing, damaged, or not of the kind the task needs.
        ConfigError: `trainable` matches nothing.
    """
    if to_gpu:
        resident = {"memory": type(config.memory)(), "gpus_per_replica": min(1.0, config.gpus_per_replica)}
        return load_placed(config.model_copy(update=resident), num_labels=num_labels, id2label=id2label)[0]
    config = without_store(_with_own_dtype(config))
    return _load(config, {"num_labels": num_labels, "id2label": id2label}, lambda _: None)


def without_store(config: RunConfig) -> RunConfig:
    """Return the configuration for loading the model whole. bitsandbytes would put all of it on a GPU."""
    is_too_large = not config.memory.rules.is_whole and loaded_format(config.model_keys) == BITSANDBYTES
    return config.model_copy(update={"gpus_per_replica": 0}) if is_too_large else config


def load_placed(
    config: RunConfig,
    *,
    num_labels: int | None = None,
    id2label: Mapping[int, str] | None = None,
    reference: Reference | None = None,
) -> tuple[nn.Module, MakeMemory]:
    """Load a model to the place that `memory` names: a device, a disk, or several processes.

    With shards, all processes of the replica must call this, after `join_process_group`. Weights that
    are left out or newly made are named in warnings.

    Args:
        num_labels, id2label: The classes, as for `load_model`.
        reference: The load check, which records the plain model.

    Returns:
        The model, and the function that makes the `memory` of its `Replica`.

    Raises:
        ConfigError: DeepSpeed or the folder `memory.nvme_path` is missing.
        ModelError: See `load_model`.
        ResourceError: torch cannot use the GPU.
    """
    config = _with_own_dtype(config)
    kind = memory_kind(config)
    labels = {"num_labels": num_labels, "id2label": id2label} | kind.load_options

    def on_loaded(checkpoint: Checkpoint) -> None:
        for note in checkpoint.notes:
            _log.warning("%s", note)
        if config.engine_rule.is_external:
            return
        kind.place_rest(checkpoint.model)
        if reference is not None:
            reference.record(checkpoint.model)
        kind.complete(checkpoint.model)

    if config.device == "cuda":
        prepare_gpu(config.dtype)
    if config.device == "cuda" and config.gpus_per_replica > 1:
        text = "gpus_per_replica is %g, but a replica computes on one GPU; memory.kind zero3 splits it over several"
        _log.warning(text, config.gpus_per_replica)
    with skipping_files(kind.unneeded_files or frozenset()), ExitStack() as stack:
        for placing in _placings(kind, loaded_format(config.model_keys)):
            stack.enter_context(placing)
        model = _load(config, labels, on_loaded)
    make = kind.make_store(model)
    return model, make if config.memory.rules.is_whole else _made_once(make)


def _made_once(make: MakeMemory) -> MakeMemory:
    """Let the replica get the store that `make_trainable_file` has made, if it has. A store's hooks are permanent."""
    stores: list[WeightStore] = []

    def store_of(model: nn.Module, directions: Directions) -> WeightStore:
        if not stores:
            stores.append(make(model, directions))
        elif stores[0].directions.layout != directions.layout:
            stores[0].adopt(model, directions)
        return stores[0]

    return store_of


def _placings(kind: MemoryKind, stored_as: str | None) -> Iterator[AbstractContextManager[None]]:
    """Yield all contexts for loading. The replica's device quantizes, wherever the weights then wait.

    So all stores hold the same bits.
    """
    yield noting_progress()
    if stored_as == BITSANDBYTES and not kind.config.memory.rules.is_whole:
        yield reserving_nothing()
        yield scales_as_parameters()
    yield from kind.placings(stored_as)


def make_trainable_file(
    config: RunConfig, model: nn.Module, task: Task[Any], memory: MakeMemory | None = None
) -> bytes:
    """Return the run's core.safetensors, or empty if its trainable has none.

    Args:
        memory: What `load_placed` has returned with the model, if that has loaded it.

    Raises:
        ZorayError: The model or the data do not suit the trainable.
    """
    engine = make_engine(config)
    trainable = make_trainable(config)

    def in_store(is_needed: bool) -> AbstractContextManager[WeightStore | None]:
        is_placed = is_needed and not config.memory.rules.is_whole
        return _in_store(model, memory, config.seed) if memory and is_placed else nullcontext()

    head = {}
    if needs_probe(config, model):
        with in_store(True) as store:
            head = fit_head(config, model, task, store or Sweeps())
        start_head(config, model, head)  # a calibration measures the loss
    with in_store(trainable.needs_store) as store:
        trainable.store = store
        if store:
            task.objective.use_store(store)
        file = join_file(trainable.make_file(lambda: engine.runnable_model(model), task), head)
    if file:
        # An external engine starts next, and needs the memory.
        gc.collect()
        torch.cuda.empty_cache()
    return file


@contextmanager
def _in_store(model: nn.Module, memory: MakeMemory, seed: int) -> Iterator[WeightStore]:
    """Let a streamed or sharded model run during the block. Afterwards its weights can be written."""
    trained = trainable_parameters(model)  # a linear probe has none yet
    store = memory(model, Directions(make_layout(trained) if trained else Layout((), 0), seed))
    with store.forwards(first=True):
        yield store
    store.free_copies()


def attach_file(config: RunConfig, model: nn.Module, file: bytes) -> nn.Module:
    """Return the loaded model with the parameters and the first weights that the run's core.safetensors describes."""
    own, head = split_file(file)
    start_head(config, model, head)
    return make_trainable(config).attach(model, own)


def make_replica(
    config: RunConfig,
    model: nn.Module,
    file: bytes,
    objective: Objective | None = None,
    memory: MakeMemory = Resident,
) -> Replica:
    """Return a replica at step 0, from the loaded model and the run's core.safetensors."""
    trainable = make_trainable(config)
    model = attach_file(config, model, file)
    engine = make_engine(config)
    optimizer = make_recipe(config).optimizer.make_state
    replica = Replica(
        model,
        config.seed,
        objective=objective,
        memory=memory,
        engine=engine.make_prober or trainable.make_prober(model),
        optimizer=optimizer,
        delay=config.delay,
    )
    trainable.use_store(model, replica.memory)
    replica.objective.use_store(replica.memory)
    return replica


def make_batches(config: RunConfig, task: Task[Any], model: nn.Module, device: str = "cpu") -> Batches:
    """Return the batches of a run, for the model of its replica."""
    return make_trainable(config).batches(task, model, device)


def _with_own_dtype(config: RunConfig) -> RunConfig:
    """Settle `dtype: auto` in this process, for programs that load a model outside of a run."""
    return config.with_dtype(choose_dtype(config)) if config.dtype == "auto" else config


def _load(config: RunConfig, labels: Mapping[str, Any], on_loaded: Callable[[Checkpoint], None]) -> nn.Module:
    """Load as `load_model` does. `on_loaded` sees the model before anything is done to it."""
    require_no_adapter(config.model_keys)
    require_scales(config.model_keys)
    engine = make_engine(config)
    with torch.random.fork_rng(devices=[]), quiet():
        torch.manual_seed(config.seed)
        checkpoint = engine.load_base(labels)
        on_loaded(checkpoint)
        model = make_trainable(config).select(checkpoint.model, checkpoint.new)
        freeze_scales(model)
        make_recipe(config).estimator.narrow(model, checkpoint.new)
    engine.release_base(model)
    align(model)
    return model.eval()
