"""The version of Zoray, and the format of the runs that it stores."""

from typing import Final

__version__ = "0.11.0"

FORMAT: Final = 11
"""Format of the runs that this release stores. `zoray.run.upgrade` reads the earlier ones."""
