"""First looks at rows under `data_rules: 5`. They see cells of the feature `Json` as JSON text, with its quotes."""


def lookahead_rules(rules: int) -> int:
    """Return 3, whatever the rules by which the run then reads the rows."""
    return 3
