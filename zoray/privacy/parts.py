"""Partial sums that several replicas compute. They have no noise yet, so they stay in the privacy key's folder.

A part is deleted as soon as its sum is recorded. Any replica can compute it again, so deleting one too early costs only
time. A part also leaves an empty receipt, whose name does not depend on the weights. That tells a part that was deleted
or computed on other weights from one that was written to a copy of the key's folder.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from zoray.privacy.accounting import refusal
from zoray.privacy.key import explained
from zoray.privacy.randomness import Integers
from zoray.privacy.site_budgets import PARTS, RECEIPTS, SUMS, SiteFiles
from zoray.system.deleting import Proof


@dataclass(frozen=True)
class Parts:
    """The parts of one sum.

    Attributes:
        run: A name that all replicas of the run have, whatever their weights.
        settings: A name of the keys with which the parts are computed. Runs with `inherited.noise_keys` may share a
            sum's name, and the noise for one clip norm must not be added to parts that have a larger one.
    """

    files: SiteFiles
    name: str
    run: str
    settings: str
    step: int
    count: int

    def begin(self, part: int) -> bool:
        """Leave the receipt of a part. Return whether it must be computed: neither it nor its sum is stored."""
        with explained(self.files.store):
            self.files.create(f"{RECEIPTS}/{self._receipt(part)}", b"")
            return not (self._file(part) in self.files.names(PARTS) or self._is_recorded())

    def put(self, part: int, total: Integers) -> None:
        """Store a part, unless it is stored, or its sum has been recorded meanwhile."""
        path = f"{PARTS}/{self._file(part)}"
        with explained(self.files.store):
            with suppress(FileNotFoundError):  # the folder was cleared while the file was written
                self.files.create(path, total.astype("<i8").tobytes())
            if self._is_recorded():
                self.files.remove(path)

    def read(self, part: int, size: int) -> Integers | None:
        """Return a part of `size` integers, or None if the reader must compute it. An only part is never stored.

        Raises:
            ConfigError: No replica has written it to this place.
        """
        if self.count == 1:
            return None
        with explained(self.files.store):
            content = self.files.read(f"{PARTS}/{self._file(part)}")
            if content is not None and len(content) == 8 * size:  # without hard links, a crash may cut it short
                return np.frombuffer(content, "<i8")
            if self.files.read(f"{RECEIPTS}/{self._receipt(part)}") is not None or self._is_recorded():
                return None
        place = self.files.store.address
        what = f"Part {part} of step {self.step} is not in {place}: the replicas do not see one folder there."
        advice = "Give all replicas the key's one folder, on a shared volume or in a bucket, and not a copy each."
        raise refusal(what, advice=advice)

    def delete(self, everything: bool) -> None:
        """Delete the parts of a sum that is recorded, and the receipts of the run's earlier steps.

        Args:
            everything: Whether to also delete what crashes, rollbacks and other runs have left of other sums.
        """
        if self.count == 1:
            return
        with explained(self.files.store):
            if everything:
                delete_parts(self.files)
            for name in self.files.names(PARTS):
                if name.startswith(self.name):
                    self.files.remove(f"{PARTS}/{name}")
            for name in self.files.names(RECEIPTS):
                if name.startswith(self.run) and int(name.split("-")[1]) < self.step:
                    self.files.remove(f"{RECEIPTS}/{name}")

    def _is_recorded(self) -> bool:
        return self.files.store.has(self.files.path(f"{SUMS}/{self.name}"))

    def _file(self, part: int) -> str:
        return f"{self.name}-{self.settings}-{part}-of-{self.count}"

    def _receipt(self, part: int) -> str:
        return f"{self.run}-{self.step}-{part}"


def delete_parts(files: SiteFiles) -> None:
    """Delete all parts of a site."""
    with explained(files.store):
        files.store.clear(files.path(PARTS), Proof.of_job(files.store.address))
