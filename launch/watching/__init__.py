"""Shows a run from another process, without its model: status, ledger, plots and dashboards.

Read `status` first. This folder may import `actors` and `zoray`, and of its neighbors `jobs`, `terminal`, `runtime`,
`inputs`, `stored`, `joining` and `policy`.
"""
