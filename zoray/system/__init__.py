"""What this machine offers: CPUs, GPUs, and files in folders and buckets."""
