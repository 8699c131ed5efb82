"""Finds code by name: the parts that a run file can choose, and the frozen rules of earlier releases."""
