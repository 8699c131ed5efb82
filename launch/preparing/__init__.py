"""What comes before a run: an example to start from, a preview of the data, and a memory plan.

Read `preview` first. This folder may import `actors` and `zoray`, and all its neighbors but `cli`, `control`,
`commands`, `program`, `training`, `serving`, `doctor` and `kubernetes`.
"""
