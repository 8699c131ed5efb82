"""Chooses the tokens whose rows are trained, although the embeddings and the head are frozen.

The choice depends on the data. So the first replica makes it, and the run keeps it as its core.safetensors.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from safetensors.torch import load, save
from torch import nn

from zoray._core.data.base import Task
from zoray._core.directions import shape_of
from zoray._core.memory.base import gathered
from zoray._core.models.token_layers import add_token_rows, frozen_token_layers
from zoray._core.schema import RunConfig
from zoray._core.versions import versioned
from zoray.errors import ConfigError, shorten

_log = logging.getLogger(__name__)


def make_token_file(config: RunConfig, runnable_model: Callable[[], nn.Module], task: Task) -> bytes:
    """Return the file that lists the tokens to train, or empty if there are none.

    Raises:
        ConfigError: `trainable_tokens` has a text that is no token of the model.
    """
    if config.engine_rule.has_server:
        return b""
    model = runnable_model()
    if config.trainable_tokens is not None:
        tokens = _named_tokens(config.trainable_tokens, model, task)
    elif config.hides_data:
        warn_of_untrained(config, model, task, "Name them in trainable_tokens")
        return b""
    elif config.backprop_blocks is not None:
        warn_of_untrained(config, model, task, "Name them in trainable_tokens, or leave backprop_blocks out")
        return b""
    elif tokens := _untrained_tokens(config, model, task):
        text = "the model has not learned the tokens %s, so their rows are trained too (trainable_tokens)"
        _log.warning(text, _shown(tokens, task))
    return save({"tokens": torch.tensor(tokens)}) if tokens else b""


def attach_tokens(model: nn.Module, file: bytes) -> nn.Module:
    """Return the model, with trained rows for the tokens of the file."""
    if file:
        add_token_rows(model, load(file)["tokens"].tolist())
    return model


def warn_of_untrained(config: RunConfig, model: nn.Module, task: Task, advice: str) -> None:
    """Name the data's untrained tokens in a run that does not train them."""
    if tokens := _untrained_tokens(config, model, task):
        _log.warning(
            "the model has not learned the tokens %s, and their rows are frozen. %s", _shown(tokens, task), advice
        )


@versioned("config.model_rules", rules_2="_models:no_untrained_tokens")
def _untrained_tokens(config: RunConfig, model: Any, task: Task) -> list[int]:
    """Return the added tokens of the training data that have an untrained row in a frozen matrix."""
    weights = list(dict.fromkeys(layer.weight for layer in frozen_token_layers(model)))
    rows = min((shape_of(weight)[0] for weight in weights), default=0)
    added = sorted(token for token in task.tokenizer.added_tokens_decoder if token < rows)
    used = task.tokens_among(added) if added else []
    if not used:
        return []
    std = getattr(model.config.get_text_config(), "initializer_range", None) or 0.02
    padding = getattr(model.get_input_embeddings(), "padding_idx", None)
    untrained: set[int] = set()
    for weight in weights:
        with gathered([weight]):
            zero_by_design = (
                {padding} if padding is not None and padding in used and not weight[padding].any() else set()
            )
            untrained |= untrained_rows(weight.detach(), used, added, std) - zero_by_design
    return sorted(untrained)


def _named_tokens(names: list[str], model: Any, task: Task) -> list[int]:
    vocabulary = task.tokenizer.get_vocab()
    rows = shape_of(model.get_input_embeddings().weight)[0]
    if unknown := [repr(name) for name in names if vocabulary.get(name, rows) >= rows]:
        advice = "Spell each as tokenizer.json does. Add a new one with add_tokens and resize_token_embeddings first."
        what = f"The model has no token {shorten(unknown)}."
        raise ConfigError(what, where="trainable_tokens", advice=advice).free_of_data()
    return sorted({vocabulary[name] for name in names})


def _shown(tokens: list[int], task: Task) -> str:
    return shorten([repr(name) for name in task.tokenizer.convert_ids_to_tokens(tokens)])


# Tells the rows of embeddings and heads that no training has told apart from those that it has.


_SAMPLE = 2048
"""So many ordinary tokens show what a trained row looks like."""

_NEAR = 0.07
"""Two rows are the same if their distance is at most this share of a usual row's distance from the mean.

The chat tokens of SmolLM2-135M lie within 0.03 of another row in the base model, and beyond 0.17 in the instruct model.
"""

_STANDARD_ERRORS = 4.0

_RARE = 0.25
"""Looking random tells something only if at most this share of the ordinary rows do."""


def untrained_rows(weight: torch.Tensor, tokens: Sequence[int], added: Sequence[int], initial_std: float) -> set[int]:
    """Return those of some added tokens whose row is zero, the mean, that of another token, or still random.

    These are what resizing leaves, and what pretraining leaves of reserved tokens.

    Args:
        weight: has a row for each token.
        added: are all added tokens. The others are taken as trained.
        initial_std: is the standard deviation with which transformers initializes the model.
    """
    ordinary = sorted(set(range(len(weight))) - set(added))
    if not ordinary:
        return set()
    rows = weight[list(tokens)].cpu().double()
    sample = weight[ordinary[:: 1 + len(ordinary) // _SAMPLE]].cpu().double()
    mean = sample.mean(0)
    limit = _NEAR * (sample - mean).norm(dim=1).median()
    others = torch.cat([weight[list(added)].cpu().double(), mean[None], torch.zeros_like(mean)[None]])
    # Each row is near itself, which is among the others.
    untrained = torch.cat([(torch.cdist(part, others) <= limit).sum(1) > 1 for part in torch.split(rows, _SAMPLE)])
    if _looks_random(sample, sample, initial_std).double().mean() <= _RARE:
        untrained |= _looks_random(rows, sample, initial_std)
    return {token for token, is_untrained in zip(tokens, untrained.tolist(), strict=True) if is_untrained}


def _looks_random(rows: torch.Tensor, trained: torch.Tensor, std: float) -> torch.Tensor:
    """Return which rows have the size of a normal vector, and nothing of the direction that trained rows share."""
    size_error = (rows.square().mean(1).sqrt() / std - 1) * math.sqrt(2 * rows.shape[1])
    along_mean = rows @ torch.nn.functional.normalize(trained.mean(0), dim=0) / std
    return (size_error.abs() <= _STANDARD_ERRORS) & (along_mean.abs() <= _STANDARD_ERRORS)
