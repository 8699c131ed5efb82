"""The run as a log of commits: base weights + ledger = the weights at any step."""
