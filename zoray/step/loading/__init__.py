"""From a configuration to a replica: the memory that it will need, the loading, and the check afterwards.

Read `load` first. This folder may import what `zoray.step` may, and all its neighbors but `step`.
"""
