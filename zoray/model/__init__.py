"""A model in one process.

`weights` loads it from a checkpoint. `forward` computes losses at perturbed weights for SPSA, and `backward` computes
gradients. A `replica` holds all of these, runs passes (micro-batches), and applies commits.

Read `replica` first. This folder may import all other folders of `zoray` but `inference`, `run`, `run_file`, `step` and
`data`.
"""
