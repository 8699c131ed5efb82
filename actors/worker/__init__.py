"""What a replica's process needs on its machine: redaction, and pauses for `zoray serve`."""
