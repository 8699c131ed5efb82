"""Moved to `zoray.config.validation_errors`."""

from zoray.config.validation_errors import error_keys as error_keys  # moved
from zoray.config.validation_errors import to_config_error as explain  # moved

__all__ = ["error_keys", "explain"]
