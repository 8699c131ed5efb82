"""Stage 3, the gradient: what a pass measures at the replica's weights.

| estimator | measures | chosen by |
|---|---|---|
| `spsa.Spsa` | a slope along each of a few directions, from differences of losses | `estimator: spsa` |
| `backprop.Backprop` | the gradient of a loss (`losses`, `dpo`, `policy_gradient`), or sketches of it | `optimizer` |
| `private.Private` | the noised sum of clipped gradients of a secret sample | `privacy` |

The coordinator imports these modules too, so they import torch only inside of what replicas call.

Read `base` first. This folder may import what `zoray.step` may, and all its neighbors but `step`, `loading`, `recipe`,
`engines` and `trainables`.
"""
