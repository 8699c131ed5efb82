"""Starts and resumes runs, and searches for their learning rate."""
