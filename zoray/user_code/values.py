"""Copies the user's values between the processes of the user's code. `pickle.loads` reads the copies."""

from __future__ import annotations

import io
from typing import Any

import cloudpickle

from zoray.user_code.pickles import STORED_CLASSES, stored_class


def dumps(value: object) -> bytes:
    """Return a pickle of a value, which may hold lambdas, and instances of the classes of the user's script."""
    file = io.BytesIO()
    _Pickler(file).dump(value)
    return file.getvalue()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def reducer_override(self, value: Any) -> Any:
        # A copy of the class would take along its methods' globals, and replace those of the receiver's class.
        if isinstance(value, type) and id(value) in STORED_CLASSES:
            return stored_class, STORED_CLASSES[id(value)]
        return super().reducer_override(value)
