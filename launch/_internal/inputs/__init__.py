"""The model, data and code that a run file names, and how they reach a cluster or a bucket."""
