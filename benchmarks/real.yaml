# The configuration behind benchmarks/real.py, whose methods fill in the rest.
model: MODEL
task: {template: sst2, train: DATA}
max_steps: 100
max_eval_samples: 400
