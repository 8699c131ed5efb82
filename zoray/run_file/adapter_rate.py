"""Lowers AdamW's default learning rate for the adapters that the rate of a new one on linear layers would spoil."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from zoray.errors import ModelError
from zoray.schema import RunConfig
from zoray.schema.backprop import loss_rules
from zoray.schema.defaults import default_warmup
from zoray.schema.trainables import TrainableLora

_CONTINUED = 0.2
"""Share of the full rate for a continued adapter. It comes without moments, so Adam's first steps are full ones."""

_ON_EMBEDDINGS = 0.1
"""That share if the embeddings are adapted. A token has only `r` weights, and those of unread tokens drift."""


def defaults_for_adapter(config: RunConfig) -> dict[str, Any]:
    """Return the learning rate and the warmup that suit a run's adapter. `config` has the usual defaults."""
    share = _ON_EMBEDDINGS if _adapts_embeddings(config) else _CONTINUED if config.from_adapter else 1.0
    factor = share / loss_rules(vars(config)).rate_factor  # rewards and preferences have a lower rate already
    defaults = {"learning_rate": float(f"{config.peak_rate * factor:.2g}")} if factor < 1 and share < 1 else {}
    warmup = default_warmup(config) if config.from_adapter else 0
    return defaults | ({"warmup_steps": warmup} if warmup else {})


def _adapts_embeddings(config: RunConfig) -> bool:
    targets = config.trainable.lora.target_modules if isinstance(config.trainable, TrainableLora) else None
    if not targets or targets == "all-linear":
        return False
    from torch import nn

    from zoray.model.weights.checkpoint import meta_model
    from zoray.model.weights.target_names import matches
    from zoray.shards.blocks import text_modules

    with suppress(ModelError):  # the run reports it
        modules = text_modules(meta_model(config.model_keys))
        embeddings = {name: [name] for name, module in modules.items() if isinstance(module, nn.Embedding)}
        return bool(matches(targets if isinstance(targets, str) else list(targets), embeddings))
    return False
