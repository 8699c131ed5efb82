"""What the benchmarks share: baselines, clusters, timing, and the record of figures."""
