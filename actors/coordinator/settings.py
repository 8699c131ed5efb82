"""The settings of the state machine, from a run's configuration and the header of its ledger."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.protocol.attendance import with_sites
from actors.protocol.settings import Settings
from actors.protocol.tolerance import Tolerance
from zoray.ledger.header import Header
from zoray.run.retention import SLOWEST_RATE
from zoray.schema import RunConfig
from zoray.step.codecs.columns import Columns
from zoray.step.codecs.jobs import OneReducer, Reducers
from zoray.step.pacing.pace import Pacing
from zoray.step.recipe import make_recipe
from zoray.step.step import Committer
from zoray.system.files import timeouts_of

_TRUSTED_CHECK_SHARE = 0.01

_SNAPSHOT_BYTES_PER_WEIGHT = 12
"""The most without a delay: the weight and its two moments, in float32."""


def protocol_settings(
    config: RunConfig,
    eval_batches: int,
    header: Header,
    reducers: Callable[[Columns], Reducers] = OneReducer,
    is_quantized: bool = False,
    trained: int = 0,
) -> Settings:
    """Return what the state machine needs to know of a run, whose evaluations have `eval_batches` batches.

    Args:
        reducers: Function that makes the reducers for messages of some format. It is called if the sum can be split.
        is_quantized: Whether the replicas have loaded quantized layers, also if the run file asks for none.
        trained: Number of trained weights, which tells how long a snapshot may take.
    """
    recipe = make_recipe(config).for_ledger(header)
    recipe = replace(recipe, codec=recipe.codec.summed_by(reducers))
    committer = Committer(recipe)
    bits = 32 if config.dtype == "float32" and not (is_quantized or config.quantization) else 16
    upload_seconds = trained * _SNAPSHOT_BYTES_PER_WEIGHT * (1 + config.delay) / SLOWEST_RATE
    settings = Settings(
        max_steps=config.max_steps,
        committer=committer,
        learning_rate=config.rate_at,
        weight_decay=config.weight_decay,
        eval_steps=config.eval_steps,
        eval_batches=eval_batches,
        save_steps=config.save_steps,
        snapshot_timeout=max(timeouts_of(config.snapshot_dir or config.output_dir).write, upload_seconds),
        keeps_batches=config.trainable_rule.is_linear_probe,
        metric=config.task.metric,
        check_share=config.checked_share,
        tolerance=Tolerance(bits, config.epsilon, recipe.codec.decoder),
        pacing=Pacing.of(config),
        saves_results=True,
        delay=config.delay,
        trusted_check_share=_trusted_check_share(config),
        is_repeatable=config.minimizes_loss and not config.privacy,
        results_vary=not config.minimizes_loss,
    )
    return with_sites(settings, committer, config, header)


def _trusted_check_share(config: RunConfig) -> float | None:
    """Return the default share for the cluster's own replicas."""
    return None if config.check_share is not None else min(config.checked_share, _TRUSTED_CHECK_SHARE)
