"""A guest. `terms`, `gate`, `code` and `site_file` decide what it accepts of a run, and `life` works for that run.

Read `life` first. This folder may import `actors` and `zoray`, and of its neighbors `policy`.
"""
