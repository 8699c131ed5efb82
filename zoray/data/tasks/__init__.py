"""One `zoray.data.base.Task` for each kind of task: its batches, its objective and its evaluation.

Read `supervised` first. This folder may import what `zoray.data` may, and all its neighbors but `load`.
"""
