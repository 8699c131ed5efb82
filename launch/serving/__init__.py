"""The parts of `zoray serve`: requests, generation, replies, the served model, and the HTTP server.

Read `serve` first. This folder may import `actors` and `zoray`, and all its neighbors but `cli`, `control`, `commands`,
`program`, `preparing`, `training`, `doctor` and `kubernetes`.
"""
