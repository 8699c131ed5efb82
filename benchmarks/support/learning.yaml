# What all runs of benchmarks/learning/supervised.py share. Each task and trainer fills in the rest.
max_eval_samples: 500
