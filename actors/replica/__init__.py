"""What a replica's process needs on its machine: a fork server, redaction, and pauses for `zoray serve`."""
