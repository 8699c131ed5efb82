"""The algorithm, without Ray. The package is private as a whole, so the names inside are plain and promise nothing.

Programs import from `zoray`. docs/design.md has the order in which to read this code.
"""

from typing import Final

__version__ = "0.10.0.dev0"

FORMAT: Final = 10
"""Format of the runs that this release stores. `zoray._core.run.upgrade` reads the earlier ones."""
