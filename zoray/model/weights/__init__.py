"""Turns a checkpoint into weights that can be trained.

Read `checkpoint` first. This folder may import what `zoray.model` may, and of its neighbors `forward`.
"""
