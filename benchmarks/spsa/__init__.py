"""What SPSA learns, and what its steps cost."""
