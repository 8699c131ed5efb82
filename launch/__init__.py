"""How users reach Zoray: `cli` is the command line, and `control` the Python call. `_internal/` does their work."""

import zoray  # noqa: F401 (its hook for the names of earlier releases must come before any module of this package)
