"""Keeps a coordinator at work, from the process that has started a run."""
