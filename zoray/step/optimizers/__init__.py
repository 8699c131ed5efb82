"""Stage 5, the optimizer: from a step's combined messages to its commit, and from the commit to new weights.

| optimizer | a commit holds | replicas keep |
|---|---|---|
| `adamw.AdamW` | the step's gradient, rounded | two moments (`moments.Moments`) |
| `muon.Muon` | the orthogonalized sum of the sketches | nothing |
| `base.MethodOptimizer` | a coefficient for each direction, by a method of SPSA (`methods`) | nothing |

The coordinator imports these modules too, so they import torch only inside of what replicas call.

Read `base` first. This folder may import what `zoray.step` may, and of its neighbors `codecs`, `plan`, `rollouts`,
`records` and `pacing`.
"""
