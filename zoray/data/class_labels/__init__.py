"""Finds the classes of a classification head in the data, and numbers them."""
