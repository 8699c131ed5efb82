"""Tells a Prometheus where a run's metrics are, by a file beside the one in which Ray lists its own targets."""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from urllib.parse import urlsplit

import ray

from actors.cluster.ray_private import logs_folder
from zoray.system.deleting import Proof, remove_file


class ScrapeTarget:
    """The file of the run at `address`, for `file_sd_configs`. A resumed run replaces that of a job that was killed."""

    def __init__(self, address: str, log: logging.Logger) -> None:
        self._name = f"zoray_{sha256(address.encode(errors='replace')).hexdigest()[:16]}.json"
        self._log = log
        self._url = ""
        self._path: Path | None = None

    def follow(self, url: str) -> None:
        """Name the metrics of the present coordinator, once it has a URL. On Ray Client there is no folder."""
        if url in ("", self._url) or ray.util.client.ray.is_connected():  # type: ignore[no-untyped-call]
            return
        self._url = url
        try:
            self._path = Path(logs_folder()).with_name(self._name)
            draft = self._path.with_suffix(".new")  # Prometheus reads a file as soon as it changes
            draft.write_text(json.dumps([{"targets": [urlsplit(url).netloc]}]))
            draft.replace(self._path)
        except OSError as error:
            self._log.warning(f"Prometheus will not find this run in Ray's folder: {error}")

    def remove(self) -> None:
        """Delete the file, so that a run that has ended is no target that is down."""
        if self._path is not None:
            with suppress(OSError):
                remove_file(self._path, Proof.made(self._path))
