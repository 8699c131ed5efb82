"""How much memory a replica needs, from the shapes of its parameters alone, and the advice when it runs out.

The sum has four terms: the weights, the layers that are gathered for their use, the activations of one pass, and the
libraries. On CPUs it is within 20 % of measured peaks (benchmarks/size/plan.py). The sizes of CUDA and vLLM are
assumptions. They are generous, because a pod that exceeds its limit is killed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from importlib.util import find_spec
from math import ceil
from typing import Any

import psutil

from zoray.errors import ResourceError, reason
from zoray.model.weights.source import about_teacher
from zoray.schema import RunConfig
from zoray.schema.replica_keys import EngineKeys, ModelKeys
from zoray.schema.trainables import TrainableLora
from zoray.step.engines.vllm_command import gpu_share_of, server_options
from zoray.step.loading.activations import first_logits_bytes, graph_bytes, head_slice_bytes, pass_bytes, scoring_bytes
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.shapes import (
    BYTES_PER_NUMBER,
    ModelShapes,
    by_block,
    is_experts,
    parameter_bytes,
    quantized_bits,
    quick_shapes,
    trained_weights,
    weight_counts,
)
from zoray.step.loading.shapes import Shapes as Shapes
from zoray.step.loading.shapes import shapes_of as shapes_of
from zoray.step.optimizers.adamw import SlopeOptimizer
from zoray.step.recipe import make_recipe

_MIB = 1 << 20
_GIB = 1 << 30

PROCESS = 380 * _MIB
"""Interpreter, libraries and tokenizer of a replica's process: 372 MiB in a Ray actor with SmolLM2's tokenizer."""

CUDA = 512 * _MIB
"""Bytes of the CUDA context and the libraries' kernels on the GPU."""

_CUDA_ON_HOST = 3 * _GIB
"""Bytes of the driver, cuBLAS, NCCL and Triton on the host, in each process that uses a GPU."""

_UNUSED_CUDA = 210 * _MIB
"""Bytes that the imports take more with PyPI's torch and Triton than with a build for CPUs."""

_VLLM_SERVER = 2 * _GIB
"""Bytes of vLLM's API server."""

_VLLM_WORKER = 5 * _GIB
"""Bytes of the process in which vLLM computes for one GPU. Its users report up to 4.6 GiB."""

_VLLM_CPU_CACHE = 2 * _GIB
"""The KV cache that `zoray.step.engines.vllm_server` gives a server without GPUs."""

_VLLM_ON_GPU = 2 * _GIB
"""Bytes of vLLM's CUDA context, its activations and a small KV cache, on each GPU."""

_VLLM_SAVINGS = ("--quantization", "-q", "--cpu-offload-gb")
"""Options of vLLM with which its weights take less of the GPU than their shapes say."""

_GPU_WITHOUT_BFLOAT16 = 16 * _GIB
"""The memory of a T4."""

_PACE_BYTES = 40
"""Bytes that a commit has more once the batch has changed."""


@dataclass(frozen=True, slots=True)
class Needs:
    """Peak bytes of one process of a replica, by what they are for.

    Attributes:
        host: Bytes of the machine's memory.
        device: Bytes on its GPU; empty without one.
        disk: Bytes under `memory.nvme_path`.
    """

    host: dict[str, int] = field(default_factory=dict)
    device: dict[str, int] = field(default_factory=dict)
    disk: dict[str, int] = field(default_factory=dict)


def host_bytes(config: RunConfig) -> int:
    """Return the bytes of host memory for all processes of one replica. It raises what `meta_model` does."""
    return config.memory.shards * sum(needs(config, shapes_of(config.model_keys)).host.values())


def host_bytes_beside_gpu(config: RunConfig, shapes: Shapes) -> int:
    """Return the host memory of a process that loads the whole model straight onto a GPU."""
    return sum(_libraries(config).values()) + _loading_bytes(shapes, BYTES_PER_NUMBER[config.dtype])


def needs(config: RunConfig, shapes: Shapes) -> Needs:
    """Return what each process of a replica needs. `dtype: auto` counts as bfloat16."""
    need = Needs(host=_libraries(config))
    on_gpu = config.gpus_per_replica > 0
    computing = need.device if on_gpu else need.host
    if on_gpu:
        need.device["CUDA context"] = CUDA

    keys = EngineKeys.of(config)
    if config.engine_rule.is_external:
        shapes = ModelShapes.of(shapes).in_vllm()
    memory = config.memory
    width = BYTES_PER_NUMBER[config.dtype]
    kind = memory_kind(config)
    weights = kind.own_weight_bytes(shapes, width)
    offloaded = kind.is_offloaded
    if config.engine_rule.is_external:
        computing["weights, in vLLM's server"] = weights // _vllm_workers(keys)
    elif memory.nvme_path:
        need.disk["weights"] = weights
    elif offloaded:
        need.host["weights"] = weights
    else:
        computing["weights"] = weights
    if on_gpu:
        loading = weights if config.engine_rule.is_external else _loading_bytes(shapes, width)
        need.host["weights while loading or saving"] = max(loading, snapshot_bytes(config, shapes) // memory.shards)
    if config.dtype == "auto" and not config.engine_rule.has_server and not memory.nvme_path:
        # A GPU without bfloat16 takes float32, for a model that fits on it or is offloaded.
        in_float32 = kind.own_weight_bytes(shapes, 4)
        if offloaded or in_float32 < _GPU_WITHOUT_BFLOAT16:
            room = in_float32 - weights if offloaded else need.host.get("weights while loading or saving", 0)
            need.host["room for float32, if a GPU has no bfloat16"] = room

    activations = pass_bytes(config, shapes)
    logits = first_logits_bytes(config, shapes)
    computing.update(kind.brought_bytes(parameter_bytes(keys, shapes, width)))
    need.host.update(kind.buffer_bytes(shapes))
    if teacher := config.teacher_keys:
        in_teacher, scoring = _teacher_bytes(config, teacher)
        computing["teacher"] = in_teacher
        activations = max(activations, scoring)
    if dequantized := _dequantized_bytes(keys, shapes, width, on_gpu):
        computing["dequantized weights"] = dequantized
    computing["activations"] = max(activations, logits, head_slice_bytes(config, shapes))
    if replays_passes(config):
        gradient = 4 * trained_weights(config, shapes) if config.recipe_rules.backpropagates else 0
        computing["CUDA graphs"] = graph_bytes(config, shapes) + gradient
    if isinstance(config.trainable, TrainableLora):
        computing["adapters"] = width * trained_weights(config, shapes) // memory.lanes
    if config.from_adapter:
        computing["the adapter as it was"] = width * trained_weights(config, shapes)
    if config.trainable_rule.trains_scales:
        (need.host if offloaded else computing)["changes of the scales"] = 4 * trained_weights(config, shapes)
    if optimizer := make_recipe(config).optimizer.memory_bytes(trained_weights(config, shapes)):
        computing["optimizer"] = optimizer
    if config.delay:
        # A pass also sets the committed weights aside, and makes the predicted ones.
        computing["earlier steps, for the delay"] = _delay_bytes(config, shapes, memory.lanes, spare=2)
    if not on_gpu and (memory.nvme_path or config.quantization):
        later = (size for what, size in computing.items() if what not in ("libraries", "weights"))
        # Only a tensor that is converted is copied: the others stay pages of the checkpoint's file.
        converted = shapes if memory.nvme_path and width == 4 else quantized_bits(keys, shapes)
        if (beyond := _loading_bytes({name: shapes[name] for name in converted}, width) - sum(later)) > 0:
            computing["more while loading"] = beyond
    if _has_vllm_beside_torch(keys):
        in_server = _vllm_weight_bytes(keys, shapes)
        if on_gpu:
            need.device.update(_vllm_on_gpu(keys, in_server, sum(need.device.values())))
        else:
            need.host["weights, in vLLM's server"] = in_server
    return need


def replays_passes(config: RunConfig) -> bool:
    """Return whether a run's passes will be replays of CUDA graphs, as far as its keys tell. Its model may refuse."""
    is_overlapped = config.memory.kind == "pipeline" and config.recipe_rules.backpropagates
    if not config.gpus_per_replica or config.dtype == "float32" or is_overlapped:
        return False
    if config.task.generates or not config.minimizes_loss or config.trainable_rule.is_linear_probe:
        return False
    recipe = make_recipe(config)
    return recipe.estimator.replays and (config.estimator == "spsa" or isinstance(recipe.optimizer, SlopeOptimizer))


def least_host_bytes(host: Mapping[str, int], processes: int) -> int:
    """Return the part of `Needs.host` that processes with GPUs surely take, even if they load one after the other."""
    return processes * (PROCESS + host.get("weights", 0))


def snapshot_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of all that a replica keeps from step to step."""
    return _latest_bytes(config, shapes) + _delay_bytes(config, shapes)


def _latest_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of the trained weights and the optimizer's moments."""
    moments = getattr(make_recipe(config).optimizer, "moments", ())
    width = 4 if config.trainable_rule.trains_scales else BYTES_PER_NUMBER[config.dtype]
    return trained_weights(config, shapes) * (width + 4 * len(moments))


def _delay_bytes(config: RunConfig, shapes: Shapes, shards: int = 1, spare: int = 0) -> int:
    """Return the bytes that one of `shards` processes keeps of earlier steps, with `spare` more copies of weights."""
    if not config.delay or config.trainable_name == "subspace":  # a few hundred weights, which the shapes do not tell
        return 0
    weights = trained_weights(config, shapes)
    optimizer = make_recipe(config).optimizer
    copies = config.delay + spare
    usual_sizes = 0
    if isinstance(optimizer, SlopeOptimizer):
        copies += bool(optimizer.repeated_share(config.delay))
        usual_sizes = config.delay
    return 4 * weights * copies // shards + 4 * weights * usual_sizes


def _loading_bytes(shapes: Shapes, width: int) -> int:
    """Return the bytes of the largest tensor on its way from the checkpoint to its place."""
    return width * max(weight_counts(shapes).values(), default=0)


def _dequantized_bytes(config: ModelKeys, shapes: Shapes, width: int, on_gpu: bool) -> int:
    """Return the bytes of one block's experts, or on a GPU of one matrix. A CPU dequantizes a few rows at a time."""
    counts = weight_counts({name: shapes[name] for name in quantized_bits(config, shapes)})
    of_experts = by_block({name: count for name, count in counts.items() if is_experts(name, shapes[name])})
    return width * max([*of_experts, *(counts.values() if on_gpu else ())], default=0)


def _teacher_bytes(config: RunConfig, teacher: ModelKeys) -> tuple[int, int]:
    """Return the bytes of the teacher's weights, which each process has whole, and of its activations."""
    with about_teacher():
        shapes = shapes_of(teacher)
    return _weight_bytes(teacher, shapes, BYTES_PER_NUMBER[config.dtype]), scoring_bytes(config, shapes)


def check_vllm_share(config: EngineKeys) -> None:
    """Raise ResourceError if the weights do not fit into vLLM's share of this GPU, or torch's into the rest."""
    if not _has_vllm_beside_torch(config):
        return
    import torch

    # Only weights count: all other sizes are estimates.
    gpu_bytes = torch.cuda.mem_get_info()[1]
    shapes = shapes_of(config)
    in_torch = _weight_bytes(config, shapes, BYTES_PER_NUMBER[config.dtype])
    in_server = _vllm_weight_bytes(config, shapes)
    share = _vllm_share(config)
    if in_server < share * gpu_bytes < gpu_bytes - in_torch:
        return
    what = (
        f"torch and vLLM both hold the weights, and this GPU has {gpu_bytes / _GIB:.1f} GiB. "
        f"vLLM's {in_server / _GIB:.1f} GiB must fit into {100 * share:.3g} % of it, "
        f"and torch's {in_torch / _GIB:.1f} GiB into the rest."
    )
    advice = "use task.engine=transformers, a smaller model, or the GPU that `zoray plan` asks for"
    raise ResourceError(what, where="task.engine", advice=advice)


def _has_vllm_beside_torch(config: EngineKeys) -> bool:
    return config.engine_rule.has_server and not config.engine_rule.is_external


def _vllm_share(config: EngineKeys) -> float:
    task: Any = config.task
    return gpu_share_of(config.gpus_per_replica, task.engine_args, is_alone=False)


def _vllm_weight_bytes(config: EngineKeys, shapes: Shapes) -> int:
    """Return the bytes of the weights in each of vLLM's workers. If it shrinks them, they count as 4 bits each."""
    task: Any = config.task
    shapes = ModelShapes.of(shapes).in_vllm()
    weights = _weight_bytes(config, shapes, BYTES_PER_NUMBER[config.dtype]) // _vllm_workers(config)
    return weights if server_options(task.engine_args).keys().isdisjoint(_VLLM_SAVINGS) else weights // 4


def _vllm_on_gpu(config: EngineKeys, weights: int, in_torch: int) -> dict[str, int]:
    """Return what vLLM adds to the bytes of torch, so that the sum is the least memory that holds both.

    vLLM takes a fixed share, whatever it needs. So it must fit into that share, and torch into the rest.
    """
    share = min(_vllm_share(config) / min(1, config.gpus_per_replica), 0.99)
    in_server = weights + _VLLM_ON_GPU
    total = ceil(max(in_server / share, in_torch / (1 - share)))
    return {
        "weights, in vLLM's server": weights,
        "vLLM's context and KV cache": _VLLM_ON_GPU,
        f"room for vLLM to take {100 * share:.3g} %": max(0, total - in_server - in_torch),
    }


def commit_bytes(config: RunConfig, shapes: Shapes | None = None) -> int:
    """Return about the size of the first commit. The model's shapes are read if they are needed and not given."""
    codec = make_recipe(config).codec
    if fixed := codec.commit_bytes(0):
        return fixed
    return codec.commit_bytes(trained_weights(config, shapes or quick_shapes(config.model_keys)))


def ledger_bytes(config: RunConfig, shapes: Shapes | None = None) -> int:
    """Return about how large all commits of the run are, at most. `shapes` are as for `commit_bytes`."""
    if shapes is None and not make_recipe(config).codec.commit_bytes(0):
        shapes = shapes_of(config.model_keys)

    @cache
    def of_batch(size: int) -> int:
        return commit_bytes(config.with_fixed_batch(size) if config.later_sizes else config, shapes)

    return sum(span.steps * (of_batch(span.size) + (_PACE_BYTES if span.first else 0)) for span in config.spans())


def _libraries(config: RunConfig) -> dict[str, int]:
    """Return the host memory that does not depend on the model."""
    sizes = {"libraries": PROCESS}
    if config.gpus_per_replica > 0:
        sizes["CUDA's libraries"] = _CUDA_ON_HOST
    elif find_spec("nvidia"):  # a part of PyPI's torch, whose own import takes seconds
        sizes["libraries"] += _UNUSED_CUDA
    if config.engine_rule.has_server:
        sizes["vLLM's processes"] = _VLLM_SERVER + _vllm_workers(EngineKeys.of(config)) * _VLLM_WORKER
        if not config.gpus_per_replica:
            sizes["vLLM's KV cache"] = _VLLM_CPU_CACHE
    return sizes


def _vllm_workers(config: EngineKeys) -> int:
    return max(1, ceil(config.gpus_per_replica))


def _weight_bytes(config: ModelKeys, shapes: Shapes, width: int) -> int:
    """Return the bytes of the weights, with `width` bytes for each that is not quantized."""
    return sum(parameter_bytes(config, shapes, width).values())


def shortage_error(error: BaseException, config: RunConfig, who: str, loading: bool = False) -> ResourceError:
    """Return an error with the sizes and with advice, for one that `out_of_memory` has recognized.

    Args:
        who: The process, its replica, and what it was doing.
        loading: Whether the model was being loaded, so that activations are not the cause.
    """
    notes = getattr(error, "__notes__", ())  # of an example that does not fit alone
    advice = "use a larger machine, fewer replicas on each, or another `memory` (`zoray plan` names changes that fit)"
    if not loading:
        sizes = config.plan.pass_sizes
        key = next((key for key, size in sizes.items() if size > 1 and not notes), "task.max_length")
        if not (notes or config.privacy):
            advice = f"resume with a lower limit of a pass's tokens in memory.max_tokens; or {advice}"
        advice = f"a smaller {key} needs a new run. To keep this one, {advice}"
    what = f"There is not enough memory for {who}: {_request(error)}; {_usage(config)}."
    return ResourceError(" ".join([what, *notes]), where="memory", advice=advice)


def _request(error: BaseException) -> str:
    size = re.search(r"tried to allocate (\d+) bytes", str(error))
    return f"{int(size[1]) / _GIB:.2f} GiB more were asked for" if size else reason(error)


def _usage(config: RunConfig) -> str:
    import torch

    resident = psutil.Process().memory_info().rss
    host = psutil.virtual_memory()
    text = f"it takes {resident / _GIB:.2f} GiB of the machine's {_capacity(host.total, host.available)}"
    if config.gpus_per_replica > 0 and torch.cuda.is_available():
        with suppress(RuntimeError):  # a full GPU has no room for the context that asking needs
            free, total = torch.cuda.mem_get_info()
            text += f" and {torch.cuda.memory_reserved() / _GIB:.2f} GiB of the GPU's {_capacity(total, free)}"
    return text


def _capacity(total: int, free: int) -> str:
    return f"{total / _GIB:.1f} ({free / _GIB:.1f} free)"
