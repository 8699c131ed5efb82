"""Silences `transformers`, whose progress bars and warnings would bury Zoray's own messages."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def quiet() -> Iterator[None]:
    """Hide Python's warnings, and the progress bars and all logs but errors of `transformers`, during the block."""
    from transformers.utils import logging

    hf_logging: Any = logging  # its functions have no annotations
    verbosity = hf_logging.get_verbosity()
    had_progress_bars = hf_logging.is_progress_bar_enabled()
    hf_logging.set_verbosity_error()
    hf_logging.disable_progress_bar()
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        hf_logging.set_verbosity(verbosity)
        if had_progress_bars:
            hf_logging.enable_progress_bar()
