"""Reads a stored run without its model, and without running its code.

Read `summary` first. This folder may import `actors` and `zoray`, and of its neighbors `policy`.
"""
