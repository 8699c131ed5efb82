"""Deleting by a path alone, as programs did with `zoray.stores`."""

from zoray._core.system.deleting import Proof
from zoray._core.system.files import delete, expanded


def remove(path: str) -> None:
    """Delete a file or a folder, if it exists. The program that names it answers for that."""
    delete(expanded(path), Proof(expanded(path)))
