"""A run in a browser: its data, the files that draw them, and the routes that serve both.

Read `site` first. This folder may import what `actors.metrics` may, and its neighbors there that do not import it.
"""
