"""How much memory the activations of a pass take, from the model's shapes and the longest rows of the task."""

from __future__ import annotations

import math
import re
from typing import NamedTuple

from zoray.generation import PAGE
from zoray.schema import RunConfig
from zoray.step.loading.shapes import (
    BYTES_PER_NUMBER,
    ModelShapes,
    Shapes,
    by_block,
    is_experts,
    quantized_bits,
    weight_counts,
)
from zoray.step.rollouts.groups import backward_tokens
from zoray.system.devices import merges

_FORWARD_COPIES = 6
"""Tensors of the widest layer that a forward holds at its peak."""

_WIDEST_SLICE = 1 << 14
"""Tokens of the vocabulary whose logits `zoray.model.forward.labels` computes at a time."""

_FUSED_LOGITS = 1 << 29
"""Bytes of the logits that `zoray.model.forward.frozen_head` holds on a GPU."""

_DRAWING_BYTES = 24
"""Bytes for each logit while a token is drawn: its copies in float32, and two in int64."""


_NO_WIDTH = re.compile(r"experts\.|\b(wpe|position_embeddings|embed_positions)\.")
"""Pattern of the matrices whose sides are not the width of a token's activations."""


class _Widths(NamedTuple):
    """The sizes of a transformer's vocabulary, of its widest layer, and of its hidden states.

    Attributes:
        routed: Inputs and outputs of one matrix of each kind, in all experts that a token goes through.
    """

    vocabulary: int
    widest: int
    hidden: int
    routed: int


def pass_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of the activations of a pass with all its rows."""
    widths = _widths(shapes)
    points = config.plan.perturbed_forwards
    if not points:
        return max(_backward_tokens(config) * _backward_bytes(config, shapes), _sampling_bytes(config, shapes))
    token_bytes = _forward_bytes(config, shapes)
    if config.trainable_rule.is_linear_probe:
        # The frozen model reads a few examples at a time. A pass has one vector of each, at every point.
        reading = _at_once(config, config.rows_read * config.task.max_length) * token_bytes
        return max(reading, points * config.per_direction_batch_size * 3 * widths.hidden * 4)
    task = config.task
    if task.sampled_tokens and not config.engine_rule.has_server:
        # Each row reads and keeps its own prompt.
        rows = points * config.plan.rows * task.rows_per_example
        reading = rows * (task.max_length - task.sampled_tokens) * token_bytes
        return rows * task.max_length * _cache_bytes(config, shapes) + max(reading, _drawing_bytes(rows, shapes))
    return _at_once(config, points * _tokens_of_batch(config)) * token_bytes


def graph_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of the pool that all CUDA graphs share. A pass that is not replayed needs its own beside it."""
    tokens = 0 if config.task.architecture == "classifier" else forward_tokens(config)
    return pass_bytes(config, shapes) + min(_FUSED_LOGITS, tokens * _widths(shapes).vocabulary * 2)


def example_bytes(config: RunConfig, shapes: Shapes, tokens: int) -> int:
    """Return the bytes of the activations of one row of this length."""
    config = config.model_copy(update={"task": config.task.model_copy(update={"max_length": tokens})})
    return tokens * (_forward_bytes if config.plan.perturbed_forwards else _backward_bytes)(config, shapes)


def forward_tokens(config: RunConfig) -> int:
    """Return the most tokens in one forward of a pass."""
    task = config.task
    points = config.plan.perturbed_forwards
    if config.trainable_rule.is_linear_probe:
        return config.rows_read * task.max_length
    if not task.sampled_tokens:
        return max(1, points) * _tokens_of_batch(config)
    prompts = config.plan.rows * (points * task.rows_per_example or 1)
    return max(prompts * (task.max_length - task.sampled_tokens), 0 if points else _backward_tokens(config))


def scoring_bytes(config: RunConfig, teacher: Shapes) -> int:
    """Return the bytes of a teacher's activations."""
    return min(_tokens_of_batch(config), backward_tokens(config.task.max_length)) * _forward_bytes(config, teacher)


def first_logits_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of the self-check's three float32 copies of the first batch's logits."""
    if config.task.architecture == "classifier" or config.trainable_rule.is_linear_probe:
        return 0
    plan = config.plan
    task = config.task
    has_prompts_alone = task.sampled_tokens and not plan.perturbed_forwards
    rows = plan.first_rows * (1 if has_prompts_alone else task.rows_per_example)
    width = plan.first_width if plan.first_width and task.architecture == "causal" else task.max_length
    return 3 * rows * min(width, task.max_length) * _widths(shapes).vocabulary * 4


def head_slice_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of a slice of a 16-bit head in float32, in which the logits of short answers are computed."""
    if config.task.architecture == "classifier" or BYTES_PER_NUMBER[config.dtype] == 4:
        return 0
    widths = _widths(shapes)
    return min(widths.vocabulary, _WIDEST_SLICE) * widths.hidden * 4


def _widths(shapes: Shapes) -> _Widths:
    model = ModelShapes.of(shapes)
    experts = {name.rpartition(".")[2]: shape for name, shape in shapes.items() if is_experts(name, shape)}
    matrices = [shape for name, shape in shapes.items() if len(shape) > 1 and not _NO_WIDTH.search(name)]
    vocabulary = model.vocabulary or max(map(max, matrices))
    hidden = model.hidden or next(min(shape) for shape in matrices if max(shape) == vocabulary)
    widest = max((side for shape in matrices for side in shape if side != vocabulary), default=vocabulary)
    routed = model.experts_per_token * sum(sum(shape[1:]) for shape in experts.values())
    return _Widths(vocabulary, widest, hidden, routed)


def _tokens_of_batch(config: RunConfig) -> int:
    return config.plan.rows * config.task.rows_per_example * config.task.max_length


def _at_once(config: RunConfig, tokens: int) -> int:
    """Return the most tokens that run together, of a batch that `memory.max_tokens` splits, down to one example."""
    task = config.task
    return min(tokens, max(config.memory.max_tokens or tokens, task.rows_per_example * task.max_length))


def _backward_tokens(config: RunConfig) -> int:
    """Return the most tokens of one backward pass. Sampled rows are split by a limit, down to one."""
    longest = config.task.max_length
    if not config.task.sampled_tokens:
        return _at_once(config, _tokens_of_batch(config))
    return min(_tokens_of_batch(config), max(longest, config.memory.max_tokens or backward_tokens(longest)))


def _scores(config: RunConfig, shapes: Shapes) -> int:
    """Return the attention scores that a layer holds for a token. A fused kernel holds none."""
    model = ModelShapes.of(shapes)
    return model.eager_heads * (model.query_block or config.task.max_length)


def _forward_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes that a forward holds for a token. Its attention and its MLP do not run at once."""
    widths = _widths(shapes)
    number_bytes = BYTES_PER_NUMBER[config.dtype]
    in_mlp = max(_FORWARD_COPIES * widths.widest, 2 * widths.routed) * number_bytes
    return max(in_mlp, _scores(config, shapes) * (2 * number_bytes + 4))  # the softmax is in float32


def _backward_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes that a backward pass holds for a token: each block's input, and all of one block twice."""
    widths = _widths(shapes)
    number_bytes = BYTES_PER_NUMBER[config.dtype]
    blocks = len(by_block(weight_counts(shapes)))
    blocks = min(blocks, config.backprop_blocks or blocks)
    # 8 tensors of the hidden size: the inputs and outputs of two norms, and attention's query, key, value and output.
    # 3 of the MLP's width: its gate, its up projection and their product.
    whole_block = (8 * widths.hidden + 3 * widths.widest + widths.routed) * number_bytes
    whole_block += 2 * _scores(config, shapes) * number_bytes
    kept = widths.hidden * number_bytes if config.gradient_checkpointing else whole_block
    return blocks * kept + 2 * whole_block


def _sampling_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of a pass's KV cache, with those of reading its prompts or else of generating."""
    task = config.task
    if not task.sampled_tokens or config.engine_rule.has_server:
        return 0
    blocks = by_block(weight_counts(shapes))
    rows = config.plan.rows * task.rows_per_example
    prompts = config.plan.rows * (task.max_length - task.sampled_tokens)
    of_prompts = prompts * _cache_bytes(config, shapes)
    of_rows = rows * PAGE * math.ceil(task.sampled_tokens / PAGE) * _cache_bytes(config, shapes)
    is_packed = bool(quantized_bits(config.model_keys, shapes)) or config.trainable_rule.trains_scales
    can_merge = config.has_adapter and config.memory.rules.is_whole and not is_packed
    merged = 4 * sum(blocks) if can_merge and merges(sum(blocks), BYTES_PER_NUMBER[config.dtype] == 4) else 0
    of_layer = (of_rows + of_prompts * task.rows_per_example) // max(1, len(blocks))  # attention copies a layer's keys
    generating = merged + max(of_layer, _drawing_bytes(rows, shapes))
    return of_prompts + of_rows + max(generating, prompts * _forward_bytes(config, shapes))


def _cache_bytes(config: RunConfig, shapes: Shapes) -> int:
    """Return the bytes of a token's keys and values."""
    projections = [min(shape) for name, shape in shapes.items() if name.endswith(("k_proj.weight", "v_proj.weight"))]
    cached = sum(projections) or 2 * len(by_block(weight_counts(shapes))) * _widths(shapes).hidden
    return cached * (BYTES_PER_NUMBER[config.dtype] if config.gpus_per_replica else 4)


def _drawing_bytes(rows: int, shapes: Shapes) -> int:
    return rows * _widths(shapes).vocabulary * _DRAWING_BYTES
