"""The exact update of weights by commits, with the same bits on every machine."""
