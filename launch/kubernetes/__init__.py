"""Runs on Kubernetes: the objects that `zoray render` prints, what their pods run, and the volume's files.

Read `render` first. This folder may import `actors` and `zoray`, and all its neighbors but `cli`, `control`,
`commands`, `program`, `preparing`, `training`, `serving` and `doctor`.
"""
