"""SPSA: training from differences of losses along random directions, without a backward pass.

`directions` generates them from the run's seed, so they are never sent. `methods` turns a step's slopes (projected
gradients) into one coefficient for each direction. `update` applies those to the weights, with the same bits on any
hardware. The losses themselves come from `zoray.model.forward`.

Read `directions` first. Of the folders of `zoray`, this one may import `ledger`, `rewards` and `system`.
"""
