"""What a coordinator keeps in the run's folder: the lock, the ledger, the log and its successor's notes."""
