"""The optimizers of `estimator: backprop`. Each says what a pass sends of its gradient, and what becomes of that.

| optimizer | a pass sends | a commit holds | replicas keep |
|---|---|---|---|
| `AdamW` | an adapter's whole gradient, in a few bits a weight | the step's gradient, rounded again | two moments |
| `Muon` | a sketch of each matrix's gradient | the orthogonalized sum of the sketches | nothing |

The coordinator uses these modules too, so they import torch only inside of what replicas call.
"""
