"""Zeroth-order training: seeded directions, the methods that weigh them, and the exact update."""
