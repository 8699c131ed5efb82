"""What a coordinator keeps in a run's store: the ledger, snapshots, the log, the scaling, and its successor's notes."""
