"""The command line `zoray`, and all that its commands do."""

import zoray  # noqa: F401 (its hook for the names of earlier releases must come before any module of this package)
