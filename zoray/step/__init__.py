"""A training step in five stages: `plan`, samples (`rollouts`), `gradients`, `codecs` and `optimizers`.

`recipe` builds the stages from a run's keys, `step` runs them, and `records` has what they pass to each other.
`trainables` says which weights they train, and `loading` makes a replica for them.

Read `step` first. This folder may import all other folders of `zoray` but `inference`, `run` and `run_file`.
"""
