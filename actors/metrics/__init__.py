"""Reports a run's progress: to Prometheus, in the run's tables, as a status over HTTP, and to experiment trackers.

metrics.toml declares each metric once. `journal` records each step, `exporter` has the values for Prometheus, and
`frontend` serves them with the status and the `page`.

Read `exporter` first. This folder may import `zoray`, and all its neighbors but `coordinator`, `guests`, `fleet` and
`cluster`.
"""
