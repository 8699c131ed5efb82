"""Moved to `zoray.protocol.state_machine`."""

from zoray.protocol.state_machine import transition as transition  # moved
