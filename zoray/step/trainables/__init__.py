"""What a run trains. Each kind is one class that selects its parameters, makes its batches, and exports the result.

| `trainable` | class | trains |
|---|---|---|
| `full`, `bias_and_norm`, a pattern | `weights.Weights` | the model's own weights |
| `lora` | `lora.Lora` | low-rank adapters |
| `calibrated` | `calibrated.Calibrated` | low-rank adapters whose A comes from the layers' inputs |
| `head` | `head.Head` | a linear probe |
| `subspace` | `subspace.Subspace` | small matrices between fixed bases |
| `scales` | `scales.Scales` | the scales of 4-bit weights |
"""

from __future__ import annotations

from typing import cast

from zoray.schema import RunConfig
from zoray.schema.replica_keys import ModelKeys
from zoray.step.trainables.base import Trainable


def make_trainable(config: RunConfig | ModelKeys) -> Trainable:
    """Return the configuration's rule for which weights are trained."""
    return cast(Trainable, config.trainable_rule)
