"""The size of each step's batch, and how far that step takes the run."""
