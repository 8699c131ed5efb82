"""Starts and resumes runs, and searches for their learning rate.

Read `train` first. This folder may import `actors` and `zoray`, and all its neighbors but `cli`, `control`, `commands`,
`program`, `preparing`, `serving`, `doctor` and `kubernetes`.
"""
