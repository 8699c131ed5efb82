"""The algorithm, without Ray. The package is private as a whole, so the names inside are plain and promise nothing.

Programs import from `zoray`. docs/design.md has the order in which to read this code.
"""

__version__ = "0.9.0"
