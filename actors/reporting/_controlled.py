"""The part of `actors.coordinator.Coordinator` that its server and its frontend use."""

from typing import Protocol

from actors.reporting.exporter import Exporter
from actors.reporting.journal import Journal
from actors.reporting.status import RunStatus
from zoray._core.runs import RunFolder
from zoray._core.schema import RunConfig
from zoray._core.store.lock import Term


class Controlled(Protocol):
    config: RunConfig
    folder: RunFolder
    term: Term
    exporter: Exporter
    journal: Journal

    def status(self) -> RunStatus: ...

    def scale(self, target: int, memory: str | None = None) -> RunStatus: ...

    def stop(self) -> None: ...
