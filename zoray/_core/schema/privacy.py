"""The section `privacy`, its defaults, and what cannot be made private."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import field_validator

from zoray._core.registry import TRAINABLES
from zoray._core.schema import section
from zoray._core.schema.section import Section, invalid, refuse_credentials
from zoray._core.schema.tasks import ClassificationTask, section_of
from zoray._core.schema.trainables import trainable_name
from zoray._core.versions import versioned

PRIVATE_DEFAULTS = {
    "batch_size": 128,
    "per_pass_batch_size": 8,
    "slope_bits": 8,
    "per_direction_batch_size": 64,
    "directions": 4,
    "method": "mezo",
    "replicas": 1,
    "check_share": 0.0,
}
"""Noise is the same for any batch, so large ones learn more. Even slopes of 4 bits would add 3 % to its variance."""

_BACKPROP_BATCH_SIZE = 1024
"""Batch size with backprop, a fifth of 5,000 rows. At a given epsilon, signal over noise grows with the batch."""

_PROBE_RATE = 0.2
"""Learning rate of a linear probe, whose features have a norm near 1. Half and twice it score alike on TREC."""

_NOT_FOR_A_PROBE = ("backprop_blocks", "trainable_tokens", "num_train_epochs")


class PrivacyConfig(Section):
    """Differential privacy for each row of the training data, or each `unit` (docs/privacy.md)."""

    epsilon: float = section.key(..., "The budget of the whole run. Lower is more private.", fixed=True, ge=0.1, le=50)
    delta: float = section.key(1e-5, "Must be well below 1 / the number of rows.", fixed=True, ge=1e-10, lt=1)
    clip: float = section.key(1.0, "Limit of the norm of each example's gradient.", fixed=True, ge=1e-6, le=1e6)
    unit: str | None = section.key(
        None,
        "Column that names a row's owner, such as a patient. Epsilon holds for all its rows.",
        fixed=True,
        min_length=1,
    )
    key: str | None = section.key(
        None, "Folder or bucket with the secret key and its spent budget, from `zoray keygen`.", min_length=1
    )
    public_eval: bool = section.key(False, "The held-out data need no protection, so exact scores may be reported.")
    pass_seconds: float | None = section.key(
        None, "Each pass waits for a multiple of this time, so that its duration hides the sample.", gt=0, le=1500
    )

    @property
    def unrecorded(self) -> frozenset[str]:
        """Return the keys that a ledger leaves out."""
        return frozenset() if self.unit else frozenset({"unit"})

    @field_validator("key")
    @classmethod
    def _has_no_credentials(cls, value: str | None) -> str | None:
        return refuse_credentials(value, "privacy.key")


@versioned("rules", rules_3="_private_training:no_defaults")
def with_private_backprop_defaults(given: dict[str, Any], rules: Any, allows_probe: bool) -> dict[str, Any]:
    """Return the keys of a run that backpropagates, with the batch size and the trainable that privacy calls for.

    Args:
        rules: The run's `data_rules`.
        allows_probe: Whether the run's optimizer and loss can train a linear probe.
    """
    if given.get("privacy") is None:
        return given
    if given.get("batch_size") is None:
        given = given | {"batch_size": _BACKPROP_BATCH_SIZE}
    if given.get("trainable") is None and allows_probe and _suits_a_probe(given):
        given = given | {"trainable": "head"}
    return given


def _suits_a_probe(given: Mapping[str, Any]) -> bool:
    """Return whether the task has a classification head, and the run no key that a linear probe would refuse."""
    memory = given.get("memory")
    kind = memory.get("kind") if isinstance(memory, Mapping) else getattr(memory, "kind", None)
    return (
        issubclass(section_of(given.get("task")), ClassificationTask)
        and given.get("model_rules") != 1  # there, `head` is a pattern
        and kind in (None, "resident")
        and not any(given.get(key) for key in _NOT_FOR_A_PROBE)
    )


def private_probe_defaults(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the learning rate of a private linear probe that backpropagates, and nothing for any other run."""
    classifies = section_of(given.get("task")).classifies
    name = trainable_name(given.get("trainable"), classifies=classifies, model_rules=given.get("model_rules"))
    is_private_probe = given.get("privacy") is not None and TRAINABLES[name].is_linear_probe
    return {"learning_rate": _PROBE_RATE} if is_private_probe else {}


def check_privacy(config: Any) -> None:
    """Raise `invalid` for a key of a private `RunConfig` that cannot keep the guarantee."""
    if not config.task.has_targets:
        what = "Rewards cannot be private: their functions and statistics see the rows."
        raise invalid("privacy", what, "Leave privacy out, or train on labels or preferences.")
    if config.task.eval is not None and not config.privacy.public_eval:
        what = "Scores of held-out data are exact, and so not private."
        override = "site=NAME sites.NAME.eval=PATH" if config.sites else "task.eval=PATH"
        advice = (
            f"Leave the held-out data out, and score them on your machine with `zoray eval RUN {override}`. Set "
            "privacy.public_eval only if they are public."
        )
        raise invalid("privacy", what, advice)
    if config.task.eval == config.task.train and (config.site or not config.sites):
        what = "The held-out data are the training data, whose exact loss is not private."
        raise invalid("privacy.public_eval", what, "Name other held-out data, or none.")
    if config.check_share:
        raise invalid("check_share", "A private sum is computed once, so it cannot be checked.", "Leave the key out.")
    if config.aggregation != "mean":
        raise invalid("aggregation", f"No clip bounds a row's effect on a {config.aggregation}.", "Leave the key out.")
    if config.estimator == "backprop" and config.optimizer == "muon":
        raise invalid("optimizer", "Privacy works with AdamW and with SPSA, not with muon.", "Set optimizer to adamw.")
    if config.estimator != "backprop" and config.method_rule.estimator != "two_sided":
        what = f"Method {config.method} needs exact losses, which are not private."
        raise invalid("method", what, "Leave method out, and give a learning_rate.")
