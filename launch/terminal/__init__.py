"""Formats runs and their results for the terminal."""
