"""How tokenized examples are kept: in parts with an index, in a machine's cache and with the run."""
