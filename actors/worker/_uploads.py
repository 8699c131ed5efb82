"""Forwards to the core."""

from zoray._core.snapshot import Uploads as Uploads
