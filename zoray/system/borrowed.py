"""The one door to the private parts of other libraries, which any of their releases may rename.

Each use is optional: if the part is missing, the user is warned once, and the run goes on in the library's public way.
"""

from __future__ import annotations

import functools
import logging
import pkgutil
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any
from unittest.mock import patch


def find(name: str, loss: str) -> Any:
    """Return a private part of a library, or None after a warning.

    Args:
        name: Its place, as `module:attribute`.
        loss: What follows for the user if it is missing.
    """
    try:
        return pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        warn_of_missing(name, loss)
        return None


def replacing(name: str, replacement: object, loss: str) -> AbstractContextManager[object]:
    """Replace a private part during the block, if `find` finds it."""
    return wrapping(name, lambda _: replacement, loss)


def wrapping(name: str, wrap: Callable[[Any], object], loss: str) -> AbstractContextManager[object]:
    """Replace a private part by what `wrap` makes of it during the block, if `find` finds it."""
    part = find(name, loss)
    return nullcontext() if part is None else patch(name.replace(":", "."), wrap(part))


@functools.cache
def warn_of_missing(name: str, loss: str) -> None:
    """Warn once that a library lacks a part. The arguments are those of `find`."""
    library = name.partition(".")[0].replace("ray", "Ray")
    logging.getLogger("zoray").warning("this version of %s lacks %s, so %s", library, name, loss)
