"""Says before a run that another recipe would probably learn more."""

from __future__ import annotations

from zoray.errors import ModelError
from zoray.model.weights.heads import checkpoint_classes
from zoray.schema import RunConfig
from zoray.schema.head_start import head_start

_NEW_HEAD = (
    "trainable: calibrated adds little to the linear probe from which a new classification head starts. "
    "`trainable: head` gets about as far in less time. `optimizer: adamw` learns more, and so does calibrated with "
    "task.prompt and task.label_words"
)


def recipe_notes(config: RunConfig) -> list[str]:
    """Return a note if SPSA would train below a new head."""
    is_by_spsa = config.trainable_name == "calibrated" and not config.recipe_rules.backpropagates
    if not is_by_spsa or head_start(config) != "probe" or config.adapter_keys:
        return []
    try:
        return [] if checkpoint_classes(config.model_keys) else [_NEW_HEAD]
    except ModelError:  # only the cluster has the model
        return []
