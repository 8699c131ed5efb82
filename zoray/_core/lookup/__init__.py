"""Finds code by name: the parts that a run file can choose, and the rules and names of earlier releases."""
