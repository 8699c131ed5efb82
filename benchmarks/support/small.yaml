# What the benchmarks of a cluster run: the small GPT-2 of the tests reads Python's reference.
model: ../../tests/model
task: {kind: causal_lm, train: DATA, max_length: 64}
max_steps: 200
