"""A run as a whole: its folder, its identity, its snapshots and its exports.

`upgrade` opens the runs of older releases.

Read `folder` first. This folder may import all other folders of `zoray` but `inference`.
"""
