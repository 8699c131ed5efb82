"""Puts the parts of a run together: from its configuration to a replica. Every process gets the same bits.

The steps are `load_model` or `load_placed`; `make_trainable_file`, once in a run; `make_replica`; and `make_batches`.
They take the whole configuration, and the model's parts get records of their keys (`zoray._core.schema.replica_keys`).
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn

from zoray._core.batches import Batches
from zoray._core.data.base import Task
from zoray._core.directions import Directions, Layout, make_layout, trainable_parameters
from zoray._core.engines import make_engine
from zoray._core.forward.objective import Objective
from zoray._core.loading.check import Reference
from zoray._core.memory.arrival import loading_to_device, loading_to_host, noting_progress, reserving_nothing
from zoray._core.memory.base import Resident, WeightStore
from zoray._core.memory.disk import loading_to_disk
from zoray._core.memory.pipeline.store import Pipeline
from zoray._core.memory.process_group import Shards
from zoray._core.memory.streamed import Streamed
from zoray._core.models.adapter_source import require_no_adapter
from zoray._core.models.bnb_layers import freeze_scales, is_quantized_part, scales_as_parameters
from zoray._core.models.bucket import skipping_files
from zoray._core.models.checkpoint import Checkpoint, align, meta_model
from zoray._core.models.hub_kernels import DEQUANTIZED
from zoray._core.models.own_blocks import OwnBlocks
from zoray._core.models.prequantized import is_finished_matrix
from zoray._core.models.quiet import quiet
from zoray._core.models.scales import require_scales
from zoray._core.models.schemes import BITSANDBYTES, COMPRESSED_TENSORS, INTEGERS, loaded_format
from zoray._core.recipe import make_recipe
from zoray._core.replica import Replica
from zoray._core.schema import RunConfig
from zoray._core.schema.conflicts import check_model_conflicts
from zoray._core.schema.features import LINKED_BLOCKS
from zoray._core.system.devices import Dtype, best_dtype, prepare_gpu
from zoray._core.trainables import make_trainable

MakeMemory = Callable[[nn.Module, Directions], WeightStore]

_log = logging.getLogger(__name__)


def choose_dtype(config: RunConfig) -> Dtype:
    """Return what `dtype: auto` means in this process. In a run the first replica chooses, for all others too.

    Raises:
        ResourceError: The run has GPUs, and this process cannot use one.
    """
    # vLLM has no adapters in float32.
    return best_dtype(needs_16_bits=config.engine_rule.has_server) if config.gpus_per_replica else "float32"


def load_model(
    config: RunConfig, *, num_labels: int | None = None, id2label: Mapping[int, str] | None = None
) -> nn.Module:
    """Load the model for the configuration's task, on the CPU, in evaluation mode, with `trainable` applied.

    New weights (a classification head, adapters) depend on `seed` alone.

    Args:
        num_labels, id2label: Number of a classification's classes, and their names if they have any.

    Raises:
        ModelError: The model is missing, damaged, or not of the kind the task needs.
        ConfigError: `trainable` matches nothing.
    """
    config = without_store(_with_own_dtype(config))
    return _load(config, {"num_labels": num_labels, "id2label": id2label}, lambda _: None)


def without_store(config: RunConfig) -> RunConfig:
    """Return the configuration for loading the model whole. bitsandbytes would put all of it on a GPU."""
    is_too_large = config.memory.kind != "resident" and loaded_format(config.model_keys) == BITSANDBYTES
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
    own = _own_blocks(config)
    labels = {"num_labels": num_labels, "id2label": id2label} | ({"own": own} if own else {})
    memory = config.memory

    def on_loaded(checkpoint: Checkpoint) -> None:
        for note in checkpoint.notes:
            _log.warning("%s", note)
        if config.engine_rule.is_external:
            return
        if memory.kind != "zero3":
            # Buffers and new weights follow the others. transformers' own `to` refuses some quantized models.
            nn.Module.to(checkpoint.model, "cpu" if memory.kind == "streamed" else config.device)
        if reference is not None:
            reference.record(checkpoint.model)
        if own:
            own.fill(checkpoint.model)

    if config.device == "cuda":
        prepare_gpu(config.dtype)
    if config.device == "cuda" and config.gpus_per_replica > 1:
        text = "gpus_per_replica is %g, but a replica computes on one GPU; memory.kind zero3 splits it over several"
        _log.warning(text, config.gpus_per_replica)
    with skipping_files(own.unneeded_files if own else frozenset()), ExitStack() as stack:
        for placing in _placings(config, loaded_format(config.model_keys)):
            stack.enter_context(placing)
        model = _load(config, labels, on_loaded)
    if own:
        own.share_adapters(config.device)
        return model, _made_once(partial(_checked_pipeline, config, model, own))
    if memory.kind == "zero3":
        from zoray._core.memory.zero3 import Zero3

        return model, _made_once(partial(Zero3, offload=memory.offload == "cpu"))
    if memory.kind == "streamed":
        return model, _made_once(partial(Streamed, device=config.device))
    return model if config.device == "cpu" else model.to(config.device), Resident


def uses_nccl(config: RunConfig) -> bool:
    """Return whether a replica's shards connect through NCCL. Those of a pipeline use gloo, also from GPUs."""
    return config.device == "cuda" and config.memory.kind == "zero3"


def unneeded_files(config: RunConfig) -> frozenset[str] | None:
    """Return the weight files that this shard of a pipeline does without, or None for a process of another store."""
    own = _own_blocks(config)
    return own.unneeded_files if own else None


def _own_blocks(config: RunConfig) -> OwnBlocks | None:
    return OwnBlocks(config, meta_model(config.model_keys), Shards()) if config.memory.kind == "pipeline" else None


def _checked_pipeline(
    config: RunConfig, loaded: nn.Module, own: OwnBlocks, model: nn.Module, directions: Directions
) -> WeightStore:
    """Return the store of a pipeline, after its self-check. `model` is the `loaded` one, or a linear probe on it."""
    store = Pipeline(loaded, directions, own.blocks, own.cuts)
    store.adopt(model, directions)
    if obstacle := store.survey.obstacle(loaded, config.task.generates):
        check_model_conflicts(config, LINKED_BLOCKS, obstacle)
    return store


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


def _placings(config: RunConfig, kind: str | None) -> Iterator[AbstractContextManager[None]]:
    """Yield the contexts that take each weight to its place when it is read, in the order in which they act on it.

    The replica's device quantizes, wherever the weights then wait. So all stores hold the same bits.

    Args:
        kind: The model's `loaded_format`.
    """
    memory = config.memory
    is_quantized = kind == BITSANDBYTES
    yield noting_progress()
    if is_quantized and memory.kind != "resident":
        yield reserving_nothing()
        yield scales_as_parameters()
    if memory.kind == "zero3":
        from zoray._core.memory.partitioning import partitioned_loading, partitioning_on_arrival

        dtype = getattr(torch, config.dtype)
        offload = memory.offload == "cpu"
        if is_quantized:
            yield partitioning_on_arrival(is_quantized_part, dtype, offload)
        elif kind in (*DEQUANTIZED, COMPRESSED_TENSORS, INTEGERS):
            yield partitioning_on_arrival(is_finished_matrix, dtype, offload)
        else:
            if kind:
                _log.warning("each shard loads a checkpoint in %s whole; name the original, and set quantization", kind)
            yield partitioned_loading(dtype, offload)
    elif memory.kind == "streamed":
        yield loading_to_host()
        if memory.nvme_path:
            yield loading_to_disk(memory.nvme_path)
    elif not is_quantized:
        yield loading_to_device(config.device)


def make_trainable_file(config: RunConfig, model: nn.Module, task: Task, memory: MakeMemory | None = None) -> bytes:
    """Return the run's core.safetensors, or empty if its trainable has none.

    Args:
        memory: What `load_placed` has returned with the model, if that has loaded it.

    Raises:
        ZorayError: The model or the data do not suit the trainable.
    """
    engine = make_engine(config)
    trainable = make_trainable(config)
    needs_store = trainable.needs_store and config.memory.kind != "resident"
    with _in_store(model, memory, config.seed) if memory and needs_store else nullcontext() as store:
        trainable.store = store
        if store:
            task.objective.use_store(store)
        file = trainable.make_file(lambda: engine.runnable_model(model), task)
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


def make_replica(
    config: RunConfig,
    model: nn.Module,
    file: bytes,
    objective: Objective | None = None,
    memory: MakeMemory = Resident,
) -> Replica:
    """Return a replica at step 0, from the loaded model and the run's core.safetensors."""
    trainable = make_trainable(config)
    model = trainable.attach(model, file)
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


def make_batches(config: RunConfig, task: Task, model: nn.Module, device: str = "cpu") -> Batches:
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
