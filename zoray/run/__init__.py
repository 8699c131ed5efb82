"""A run as a whole: its folder, its identity, its coordinator's settings, its snapshots and its exports."""
