"""How much memory a replica needs, from the shapes of its parameters alone, and the advice when it runs out.

The sum has four terms: the weights, the layers that are gathered for their use, the activations of one pass, and the
libraries. On CPUs it is within 20 % of measured peaks (benchmarks/plan.py). The sizes of CUDA, the compiler and vLLM
are assumptions. They are generous, because a pod that exceeds its limit is killed.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from math import ceil, prod
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from zoray._core.engines.vllm_command import gpu_share_of, server_options
from zoray._core.models.source import about_teacher
from zoray._core.recipe import make_recipe
from zoray._core.rollouts.groups import backward_tokens
from zoray._core.schema import RunConfig
from zoray._core.schema.replica_keys import EngineKeys, ModelKeys, PlacementKeys
from zoray._core.schema.trainables import BIAS_AND_NORM, TrainableLora
from zoray._core.system.devices import merges
from zoray.errors import ResourceError, reason

Shapes = Mapping[str, tuple[int, ...]]
"""Shape of each parameter, by its name; tied parameters once."""

_MIB = 1 << 20
_GIB = 1 << 30

PROCESS = 380 * _MIB
"""Interpreter, libraries and tokenizer of a replica's process: 372 MiB in a Ray actor with SmolLM2's tokenizer."""

CUDA = 512 * _MIB
"""Bytes of the CUDA context and the libraries' kernels on the GPU."""

_CUDA_ON_HOST = 3 * _GIB
"""Bytes of the driver, cuBLAS, NCCL and Triton on the host, in each process that uses a GPU."""

_COMPILER = 2 * _GIB
"""Bytes of torch.compile in the replica's process."""

_COMPILER_WORKER = 512 * _MIB
"""Bytes of each of its workers. There is one for each of the replica's threads."""

_VLLM_SERVER = 2 * _GIB
"""Bytes of vLLM's API server."""

_VLLM_WORKER = 5 * _GIB
"""Bytes of the process in which vLLM computes for one GPU. Its users report up to 4.6 GiB."""

_VLLM_CPU_CACHE = 2 * _GIB
"""The KV cache that `zoray._core.engines.vllm_server` gives a server without GPUs."""

_VLLM_ON_GPU = 2 * _GIB
"""Bytes of vLLM's CUDA context, its activations and a small KV cache, on each GPU."""

_VLLM_SAVINGS = ("--quantization", "-q", "--cpu-offload-gb")
"""Options of vLLM with which its weights take less of the GPU than their shapes say."""

_GPU_WITHOUT_BFLOAT16 = 16 * _GIB
"""The memory of a T4."""

_PACE_BYTES = 40
"""Bytes that a commit has more once the batch has changed."""

_BYTES_PER_NUMBER = {"float32": 4, "bfloat16": 2, "float16": 2, "auto": 2}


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


def needs(config: RunConfig, shapes: Shapes) -> Needs:
    """Return what each process of a replica needs. `dtype: auto` counts as bfloat16."""
    need = Needs(host=_libraries(config))
    on_gpu = config.gpus_per_replica > 0
    computing = need.device if on_gpu else need.host
    if on_gpu:
        need.device["CUDA context"] = CUDA

    keys = EngineKeys.of(config)
    memory = config.memory
    width = _BYTES_PER_NUMBER[config.dtype]
    weights = _weight_bytes(keys, shapes, width, memory.shards)
    offloaded = memory.kind == "streamed" or memory.offload == "cpu"
    if config.engine_rule.is_external:
        computing["weights, in vLLM's server"] = weights // _vllm_workers(keys)
    elif memory.nvme_path:
        need.disk["weights"] = weights
    elif offloaded:
        need.host["weights"] = weights
    else:
        computing["weights"] = weights
    if on_gpu and not offloaded:
        need.host["weights while loading or saving"] = weights
    if config.dtype == "auto" and not config.engine_rule.has_server and not memory.nvme_path:
        # A GPU without bfloat16 takes float32, for a model that fits on it or is offloaded.
        in_float32 = _weight_bytes(keys, shapes, 4, memory.shards)
        if offloaded or in_float32 < _GPU_WITHOUT_BFLOAT16:
            need.host["room for float32, if a GPU has no bfloat16"] = in_float32 - weights

    activations = _pass_bytes(config, shapes)
    logits = _first_logits_bytes(config, shapes)
    if memory.kind == "zero3":
        # The gathered weights, and the buffer that they arrive in.
        gathered = 2 * width * max(_group_sizes(shapes, _module_of))
        computing["gathered layer"] = gathered
        logits -= gathered  # all copies of the logits exist only while no weights are gathered
    elif memory.kind == "streamed":
        blocks = _block_sizes(shapes)
        computing["two layers"] = 2 * width * max(blocks, default=0)
        if on_gpu:
            computing["embeddings and head"] = weights - width * sum(blocks)
    if teacher := config.teacher_keys:
        in_teacher, scoring = _teacher_bytes(config, teacher)
        computing["teacher"] = in_teacher
        activations = max(activations, scoring)
        if on_gpu:
            need.host["teacher while loading"] = in_teacher
    computing["activations"] = max(activations, logits)
    if optimizer := make_recipe(config).optimizer.memory_bytes(_trained_weights(config, shapes)):
        computing["optimizer"] = optimizer
    if _has_vllm_beside_torch(keys):
        in_server = _vllm_weight_bytes(keys, shapes)
        if on_gpu:
            need.device.update(_vllm_on_gpu(keys, in_server, sum(need.device.values())))
        else:
            need.host["weights, in vLLM's server"] = in_server
    return need


def least_host_bytes(config: RunConfig, host: Mapping[str, int], processes: int) -> int:
    """Return the part of `Needs.host` that processes with GPUs surely take, even if they load one after the other."""
    loads_on_host = config.memory.kind == "resident" and not (config.quantization or config.engine_rule.is_external)
    loading = host["weights while loading or saving"] if loads_on_host else 0
    return processes * (PROCESS + host.get("weights", 0)) + max(loading, host.get("teacher while loading", 0))


def _teacher_bytes(config: RunConfig, teacher: ModelKeys) -> tuple[int, int]:
    """Return the bytes of the teacher's weights, which each process has whole, and of its activations."""
    with about_teacher():
        shapes = shapes_of(teacher)
    width = _BYTES_PER_NUMBER[config.dtype]
    tokens = min(_tokens_of_batch(config), backward_tokens(config.task.max_length))
    return _weight_bytes(teacher, shapes, width), tokens * 6 * _widths(shapes).widest * width


def check_vllm_share(config: EngineKeys) -> None:
    """Raise ResourceError if the weights do not fit into vLLM's share of this GPU, or torch's into the rest."""
    if not _has_vllm_beside_torch(config):
        return
    import torch

    # Only weights count: all other sizes are estimates.
    gpu_bytes = torch.cuda.mem_get_info()[1]
    shapes = shapes_of(config)
    in_torch = _weight_bytes(config, shapes, _BYTES_PER_NUMBER[config.dtype])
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
    weights = _weight_bytes(config, shapes, _BYTES_PER_NUMBER[config.dtype]) // _vllm_workers(config)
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


def ledger_bytes(config: RunConfig, shapes: Shapes | None = None) -> int:
    """Return about how large the run's ledger will be, at most. The model's shapes are read if needed and not given."""
    weights = 0
    if not make_recipe(config).codec.commit_bytes(weights):
        weights = _trained_weights(config, shapes or shapes_of(config.model_keys))

    @cache
    def commit_bytes(size: int) -> int:
        return make_recipe(config.with_fixed_batch(size) if config.later_sizes else config).codec.commit_bytes(weights)

    return sum(span.steps * (commit_bytes(span.size) + (_PACE_BYTES if span.first else 0)) for span in config.spans())


def _trained_weights(config: RunConfig, shapes: Shapes) -> int:
    """Return about how many weights LoRA adapters have, or a pattern selects."""
    trainable = config.trainable
    if not isinstance(trainable, TrainableLora):
        pattern = "bias|norm|ln_" if trainable == BIAS_AND_NORM else trainable if isinstance(trainable, str) else ""
        return sum(prod(shape) for name, shape in shapes.items() if re.search(pattern, name))
    matrices = {_module_of(name): shape for name, shape in shapes.items() if len(shape) == 2}
    targets = trainable.lora.target_modules
    if isinstance(targets, list):
        adapted = [name for name in matrices if name.endswith(tuple(targets))]
    elif targets is None or targets == "all-linear":
        adapted = [name for name in matrices if re.search(r"\.\d+\.", name) and ".experts." not in name]
    else:
        try:
            adapted = [name for name in matrices if re.fullmatch(targets, name)]
        except re.error:  # adding the adapters reports it
            return 0
    return trainable.lora.r * sum(sum(matrices[name]) for name in adapted)


def shapes_of(config: ModelKeys) -> Shapes:
    """Read the parameters' shapes from the safetensors files, or else from `meta_model`, which takes seconds."""
    shapes = stored_shapes(Path(config.model)) if config.layers is None else {}
    if shapes:
        return shapes
    from zoray._core.models.checkpoint import meta_model

    return {name: tuple(parameter.shape) for name, parameter in meta_model(config).named_parameters()}


def stored_shapes(folder: Path) -> Shapes:
    """Return the shapes in the headers of a folder's safetensors files, or empty if there is none, or a damaged one."""
    shapes: dict[str, tuple[int, ...]] = {}
    try:
        for path in folder.glob("model*.safetensors"):  # some have the same weights again, in consolidated.safetensors
            with path.open("rb") as file:
                header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
            shapes |= {name: tuple(entry["shape"]) for name, entry in header.items() if name != "__metadata__"}
    except (OSError, ValueError):
        return {}
    return shapes


def _libraries(config: RunConfig) -> dict[str, int]:
    """Return the host memory that does not depend on the model."""
    sizes = {"libraries": PROCESS}
    if config.gpus_per_replica > 0:
        sizes["CUDA's libraries"] = _CUDA_ON_HOST
    if config.compiled and config.memory.kind == "resident":
        sizes["torch.compile"] = _COMPILER + config.threads_per_replica * _COMPILER_WORKER
    if config.engine_rule.has_server:
        sizes["vLLM's processes"] = _VLLM_SERVER + _vllm_workers(EngineKeys.of(config)) * _VLLM_WORKER
        if not config.gpus_per_replica:
            sizes["vLLM's KV cache"] = _VLLM_CPU_CACHE
    return sizes


def _vllm_workers(config: EngineKeys) -> int:
    return max(1, ceil(config.gpus_per_replica))


def _weight_bytes(config: ModelKeys, shapes: Shapes, width: int, shards: int = 1) -> int:
    """Return the bytes of one shard of the weights, with `width` bytes for each that is not quantized."""
    total = 0.0
    for name, shape in shapes.items():
        is_linear = len(shape) == 2 and not re.search("embed|head|wte|wpe", name)
        total += prod(shape) * (config.quantization.bits / 8 if config.quantization and is_linear else width)
    return ceil(total / shards)


class _Widths(NamedTuple):
    """The sizes of a transformer's vocabulary, of its widest layer, and of its hidden states."""

    vocabulary: int
    widest: int
    hidden: int


def _widths(shapes: Shapes) -> _Widths:
    matrices = [shape for shape in shapes.values() if len(shape) > 1]
    *others, vocabulary = sorted({max(shape) for shape in matrices})
    embedding = next(shape for shape in matrices if max(shape) == vocabulary)
    return _Widths(vocabulary, widest=max(others, default=vocabulary), hidden=min(embedding))


def _tokens_of_batch(config: RunConfig) -> int:
    return config.plan.rows * config.task.rows_per_example * config.task.max_length


def _backward_tokens(config: RunConfig) -> int:
    """Return the most tokens of one backward pass. Sampled rows are split by a limit, down to one."""
    longest = config.task.max_length
    if not config.task.sampled_tokens:
        return _tokens_of_batch(config)
    return min(_tokens_of_batch(config), max(longest, config.memory.max_tokens or backward_tokens(longest)))


def _sampling_bytes(config: RunConfig, shapes: Shapes, widths: _Widths) -> int:
    """Return the bytes of a pass's KV cache, with those of reading its prompts or else of merged weights."""
    task = config.task
    if not task.sampled_tokens or config.engine_rule.has_server:
        return 0
    number_bytes = _BYTES_PER_NUMBER[config.dtype]
    blocks = _block_sizes(shapes)
    projections = [min(shape) for name, shape in shapes.items() if name.endswith(("k_proj.weight", "v_proj.weight"))]
    cached = sum(projections) or 2 * len(blocks) * widths.hidden
    prompts = config.plan.rows * (task.max_length - task.sampled_tokens)
    completions = config.plan.rows * task.rows_per_example * task.sampled_tokens
    cache = (prompts + completions) * cached * (number_bytes if config.gpus_per_replica else 4)
    can_merge = config.has_adapter and config.memory.kind == "resident" and config.quantization is None
    merged = 4 * sum(blocks) if can_merge and merges(sum(blocks), number_bytes == 4) else 0
    return cache + max(merged, prompts * 6 * widths.widest * number_bytes)


def _pass_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of the activations of a pass with all its rows."""
    widths = _widths(shapes)
    number_bytes = _BYTES_PER_NUMBER[config.dtype]
    points = config.plan.perturbed_forwards
    if not points:
        backward = _backward_tokens(config) * _kept_for_backward(config, shapes, widths) * number_bytes
        return max(backward, _sampling_bytes(config, shapes, widths))
    token_bytes = 6 * widths.widest * number_bytes
    if config.trainable_rule.is_linear_probe:
        # The frozen model reads a few examples at a time. A pass has one vector of each, at every point.
        reading = config.rows_read * config.task.max_length * token_bytes
        return max(reading, points * config.per_direction_batch_size * 3 * widths.hidden * 4)
    return points * _tokens_of_batch(config) * token_bytes


def _first_logits_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of the self-check's three float32 copies of the first batch's logits."""
    if config.task.architecture == "classifier" or config.trainable_rule.is_linear_probe:
        return 0
    plan = config.plan
    task = config.task
    has_prompts_alone = task.sampled_tokens and not plan.perturbed_forwards
    rows = plan.first_rows * (1 if has_prompts_alone else task.rows_per_example)
    width = plan.first_width if plan.first_width and task.architecture == "causal" else task.max_length
    return 3 * rows * min(width, task.max_length) * _widths(shapes).vocabulary * 4


def _kept_for_backward(config: RunConfig, shapes: Shapes, widths: _Widths) -> int:
    """Count the numbers that a backward pass holds for a token: each block's input, and all of one block twice."""
    blocks = len(_block_sizes(shapes))
    blocks = min(blocks, config.backprop_blocks or blocks)
    whole_block = 8 * widths.hidden + 3 * widths.widest
    return blocks * (widths.hidden if config.gradient_checkpointing else whole_block) + 2 * whole_block


def _block_sizes(shapes: Shapes) -> Collection[int]:
    """Return the number of weights in each transformer block."""
    in_blocks = {name: shape for name, shape in shapes.items() if _block_of(name) != _module_of(name)}
    return _group_sizes(in_blocks, _block_of)


def _group_sizes(shapes: Shapes, group_of: Callable[[str], str]) -> Collection[int]:
    """Return the number of weights in each group of parameters."""
    sizes: Counter[str] = Counter()
    for name, shape in shapes.items():
        sizes[group_of(name)] += prod(shape)
    return sizes.values()


def _module_of(name: str) -> str:
    return name.rpartition(".")[0]


def _block_of(name: str) -> str:
    """Return the transformer block that a parameter belongs to, or else its module."""
    block = re.match(r".*?\.\d+\.", name)
    return block[0] if block else _module_of(name)


def shortage_error(error: BaseException, config: PlacementKeys, who: str, loading: bool = False) -> ResourceError:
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
        advice = f"a smaller {key} needs a new run. To keep this one, {advice}"
    what = f"There is not enough memory for {who}: {_request(error)}; {_usage(config)}."
    return ResourceError(" ".join([what, *notes]), where="memory", advice=advice)


def _request(error: BaseException) -> str:
    size = re.search(r"tried to allocate (\d+) bytes", str(error))
    return f"{int(size[1]) / _GIB:.2f} GiB more were asked for" if size else reason(error)


def _usage(config: PlacementKeys) -> str:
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
