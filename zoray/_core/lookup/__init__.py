"""Finds code by name: the parts that a run file can choose, and the private parts of other libraries."""
