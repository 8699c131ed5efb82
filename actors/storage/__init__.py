"""What a coordinator keeps in a run's store: the ledger, snapshots, the log, the scaling, and its successor's notes.

Read `keeper` first. This folder may import `zoray`, and of its neighbors `replica`, `transport`, `protocol` and
`membership`.
"""
