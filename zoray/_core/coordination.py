"""The settings of the state machine, from a run's configuration and the header of its ledger."""

from __future__ import annotations

from dataclasses import replace

from zoray._core.files import is_uri
from zoray._core.ledger.header import Header
from zoray._core.protocol.messages import Kind
from zoray._core.protocol.state import Settings
from zoray._core.protocol.tolerance import Tolerance
from zoray._core.recipe import make_recipe
from zoray._core.schema import RunConfig
from zoray._core.sites import Sites, site_weights
from zoray._core.step import Committer

_STORE_TIMEOUT = 3600.0
"""Seconds for a snapshot on an object store, which may be slow. One that does not reply at all is noticed earlier."""

_FOLDER_TIMEOUT = 30.0
"""The same for a folder. A replica gives up one that hangs before then, and so is not taken for lost."""


def protocol_settings(config: RunConfig, eval_batches: int, header: Header) -> Settings:
    """Return what the state machine needs to know of a run, whose evaluations have `eval_batches` batches."""
    committer = Committer(make_recipe(config).for_ledger(header))
    plain = Settings(
        max_steps=config.max_steps,
        committer=committer,
        learning_rate=config.rate_at,
        weight_decay=config.weight_decay,
        eval_steps=config.eval_steps,
        eval_batches=eval_batches,
        save_steps=config.save_steps,
        snapshot_timeout=_STORE_TIMEOUT if is_uri(config.snapshot_dir or config.output_dir) else _FOLDER_TIMEOUT,
        keeps_batches=config.trainable_rule.is_linear_probe,
        metric=config.task.metric,
        compiles=config.compiled,
        check_share=config.checked_share,
        tolerance=tolerance(config, header),
    )
    if not config.sites:
        return plain
    weights = site_weights(config, [header["sites"][name]["rows"] for name in config.sites])
    sites = Sites(committer, weights)
    evaluating = tuple(name for name, site in config.sites.items() if site.eval)
    return replace(
        plain,
        committer=sites,
        eval_batches=len(evaluating),
        sites=tuple(weights),
        site_timeout=config.site_timeout,
        owners={Kind.PASS: sites.owners, Kind.EVAL: evaluating},
    )


def tolerance(config: RunConfig, header: Header) -> Tolerance:
    """Return how far two honest results of one of the run's passes may differ."""
    bits = 32 if config.dtype == "float32" and config.quantization is None else 16
    return Tolerance(bits, config.epsilon, make_recipe(config).for_ledger(header).codec.decoder)
