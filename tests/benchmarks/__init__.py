"""The scripts of benchmarks/, at a tiny size."""
