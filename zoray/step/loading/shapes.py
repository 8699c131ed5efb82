"""What is known of a model before its weights are read: their shapes, and the bytes that they take once loaded."""

from __future__ import annotations

import io
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from fnmatch import fnmatch
from functools import cache
from math import ceil, inf, prod
from pathlib import Path
from typing import IO, Any, NamedTuple

from zoray.model.weights.bucket import list_files
from zoray.model.weights.source import cached_commit, find, has_remote_code, read_config
from zoray.schema import RunConfig
from zoray.schema.replica_keys import ModelKeys
from zoray.schema.trainables import BIAS_AND_NORM, LoraConfig, TrainableCalibrated, TrainableLora
from zoray.system import files as stores

Shapes = Mapping[str, tuple[int, ...]]
"""Shape of each parameter, by its name; tied parameters once."""

BYTES_PER_NUMBER = {"float32": 4, "bfloat16": 2, "float16": 2, "auto": 2}

_SMALL_WEIGHTS = 1 << 31
"""Number of weights up to which a model is loaded about as fast as torch and transformers are imported."""

_SMALL_HEADER = 1 << 18
"""Bytes that are fetched of a small model's file. They describe about 2,000 tensors."""

_WEIGHT_FILES = "model*.safetensors"
"""Some models have the same weights again, in consolidated.safetensors."""

_BNB_BLOCK = 64

_BNB_BITS = {4: 4 + 32 / _BNB_BLOCK, 8: 8.0}
"""Bits of a weight in bitsandbytes. In 4 bits, each block has a float32 scale."""

_DEQUANTIZED = ("fp8", "mxfp4", "compressed-tensors")
"""Formats that torch computes with in `dtype`. The last stays packed with trained scales or reordered groups."""


class Packing(NamedTuple):
    """How quantized weights are kept in memory.

    Attributes:
        bits: Bits of a weight, with its share of scales and zero points.
        skipped: Names of the modules that are not quantized.
        has_experts, has_linear: Whether the experts are quantized, and the other linear layers.
    """

    bits: float
    skipped: tuple[str, ...] = ()
    has_experts: bool = False
    has_linear: bool = True


@dataclass(frozen=True, eq=False)
class ModelShapes(Shapes):
    """The shapes of a model's parameters, unpacked, and what else its memory depends on.

    Attributes:
        vocabulary, hidden: Sizes of the language model, or 0 if only the shapes tell them.
        eager_heads: Number of attention heads, if each makes a matrix of the scores of queries and keys.
        query_block: Number of queries in that matrix, or 0 for all of a row.
        experts_per_token: Number of the experts that a token goes through.
        format: Format of a checkpoint that comes quantized.
        stored: How that checkpoint is quantized.
        packing: How it stays quantized in torch, or else how the run quantizes it.
        trained: Number of trained weights, if a dry run has counted them.
        can_be_cut: Whether a dry run has found that the model's structure allows a pipeline.
    """

    shapes: Shapes
    vocabulary: int = 0
    hidden: int = 0
    eager_heads: int = 0
    query_block: int = 0
    experts_per_token: int = 1
    format: str | None = None
    stored: Packing | None = None
    packing: Packing | None = None
    trained: int | None = None
    can_be_cut: bool = False

    @classmethod
    def of(cls, shapes: Shapes) -> ModelShapes:
        return shapes if isinstance(shapes, ModelShapes) else cls(shapes)

    def in_vllm(self) -> ModelShapes:
        """Return the shapes for vLLM, which keeps any checkpoint as it is stored."""
        return replace(self, packing=self.stored or self.packing)

    def __getitem__(self, name: str) -> tuple[int, ...]:
        return self.shapes[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.shapes)

    def __len__(self) -> int:
        return len(self.shapes)


def shapes_of(config: ModelKeys) -> ModelShapes:
    """Return the shapes of the model that config.json describes. It takes seconds, and raises as `meta_model` does."""
    find(config, weights=False)  # a missing model is reported without importing torch
    from zoray.model.weights.checkpoint import meta_model

    return described(config, meta_model(config))


def described(config: ModelKeys, model: Any) -> ModelShapes:
    """Return the shapes of the `meta_model` of a run."""
    from zoray.model.forward.modules import is_conv1d
    from zoray.model.forward.query_blocks import QUERY_BLOCK, WHOLE_ROW, attends_in_blocks
    from zoray.model.weights.experts import adapts_experts, experts_to_quantize, has_only_experts_quantized
    from zoray.model.weights.scales import stays_packed
    from zoray.model.weights.schemes import integer_scheme

    config = replace(ModelKeys.of(config), dtype="float32")  # it may be `auto`
    text = model.config.get_text_config()
    scheme = getattr(model.config, "quantization_config", None) or getattr(text, "quantization_config", None) or {}
    is_eager = text._attn_implementation == "eager"
    in_blocks = attends_in_blocks(model.config) and config.task.max_length > WHOLE_ROW
    has_experts = bool(experts_to_quantize(config, model))
    stored = _stored_packing(scheme)
    is_dequantized = scheme.get("quant_method") in _DEQUANTIZED and not stays_packed(config)
    packing = None if is_dequantized else stored
    if stored and integer_scheme(config):
        conv1d = [name for name, module in model.named_modules() if is_conv1d(module)]
        packing = stored._replace(skipped=(*stored.skipped, *conv1d), has_experts=not adapts_experts(config, model))
    if config.quantization and not packing:
        has_linear = not (has_experts and has_only_experts_quantized(model))
        packing = Packing(_BNB_BITS[config.quantization.bits], (), has_experts, has_linear)
    return ModelShapes(
        {name: tuple(parameter.shape) for name, parameter in model.named_parameters()},
        vocabulary=_size(text, "vocab_size"),
        hidden=_size(text, "hidden_size"),
        eager_heads=_size(text, "num_attention_heads") if is_eager else 0,
        query_block=QUERY_BLOCK if in_blocks else 0,
        experts_per_token=_size(text, "num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k") or 1,
        format=scheme.get("quant_method"),
        stored=stored,
        packing=packing,
    )


def _size(settings: Any, *names: str) -> int:
    """Return the first of some settings that is a number, or 0."""
    return next((size for name in names if isinstance(size := getattr(settings, name, None), int)), 0)


def _stored_packing(scheme: Mapping[str, Any]) -> Packing | None:
    """Return what a `quantization_config` describes, or None for a format of unknown size."""
    kind = scheme.get("quant_method")
    if kind == "mxfp4":
        return Packing(4 + 8 / 32, has_experts=True, has_linear=False)
    if kind == "fp8":
        return Packing(8, has_experts=True)
    if kind == "compressed-tensors":
        entries = (scheme.get("config_groups") or {}).values()
        groups = [entry.get("weights") or {} for entry in entries if isinstance(entry, dict)]
        sizes = [group.get("num_bits", 16) + max(0, 16 / (group.get("group_size") or -1)) for group in groups]
        return Packing(max(sizes), has_experts=True) if sizes else None
    if scheme.get("load_in_4bit") or scheme.get("load_in_8bit"):
        bits = 4 + 8 / 64 if scheme.get("bnb_4bit_use_double_quant") else _BNB_BITS[4]
        skipped = tuple(scheme.get("llm_int8_skip_modules") or ())
        return Packing(bits if scheme.get("load_in_4bit") else _BNB_BITS[8], skipped)
    if kind in ("gptq", "awq"):
        bits = 4 if scheme.get("bits") == 3 else scheme.get("bits", 4)  # no code spans two bytes in memory
        group = scheme.get("group_size", 128)  # it has a 16-bit scale and a zero point; -1 is a whole row
        skipped = tuple(scheme.get("modules_to_not_convert") or ())
        return Packing(bits + ((16 + 8) / group if group > 0 else 0), skipped, has_experts=True)
    return None


def quick_shapes(config: ModelKeys) -> Shapes:
    """Return the shapes as `shapes_of` does, or those in the files if that would delay the start of a small model.

    It runs no remote code. Such a model has the shapes in its files, or none if this machine lacks them.
    """
    small = _small_shapes_in_bucket(config) if stores.is_uri(config.model) else small_shapes(config)
    return small or (_shapes_in_files(config) if has_remote_code(config) else shapes_of(config))


def rough_shapes(config: ModelKeys) -> ModelShapes | None:
    """Return the matrices of a usual transformer with the sizes in config.json, or None if that names too few.

    Unlike the true shapes, these need neither torch nor the weights, and so are the same on every machine.

    Raises:
        ModelError: config.json cannot be read.
    """
    settings = read_config(config)
    settings |= settings.get("text_config") or {}

    def size(*names: str) -> int:
        return next((value for name in names if type(value := settings.get(name)) is int and value > 0), 0)

    hidden = size("hidden_size", "n_embd", "d_model", "dim", "n_embed", "model_dim")
    layers = size("num_hidden_layers", "n_layer", "n_layers", "num_layers")
    if not (hidden and layers):
        return None
    heads = size("num_attention_heads", "n_head", "n_heads", "num_heads") or 1
    head = size("head_dim", "d_kv") or hidden // heads
    keys = (size("num_key_value_heads") or heads) * head
    inner = size("moe_intermediate_size", "intermediate_size", "n_inner", "d_ff", "ffn_dim", "hidden_dim") or 4 * hidden
    experts = size("num_local_experts", "num_experts", "n_routed_experts")
    is_gated = settings.get("hidden_act") == "silu" or "hidden_activation" in settings
    block: dict[str, tuple[int, ...]] = {"q_proj": (heads * head, hidden), "o_proj": (hidden, heads * head)}
    block |= dict.fromkeys(("k_proj", "v_proj"), (keys, hidden))
    for name in ("up_proj", "down_proj", *["gate_proj"] * is_gated):
        block |= {f"experts.{name}": (experts, inner, hidden)} if experts else {name: (inner, hidden)}
    depths = range(min(layers, config.layers or layers))
    shapes = {f"layers.{depth}.{name}.weight": shape for depth in depths for name, shape in block.items()}
    vocabulary = size("vocab_size")
    shapes["embed_tokens.weight"] = (vocabulary, hidden)
    return ModelShapes(shapes, vocabulary, hidden, experts_per_token=size("num_experts_per_tok") or 1)


def small_shapes(config: ModelKeys) -> Shapes:
    """Return the shapes in the files of a small model on this machine, or empty for another. It needs no torch."""
    return _shapes_in_files(config, _SMALL_WEIGHTS)


def _shapes_in_files(config: ModelKeys, most_weights: float = inf) -> Shapes:
    folder = Path(config.model).expanduser()
    if commit := cached_commit(config.model, config.revision):
        from huggingface_hub import try_to_load_from_cache

        folder = Path(str(try_to_load_from_cache(config.model, "config.json", revision=commit))).parent
    return _used(config, stored_shapes(folder), most_weights)


def _small_shapes_in_bucket(config: ModelKeys) -> Shapes:
    files = [file for file in list_files(config.model) if fnmatch(file.name, _WEIGHT_FILES)]
    if sum(file.size for file in files) > _SMALL_WEIGHTS * BYTES_PER_NUMBER["float32"]:
        return {}
    try:
        shapes = {name: shape for file in files for name, shape in _shapes_in_object(file).items()}
    except (OSError, ValueError):
        return {}
    return _used(config, shapes, _SMALL_WEIGHTS)


@cache
def _shapes_in_object(file: stores.File) -> Shapes:
    return _shapes_in_header(io.BytesIO(stores.read_start(file.path, _SMALL_HEADER)), _SMALL_HEADER)


def _used(config: ModelKeys, shapes: Shapes, most_weights: float) -> Shapes:
    """Return the shapes without those of unused layers, or empty if the files have too many weights."""
    if sum(map(prod, shapes.values())) > most_weights:
        return {}
    return {name: shape for name, shape in shapes.items() if not config.layers or _depth(name) < config.layers}


def stored_shapes(folder: Path) -> Shapes:
    """Return the shapes in the headers of a folder's safetensors files, or empty if there is none, or a damaged one."""
    shapes: dict[str, tuple[int, ...]] = {}
    try:
        for path in folder.glob(_WEIGHT_FILES):
            with path.open("rb") as file:
                shapes |= _shapes_in_header(file, path.stat().st_size)
    except (OSError, ValueError):
        return {}
    return shapes


def _shapes_in_header(file: IO[bytes], most_bytes: int) -> Shapes:
    header = json.loads(file.read(min(most_bytes, int.from_bytes(file.read(8), "little"))))
    return {name: tuple(entry["shape"]) for name, entry in header.items() if name != "__metadata__"}


def quantized_bits(config: ModelKeys, shapes: Shapes) -> dict[str, float]:
    """Return the bits of a weight, for each parameter that is quantized in a replica."""
    packing = ModelShapes.of(shapes).packing
    if packing is None and config.quantization:
        packing = Packing(_BNB_BITS[config.quantization.bits], has_experts=True)
    if packing is None:
        return {}
    return {
        name: packing.bits
        for name, shape in shapes.items()
        if (packing.has_experts if is_experts(name, shape) else packing.has_linear and _is_linear(name, shape))
        and not any(f".{module}." in f".{name}" for module in packing.skipped)
    }


def parameter_bytes(config: ModelKeys, shapes: Shapes, width: int) -> dict[str, int]:
    """Return the bytes of each loaded parameter, with `width` bytes for a weight that is not quantized."""
    bits = quantized_bits(config, shapes)
    return {name: ceil(prod(shape) * bits.get(name, 8 * width) / 8) for name, shape in shapes.items()}


def is_experts(name: str, shape: tuple[int, ...]) -> bool:
    """Return whether a parameter has a matrix for each expert."""
    return len(shape) == 3 and "experts." in name


def _is_linear(name: str, shape: tuple[int, ...]) -> bool:
    return len(shape) == 2 and not re.search("embed|head|wte|wpe|bias$", name)


def trained_weights(config: RunConfig, shapes: Shapes) -> int:
    """Return how many weights LoRA adapters have, or a pattern selects. Without a dry run it is an estimate."""
    if (counted := ModelShapes.of(shapes).trained) is not None:
        return counted
    if config.trainable_rule.trains_scales:
        return _scale_count(shapes)
    trainable = config.trainable
    if isinstance(trainable, TrainableCalibrated):  # it has adapters on fewer layers than these
        trainable = TrainableLora(lora=LoraConfig(r=trainable.calibrated.r))
    if not isinstance(trainable, TrainableLora):
        patterns = {BIAS_AND_NORM: "bias|norm|ln_", "full": ""}
        pattern = patterns.get(trainable, trainable) if isinstance(trainable, str) else ""
        return sum(prod(shape) for name, shape in shapes.items() if re.search(pattern, name))
    matrices = {module_of(name): shape for name, shape in shapes.items() if len(shape) == 2}
    targets = trainable.lora.target_modules
    if isinstance(targets, list):
        adapted = [name for name in matrices if name.endswith(tuple(targets))]
    elif targets is None or targets == "all-linear":
        adapted = [name for name in matrices if re.search(r"\.\d+\.", name) and ".experts" not in name]
    else:
        try:
            adapted = [name for name in matrices if re.fullmatch(targets, name)]
        except re.error:  # adding the adapters reports it
            return 0
    return trainable.lora.r * sum(sum(matrices[name]) for name in adapted)


def _scale_count(shapes: Shapes) -> int:
    """Return the scales among the shapes of a quantized checkpoint's files, or else those of bitsandbytes' blocks."""
    stored = sum(prod(shape) for name, shape in shapes.items() if name.endswith((".weight_scale", ".weight.absmax")))
    return stored or sum(ceil(prod(shape) / _BNB_BLOCK) for name, shape in shapes.items() if _is_linear(name, shape))


def weight_counts(shapes: Shapes) -> dict[str, int]:
    """Return the number of weights in each parameter."""
    return {name: prod(shape) for name, shape in shapes.items()}


def by_block(sizes: Mapping[str, int]) -> list[int]:
    """Add up a size of each parameter for each transformer block."""
    sums: Counter[str] = Counter()
    for name, size in sizes.items():
        if block := _block_of(name):
            sums[block] += size
    return list(sums.values())


def main_blocks(sizes: Mapping[str, int]) -> list[int]:
    """Do what `by_block` does for the largest stack of blocks, in their order. That leaves out a vision tower."""
    stacks: defaultdict[str, Counter[int]] = defaultdict(Counter)
    for name, size in sizes.items():
        if block := _block_of(name):
            stacks[block.rsplit(".", 2)[0]][_depth(name)] += size
    largest = max(stacks.values(), key=Counter.total, default=Counter())
    return [largest[depth] for depth in sorted(largest)]


def module_of(name: str) -> str:
    """Return the name of the module that owns a parameter."""
    return name.rpartition(".")[0]


def _block_of(name: str) -> str:
    block = re.match(r".*?\.\d+\.", name)
    return block[0] if block else ""


def _depth(name: str) -> int:
    """Return the number of the block that a parameter belongs to, or -1."""
    block = _block_of(name)
    return int(block.split(".")[-2]) if block else -1
