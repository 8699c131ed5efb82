"""Published methods: how the slopes of a step become one coefficient per direction.

| method | paper | what a step does |
|---|---|---|
| `curvature` | Hutchinson 1989 | SGD scaled by the curvature |
| `mezo` | Malladi et al. 2023 | SGD; the rate must be tuned |
| `fzoo` | Dang et al. 2025 | SGD on slopes divided by their deviation |
| `evolution` | Qiu et al. 2025 | steps of one length, whatever the scale of the losses |
| `grouped` | | the same, with one loss for each direction, and one batch for each pass |
| `bold_driver` | Vogl et al. 1988 | steps grow while the loss falls |

docs/methods.md compares them. They are for SPSA. To add one, write a `Method` with `coefficients`, and add it here.

Read `base` first. This folder may import what `zoray.spsa` may, and its neighbors there that do not import it.
"""

from __future__ import annotations

from zoray.spsa.methods.base import Method as Method
from zoray.spsa.methods.curvature import Curvature
from zoray.spsa.methods.descent import BoldDriver, Evolution, Fzoo, Grouped, Mezo

METHODS: dict[str, Method] = {
    "curvature": Curvature(),
    "mezo": Mezo(),
    "fzoo": Fzoo(),
    "bold_driver": BoldDriver(),
    "evolution": Evolution(),
    "grouped": Grouped(),
}
"""The values of the configuration's key `method`."""
