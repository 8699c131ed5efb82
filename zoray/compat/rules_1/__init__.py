"""How runs with `data_rules: 1` read and tokenize their data. Their ledgers depend on it, so it is frozen."""
