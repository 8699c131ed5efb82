"""What a run trains. Each kind is one class that selects its parameters, makes its batches, and exports the result.

`base` has the interface. The other modules without an entry in `TRAINABLE_CLASSES` are parts of those classes.

Read `base` first. This folder may import what `zoray.step` may, and all its neighbors but `step`, `loading`, `recipe`,
`engines` and `gradients`.
"""

from __future__ import annotations

from zoray.schema import RunConfig
from zoray.step.trainables.base import Trainable
from zoray.step.trainables.calibrated import Calibrated
from zoray.step.trainables.head import Head
from zoray.step.trainables.lora import Lora
from zoray.step.trainables.scales import Scales
from zoray.step.trainables.subspace import Subspace
from zoray.step.trainables.weights import Weights

TRAINABLE_CLASSES: dict[str, type[Trainable]] = {
    "full": Weights,  # the model's own weights; also for `bias_and_norm` and a pattern
    "lora": Lora,  # low-rank adapters
    "calibrated": Calibrated,  # low-rank adapters whose A comes from the layers' inputs
    "head": Head,  # a linear probe
    "subspace": Subspace,  # small matrices between fixed bases
    "scales": Scales,  # the scales of 4-bit weights
}
"""The class of each entry of `zoray.schema.trainables.TRAINABLES`."""


def make_trainable(config: RunConfig) -> Trainable:
    """Return what selects, attaches and exports a run's trained weights."""
    return TRAINABLE_CLASSES[config.trainable_name].for_run(config)
