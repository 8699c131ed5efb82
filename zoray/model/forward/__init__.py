"""Losses at theta + epsilon z and theta - epsilon z, without ever writing to a weight.

Read `prober` first. This folder may import what `zoray.model` may, and none of its neighbors.
"""
