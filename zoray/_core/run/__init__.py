"""A run as a whole: its folder, its identity, its snapshots and its exports."""
