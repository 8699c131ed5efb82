"""Moved to `zoray.forward.self_check`."""

from zoray.forward.self_check.loss import find_loss as find_loss  # moved
