"""The transport through a run's folder or bucket. `reception` is the lead's end, and `host` a guest's.

Read `reception` first. This folder may import `zoray`, and all its neighbors but `coordinator`.
"""
