"""Lets DeepSpeed's ZeRO stage 3 partition a model while it loads, so that no process holds all of it."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial, partialmethod
from importlib import import_module
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

import torch
from torch import distributed, nn
from torch.nn.modules.module import register_module_module_registration_hook

from zoray.errors import ConfigError, ModelError, ResourceError
from zoray.shards.arrival import announce, on_arrival
from zoray.shards.base import is_partitioned
from zoray.spsa.directions import shape_of
from zoray.system.borrowed import find, replacing, wrapping
from zoray.system.devices import pin_exact_sizes, returning_freed_memory, trim_heap

_STAGE3 = {
    "stage": 3,
    "stage3_param_persistence_threshold": 0,  # small parameters are partitioned and offloaded too
    # Otherwise DeepSpeed replaces torch's linear layer, in the whole process, by one that rounds differently.
    "memory_efficient_linear": False,
}


@contextmanager
def partitioned_loading(dtype: torch.dtype, offload: bool = False) -> Iterator[None]:
    """Let `from_pretrained` partition a model while it loads, during the block.

    A process never holds more than its parts and one module. All processes must load the same model.

    Raises:
        ResourceError, ConfigError: See `Zero3`, which also describes `offload`.
    """
    import_deepspeed()
    from transformers.integrations import deepspeed

    integration: Any = deepspeed
    try:
        # Kept in a variable, because transformers has only a weak reference to it.
        settings = integration.HfDeepSpeedConfig(deepspeed_settings(dtype, offload))
    except ImportError as error:
        raise _missing("accelerate") from error
    try:
        with _initialized_on_the_cpu(), _sending_only_parts(), returning_freed_memory():
            yield
    finally:
        integration.unset_hf_deepspeed_config()
        del settings
        # Free parameters that tying has replaced. Partitioned parameters refer to themselves, so only gc finds them.
        gc.collect()
        trim_heap()


@contextmanager
def partitioning_on_arrival(
    chosen: Callable[[nn.Module, str, nn.Parameter], bool], dtype: torch.dtype, offload: bool = False
) -> Iterator[None]:
    """Partition the chosen parameters during the block, each as soon as a module has it. `Zero3` does the others.

    It is for quantized models, which transformers would load whole under `partitioned_loading`. Only the parameters of
    blocks are offered: transformers compares the embeddings with the head before it ties them.

    Raises:
        ResourceError, ConfigError: See `Zero3`, which also describes `offload`.
    """
    import_deepspeed()
    from deepspeed.runtime.zero import Init

    partitioner: Any = Init(config_dict_or_path=deepspeed_settings(dtype, offload))
    in_blocks: WeakSet[nn.Module] = WeakSet()

    def note(parent: nn.Module, name: str, child: nn.Module | None) -> None:
        if child is not None and (isinstance(parent, nn.ModuleList) or parent in in_blocks):
            in_blocks.update(child.modules())

    def partition(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        if module in in_blocks and chosen(module, name, parameter):
            partitioner._convert_to_zero_parameters([parameter])
            trim_heap()

    with register_module_module_registration_hook(note), on_arrival(partition):
        yield


def deepspeed_settings(dtype: torch.dtype, offload: bool) -> dict[str, Any]:
    """Return DeepSpeed's configuration."""
    # `Zero3` moves the parts into pinned memory. If they were pinned before, torch would keep both.
    offloading = {"offload_param": {"device": "cpu", "pin_memory": False}} if offload else {}
    return {
        "train_micro_batch_size_per_gpu": 1,
        "zero_optimization": {**_STAGE3, **offloading},
        "bf16": {"enabled": dtype == torch.bfloat16},
        "fp16": {"enabled": dtype == torch.float16},
    }


@contextmanager
def _sending_only_parts() -> Iterator[None]:
    """Let each process receive only its own parts of the checkpoint during the block.

    The libraries would send every process the whole model three times: DeepSpeed broadcasts each new parameter before
    it has values, and transformers gathers it, overwrites it in process 0, and broadcasts it again.
    """
    from deepspeed import zero

    loader = "transformers.modeling_utils:_load_state_dict_into_zero3_model"
    loss = "shards send each other the whole model three times while they load it"
    if (load_state := find(loader, loss)) is None:
        yield
        return

    def partition(partitioner: Any, parameter: Any) -> None:
        partitioner._convert_to_deepspeed_param(parameter)
        parameter.partition()

    def load(model: nn.Module, *args: Any, **kwargs: Any) -> Any:
        places = {
            parameter: (module, name)
            for module in model.modules()
            for name, parameter in module.named_parameters(recurse=False)
        }
        with patch.object(zero, "GatheredParameters", partial(_overwriting, places)):
            return load_state(model, *args, **kwargs)

    # DeepSpeed is changed only within `construct` and `load`. Elsewhere a parameter's values count.
    construct = patch.object(zero.Init, "_zero_init_param", partition)(zero.Init._post_init_method)
    with patch.object(zero.Init, "_post_init_method", construct), replacing(loader, load, loss):
        yield


@contextmanager
def _overwriting(
    places: Mapping[nn.Parameter, tuple[nn.Module, str]], parameters: Sequence[Any], modifier_rank: int
) -> Iterator[None]:
    """Give parameters whole memory in one process, which fills it during the block. Then scatter their parts."""
    is_source = distributed.get_rank() == modifier_rank
    placeholders = {parameter: parameter.data for parameter in parameters if is_partitioned(parameter)}
    parts = {}
    if is_source:
        for parameter in placeholders:
            shape = (distributed.get_world_size(), parameter.ds_tensor.ds_numel)
            whole = torch.empty(shape, dtype=parameter.ds_tensor.dtype, device=parameter.device)
            parameter.data = whole.view(-1)[: parameter.ds_numel].view(parameter.ds_shape)
            parts[parameter] = list(whole.view(torch.uint8))
    yield
    for parameter, placeholder in placeholders.items():
        parameter.data = placeholder
        own = parameter.ds_tensor.to(parameter.device)  # a copy only if it is offloaded
        distributed.scatter(own.view(torch.uint8), parts.get(parameter), src=modifier_rank)
        parameter.ds_tensor.copy_(own)
        announce(*places[parameter])  # for the line of progress


@contextmanager
def _initialized_on_the_cpu() -> Iterator[None]:
    """Let transformers initialize new weights and buffers on the CPU during the block, as for a resident replica.

    DeepSpeed would do it on a GPU, with other random numbers and other rounding, and in bfloat16 where buffers must be
    float32. Then the base model would differ from that of other replicas.
    """
    from deepspeed.runtime.zero import partition_parameters as parameters

    def initialize_on_cpu(model: Any, initialize: Any, module: nn.Module, *args: Any) -> None:
        tensors = [] if getattr(module, "_is_hf_initialized", False) else [*module.parameters(), *module.buffers()]
        moved = [(t, t.data) for t in tensors if t.device.type != "cpu" and not getattr(t, "_is_hf_initialized", False)]
        for tensor, values in moved:
            tensor.data = values.cpu()
        try:
            initialize(model, module, *args)
        finally:
            for tensor, values in moved:
                values.copy_(tensor.data)
                tensor.data = values

    # The default argument by which `zero.Init` changes dtype and device of new tensors. transformers passes no other.
    overrides = list(parameters.DEFAULT_TENSOR_OVERRIDES)
    parameters.DEFAULT_TENSOR_OVERRIDES.clear()
    name = "transformers.modeling_utils:PreTrainedModel._initialize_weights"
    loss = "shards on GPUs initialize new weights there, and may be refused beside whole replicas"
    try:
        with wrapping(name, partial(partialmethod, initialize_on_cpu), loss):
            yield
    finally:
        parameters.DEFAULT_TENSOR_OVERRIDES.extend(overrides)


def require_dimensions(model: nn.Module) -> None:
    """Raise ModelError if a parameter has no dimension."""
    scalars = [name for name, parameter in model.named_parameters() if not shape_of(parameter)]
    if scalars:
        what = f"Parameter {scalars[0]!r} is a single number, which ZeRO-3 cannot partition."
        raise ModelError(what, where="memory", advice="use resident replicas for this model")


def import_deepspeed() -> None:
    """Import DeepSpeed, and let it use the processes of torch.distributed."""
    if not (distributed.is_available() and distributed.is_initialized()):
        what = "Sharded weights need a process group, and there is none."
        advice = "call torch.distributed.init_process_group in each of them first"
        raise ResourceError(what, where="torch.distributed", advice=advice)
    # DeepSpeed reads these when it is imported.
    os.environ.setdefault("DS_ACCELERATOR", "cuda" if "nccl" in distributed.get_backend() else "cpu")
    # It moves this process to that GPU, and Slurm may have given all shards the same value.
    os.environ["LOCAL_RANK"] = str(torch.cuda.current_device() if torch.cuda.is_available() else 0)
    try:
        import deepspeed
    except ImportError as error:
        raise _missing("deepspeed") from error
    # Otherwise DeepSpeed tries a compiler on all its kernels, and builds an all-reduce that nothing here uses.
    with patch.object(import_module("deepspeed.comm.torch"), "build_shm_op", lambda: None):
        deepspeed.init_distributed(verbose=False)
    if torch.cuda.is_available():
        pin_exact_sizes()  # for the parts that are offloaded


def _missing(package: str) -> ConfigError:
    what = f"Sharded weights need {package}, which is not installed."
    advice = f"Install it: pip install {package}."
    return ConfigError(what, where="memory", advice=advice)
