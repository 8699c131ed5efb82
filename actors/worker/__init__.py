"""What a replica's process needs on its machine: GPUs, progress lines, redaction, and pauses for `zoray serve`."""
