"""What a replica's process needs on its machine: visible GPUs, progress lines, and pauses for `zoray serve`."""
