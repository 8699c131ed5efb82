"""The settings of the state machine, from a run's configuration and the header of its ledger."""

from __future__ import annotations

from dataclasses import replace

from zoray.config import RunConfig
from zoray.estimators import make_estimator
from zoray.estimators._sites import Sites
from zoray.ledger._header import Header
from zoray.protocol.messages import Kind
from zoray.protocol.state import Settings
from zoray.protocol.tolerance import Tolerance
from zoray.stores import is_uri

_STORE_TIMEOUT = 3600.0
"""Seconds for a snapshot on an object store, which may be slow. One that does not reply at all is noticed earlier."""

_FOLDER_TIMEOUT = 30.0
"""The same for a folder. A replica gives up one that hangs before then, and so is not taken for lost."""


def settings(config: RunConfig, eval_batches: int, header: Header) -> Settings:
    """Return what the state machine needs to know of a run, whose evaluations have `eval_batches` batches."""
    estimator = make_estimator(config).for_ledger(header)
    plain = Settings(
        max_steps=config.max_steps,
        estimator=estimator,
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
    weights = {name: site.weight or max(1, header["sites"][name]["rows"]) for name, site in config.sites.items()}
    sites = Sites(estimator, weights)
    evaluating = tuple(name for name, site in config.sites.items() if site.eval)
    return replace(
        plain,
        estimator=sites,
        eval_batches=len(evaluating),
        sites=tuple(weights),
        site_timeout=config.site_timeout,
        owners={Kind.PASS: sites.owners, Kind.EVAL: evaluating},
    )


def tolerance(config: RunConfig, header: Header) -> Tolerance:
    """Return how far two honest results of one of the run's passes may differ."""
    bits = 32 if config.dtype == "float32" and config.quantization is None else 16
    sizes = tuple(left * right for left, right, _ in header.get("sketches", ()))
    return Tolerance(bits, config.epsilon, sizes, make_estimator(config).slope_bits)
