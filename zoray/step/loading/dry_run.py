"""Prepares a replica on a meta-device model, so that a run is refused before its weights are downloaded or loaded.

The checks are the replica's own. Those that need the weights, the data or the replica's machine stay there.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from zoray.errors import ModelError
from zoray.model.weights.adapter_source import require_no_adapter
from zoray.model.weights.source import about_teacher, find, has_remote_code
from zoray.schema import RunConfig
from zoray.schema.replica_keys import ModelKeys
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.shapes import ModelShapes, described, shapes_of
from zoray.step.recipe import make_recipe

if TYPE_CHECKING:
    from torch import nn


def why_no_dry_run(config: RunConfig, may_run_remote_code: bool = False) -> str | None:
    """Return why a dry run on this machine would not tell what a replica does: its machine may have what is missing.

    Raises:
        ModelError, ConfigError: The model can be read, and does not suit the run.
    """
    try:
        for keys in filter(None, (config.model_keys, config.teacher_keys)):
            if not may_run_remote_code and has_remote_code(keys):
                return f"{keys.model} has remote code."
            shapes_of(keys)
    except ModelError as error:
        if "task.kind" in (error.where or ""):
            raise
        return error.what
    return None


def dry_run(config: RunConfig) -> ModelShapes:
    """Return the model's shapes, with the number of trained weights.

    Raises:
        ModelError, ConfigError: What a replica would raise for this configuration and these shapes.
    """
    keys = config.model_keys
    find(keys, weights=False)  # a missing model is reported without importing torch
    require_no_adapter(keys)
    import torch

    from zoray.model.weights.own_blocks import why_no_cuts
    from zoray.model.weights.quiet import quiet
    from zoray.spsa.directions import make_layout, trainable_parameters
    from zoray.step.trainables import make_trainable
    from zoray.step.trainables.linear_probe import head_of

    if teacher := config.teacher_keys:
        with about_teacher():
            _checked_model(teacher, is_loaded=True)
    model = _checked_model(keys, is_loaded=not config.engine_rule.is_external)
    shapes = replace(described(keys, model), can_be_cut=why_no_cuts(model) is None)
    if config.quantization and shapes.packing and shapes.packing.has_linear:
        _require_quantizable(keys, model)
    memory_kind(config).check_model(model)
    if config.trainable_rule.is_linear_probe:
        head_of(model)
    trainable = make_trainable(config)
    recipe = make_recipe(config)
    if not all(type(part).__module__.startswith("zoray.") for part in (trainable, recipe.estimator)):
        return shapes  # a user's own may read the weights
    with torch.device("meta"), quiet():
        model = trainable.select(model, [])
        recipe.estimator.narrow(model, [])
    trained = trainable_parameters(model)
    if not trained:
        return shapes  # they come with the data, as a probe's do
    layout = make_layout(trained)
    recipe.optimizer.check_layout(layout)
    recipe.codec.check_layout(layout)
    return replace(shapes, trained=layout.numel)


def _checked_model(keys: ModelKeys, is_loaded: bool) -> nn.Module:
    """Return the meta-device model. `is_loaded` is whether transformers will load its weights, and not vLLM."""
    from zoray.model.weights.adapter_embeddings import take_embeddings
    from zoray.model.weights.checkpoint import meta_model
    from zoray.model.weights.checks import check_lengths
    from zoray.model.weights.hub_kernels import own_layers
    from zoray.model.weights.schemes import require_readable

    model = meta_model(keys)
    check_lengths(keys, model)
    if is_loaded:
        take_embeddings(model, keys)
        require_readable(keys)
        own_layers(model.config, keys.traits)
    return model


def _require_quantizable(keys: ModelKeys, model: Any) -> None:
    """Raise what transformers does if it is to quantize a checkpoint that comes in another format."""
    from transformers.quantizers.auto import AutoHfQuantizer

    from zoray.model.weights.bnb import quantization_arguments
    from zoray.model.weights.checks import loading_error
    from zoray.model.weights.hub_kernels import format_of

    library: Any = AutoHfQuantizer
    scheme = getattr(model.config, "quantization_config", None)
    if format_of(model.config) in (None, "bitsandbytes") or not library.supports_quant_method(scheme):
        return
    asked = quantization_arguments(replace(keys, dtype="float32"), "cpu")["quantization_config"]
    try:
        library.merge_quantization_configs(scheme, asked)
    except (ImportError, ValueError) as error:
        raise loading_error(keys, error) from error
