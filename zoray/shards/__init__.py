"""Where a replica's weights are, and how they are updated there."""
