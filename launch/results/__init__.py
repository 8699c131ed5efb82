"""Rebuilds the weights of a stored run, to evaluate, export or verify them."""
