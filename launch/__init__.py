"""The command line `zoray` and the folder a run leaves behind."""

import zoray  # noqa: F401 (its hook for the names of earlier releases must come before any module of this package)
