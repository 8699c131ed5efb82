"""The files that the pods of a plain run share: Ray's token, and which Job has started the workers."""

from __future__ import annotations

from launch.kubernetes.api import RunObjects
from launch.kubernetes.templates import VOLUME


class PodFiles:
    """A folder on the volume. Without a volume, each pod has its own, which it fills from the run's Secret.

    Args:
        in_secret: Whether the run has no volume.
    """

    def __init__(self, name: str, objects: RunObjects, in_secret: bool) -> None:
        self.folder = VOLUME / ".pods" / name
        self._objects = objects
        self._in_secret = in_secret

    def fetch(self) -> None:
        """Fetch the files that a head has published."""
        if self._in_secret:
            self.folder.mkdir(parents=True, exist_ok=True)
            for name, content in self._objects.read_secret().items():
                (self.folder / name).write_bytes(content)

    def publish(self) -> None:
        """Make the files available to the workers, and to later heads."""
        if self._in_secret:
            self._objects.write_secret({file.name: file.read_text() for file in self.folder.iterdir()})
