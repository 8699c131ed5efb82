"""Reads a stored run without its model, and without running its code."""
