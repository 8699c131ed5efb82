"""Finds the classes of a classification head in the data, and numbers them.

Read `classes` first. This folder may import what `zoray.data` may, and all its neighbors but `load`, `tasks`, `base`,
`private_rows`, `split`, `encoders`, `examples`, `held_out` and `unused`.
"""
