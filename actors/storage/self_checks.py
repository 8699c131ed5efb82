"""The findings of a run's self-checks, by platform, for later replicas and for a resume.

They are not in the ledger, which is the same file on any machines. Their file is a cache: without it, or if it is
damaged, the next replica runs the whole check.
"""

from __future__ import annotations

import logging

from pydantic import TypeAdapter, ValidationError

from zoray.ledger.store.base import RunStore, StorageError

FILE = "self_checks.json"

_FORMAT = TypeAdapter(dict[str, str])

_MOST_PLATFORMS = 16
"""Number of the latest platforms that are kept. Each replica that joins is sent all of them."""

_log = logging.getLogger(__name__)


class SelfChecks:
    """The coordinator's copy of that file. Findings are texts here: only replicas read them."""

    def __init__(self, store: RunStore) -> None:
        self._store = store
        self._by_platform: dict[str, str] = {}
        self._is_read = False
        self._has_news = False

    async def read(self, has_begun: bool) -> dict[str, str]:
        """Return all findings. Only a run that has begun before can have a file."""
        if has_begun and not self._is_read:
            try:
                content = await self._store.off_loop(self._store.read, FILE)
                self._by_platform = _FORMAT.validate_json(content or "{}") | self._by_platform
            except (OSError, StorageError, ValidationError) as error:
                _log.info("%s cannot be read, so the whole self-check runs: %r", FILE, error)
            self._is_read = True
        return dict(self._by_platform)

    def add(self, platform: str, findings: str) -> None:
        """Note the findings of a whole self-check."""
        self._has_news |= self._by_platform.pop(platform, None) != findings
        self._by_platform = dict([*self._by_platform.items(), (platform, findings)][-_MOST_PLATFORMS:])

    async def store(self) -> None:
        """Write the file, if there are new findings."""
        if self._has_news:
            self._has_news = False
            try:
                await self._store.off_loop(self._store.write, FILE, _FORMAT.dump_json(self._by_platform))
            except (OSError, StorageError) as error:
                _log.info("%s cannot be written, so a resume runs the whole self-check: %r", FILE, error)
