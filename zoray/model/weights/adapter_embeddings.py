"""Gives a base model the frozen embeddings and LM head of the adapter that a run continues.

After `resize_token_embeddings`, peft saves both matrices with the adapter. For the run they are part of the base model,
and an exported adapter holds them again.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import nn

from zoray.errors import ModelError, reason
from zoray.model.weights.adapter_source import adapter_settings, refusal
from zoray.model.weights.adapter_tensors import PREFIX, ModelNames, read_tensors
from zoray.model.weights.source import load_tokenizer, read_config
from zoray.schema.replica_keys import AdapterKeys, ModelKeys, SourceKeys
from zoray.schema.traits import Trait
from zoray.shards.base import gathered, write_own_part
from zoray.spsa.directions import shape_of

_log = logging.getLogger(__name__)

_ATTRIBUTE = "zoray_resized_rows"
"""Marks a model whose embeddings are not its checkpoint's. The value is their number of rows, if that has changed."""

_WRAPPERS = re.compile(r"(\.token_adapter)?\.base_layer\b")

_FIXED_POINT = 2.0**30
_ROWS_AT_ONCE = 1024


def take_embeddings(model: Any, config: ModelKeys) -> None:
    """Give a model the embeddings of the run's adapter, if it has any. A meta-device model gets only their size.

    Raises:
        ModelError: The adapter is damaged, or the model cannot be resized.
    """
    keys = config.adapter_keys
    if keys is None:
        return
    tensors = _saved_embeddings(model, keys)
    parameters = _token_parameters(model)
    sizes = [len(tensor) for name, tensor in tensors.items() if len(tensor) != shape_of(parameters[name])[0]]
    rows = max(sizes, default=None) if tensors else size_with_added_tokens(config)
    if rows:
        _resize(model, rows, keys)
        parameters = _token_parameters(model)
    if rows and not tensors:
        _log.warning("the adapter has added tokens, and no embeddings: their rows begin as the mean of the others")
    names = ModelNames(model)
    trained = [each for name in adapter_settings(keys).modules_to_save for each in names.endings(name, tensors)]
    for name, tensor in tensors.items():
        parameter = parameters[name]
        is_trained = any(f"{module}." in name for module in trained)  # peft makes a copy for those
        if not is_trained and tuple(shape_of(parameter)) == tensor.shape and differs(parameter, tensor):
            write_own_part(parameter, tensor)
            vars(model)[_ATTRIBUTE] = rows


def size_with_added_tokens(config: ModelKeys) -> int | None:
    """Return the size of the adapter's tokenizer, if it has added tokens for which the base model has no rows."""
    if Trait.UNRESIZED_EMBEDDINGS in config.traits:
        return None
    settings = read_config(config)
    size = len(load_tokenizer(config))
    rows = (settings | (settings.get("text_config") or {})).get("vocab_size")
    if not rows or size <= rows:
        return None
    with suppress(ModelError):  # only the adapter may have a tokenizer
        if size <= len(load_tokenizer(SourceKeys(config.model, config.revision, config.trust_remote_code))):
            return None  # some models come with a token that has no row
    return size


def differs(parameter: nn.Parameter, tensor: torch.Tensor) -> bool:
    """Return whether a parameter has values, and they are not the tensor's, up to the precision of both."""
    if parameter.is_meta:
        return False
    with gathered([parameter]):
        return not torch.equal(parameter.detach().cpu().to(tensor), tensor.to(parameter.dtype).to(tensor))


def has_own_embeddings(model: nn.Module) -> bool:
    """Return whether `take_embeddings` has changed a model of transformers."""
    return _ATTRIBUTE in vars(model)


def resized_rows(model: nn.Module) -> int | None:
    """Return the number of tokens to which `take_embeddings` has resized a model of transformers, if it has."""
    rows: int | None = vars(model).get(_ATTRIBUTE)
    return rows


def frozen_embeddings(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the frozen embeddings and LM head of a model with adapters, by their names in an adapter's file."""
    of_peft = re.compile(r"\.(lora_|original_module\.|modules_to_save\.)")
    parameters = reversed(_token_parameters(model).items())  # tied ones keep their first name
    names = {parameter: name for name, parameter in parameters if not of_peft.search(name)}
    return {PREFIX + name: parameter.detach() for parameter, name in names.items()}


def _token_parameters(model: Any) -> dict[str, nn.Parameter]:
    """Return the parameters of the embeddings and the LM head, under each of their names."""
    layers = (model.get_input_embeddings(), model.get_output_embeddings())
    own = {parameter for layer in layers if layer is not None for parameter in layer.parameters()}
    return {name: parameter for name, parameter in model.named_parameters(remove_duplicate=False) if parameter in own}


def _saved_embeddings(model: Any, keys: AdapterKeys) -> Mapping[str, torch.Tensor]:
    """Return the adapter's tensors for `_token_parameters`. Those of another width are refused with the factors."""
    names = ModelNames(model)
    parameters = _token_parameters(model)
    tensors = {_WRAPPERS.sub("", names.tensor(name)): tensor for name, tensor in read_tensors(keys).items()}
    return {
        name: tensors[name]
        for name, parameter in parameters.items()
        if name in tensors and tensors[name].numel() > 1 and tensors[name].shape[1:] == tuple(shape_of(parameter))[1:]
    }


def _resize(model: Any, rows: int, keys: AdapterKeys) -> None:
    """Resize the embeddings and the LM head. New rows are the mean of the others, without transformers' noise."""
    shapes = {name: tuple(shape_of(parameter)) for name, parameter in model.named_parameters(remove_duplicate=False)}
    try:
        model.resize_token_embeddings(rows, mean_resizing=False)
    except (TypeError, NotImplementedError) as error:
        fault = f"it has {rows} tokens, and transformers cannot resize the base model: {reason(error)}"
        raise refusal(keys, fault, "Set model to the checkpoint that it was trained on.") from error
    vars(model)[_ATTRIBUTE] = rows
    for name, parameter in model.named_parameters():
        if name in shapes and tuple(shape_of(parameter))[:1] > shapes[name][:1] and not parameter.is_meta:
            old_rows = shapes[name][0]
            with gathered([parameter]):
                values = parameter.detach().to("cpu", copy=True)
            values[old_rows:] = _mean_row(values[:old_rows])
            write_own_part(parameter, values)


def _mean_row(matrix: torch.Tensor) -> torch.Tensor:
    """Return the mean of the rows. They are added as integers, so that it has the same bits on every machine."""
    parts = torch.split(matrix, _ROWS_AT_ONCE)
    total = torch.stack([(part.double() * _FIXED_POINT).long().sum(0) for part in parts]).sum(0)
    return total.double() / (_FIXED_POINT * len(matrix))
