"""Checks the machine before a run, and starts or joins Ray.

Read `cluster` first. This folder may import `actors` and `zoray`, and of its neighbors `policy`.
"""
