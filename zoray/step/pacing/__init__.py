"""The size of each step's batch, and how far that step takes the run.

Read `pace` first. This folder may import what `zoray.step` may, and none of its neighbors.
"""
