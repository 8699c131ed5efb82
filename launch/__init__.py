"""How users reach Zoray: `cli` is the command line, and `control` the Python call."""
