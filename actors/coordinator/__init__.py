"""The one process that hands out passes and writes commits."""
