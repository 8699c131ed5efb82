"""The exact update of weights by commits, with the same bits on every machine.

Read `reference` first. This folder may import what `zoray.spsa` may, and its neighbors there that do not import it.
"""
