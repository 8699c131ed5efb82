"""The data of pages that no coordinator serves: the list of the runs, a stored run, and several runs together."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from pydantic import TypeAdapter

from actors.metrics.page.data import encode, live_commands, run_data, summary
from actors.metrics.record import RecordReader, Row
from actors.metrics.status import RunStatus
from launch.stored.code import stored_keys
from launch.stored.summary import stored_overview, stored_status
from launch.watching.comparison import differences, flat_keys
from launch.watching.status import commands_after
from zoray.errors import RunError
from zoray.ledger.store.base import NoReply
from zoray.run.folder import RunFolder

BACK = {"All runs": "."}
"""The link from a page to the list."""

_STATUS_TIMEOUT = 3.0


class Pages:
    """Reads the runs below a folder again and again, for `zoray monitor`. It is not thread-safe."""

    def __init__(self, output_dir: str) -> None:
        self._output_dir = output_dir
        self._readers: dict[str, RecordReader] = {}
        self._ended: dict[str, tuple[Row, Row]] = {}

    def load(self, names: Sequence[str]) -> bytes:
        """Return the JSON of these runs, or without names that of the list.

        Raises:
            ZorayError: A name is not in the list, or its run cannot be read.
        """
        folders = RunFolder.all(self._output_dir)
        self._readers = {folder.name: self._readers.get(folder.name) or RecordReader(folder) for folder in folders}
        if not names:
            return encode({"listing": [self._listed(folder) for folder in folders]})
        if unknown := [name for name in names if name not in self._readers]:
            raise RunError(f"There is no run {unknown[0]!r}.", where=self._output_dir)
        return encode(page_data([self._readers[name] for name in names]) | {"links": BACK})

    def _listed(self, folder: RunFolder) -> Row:
        """Return a run's line. The ledger of a run that has ended is opened once."""
        state = folder.read_state()
        earlier, line = self._ended.get(folder.name, (None, {}))
        if earlier != state:
            status = stored_status(folder)
            line = summary(status) | stored_overview(folder, status)
            if line["state"] in ("done", "stopped"):
                self._ended[folder.name] = (state, line)
        return line


def page_data(readers: Sequence[RecordReader]) -> Row:
    """Return the data of a page with one run or several."""
    folders = [reader.folder for reader in readers]
    runs = []
    for reader, label in zip(readers, labels(folders), strict=True):
        folder = reader.folder
        status = replace(_status(folder), run=label)
        commands = live_commands(folder.reference) if status.text is None else commands_after(folder, status)
        config = stored_keys(folder)
        runs.append(run_data(reader, status, commands, config.get("privacy") is not None, config))
    is_compared = len(runs) > 1 and not any(run["private"] for run in runs)
    return {"runs": runs, "differences": differences([flat_keys(folder) for folder in folders]) if is_compared else []}


def labels(folders: Sequence[RunFolder]) -> list[str]:
    """Return what to call each run: its name, or its address if another has that name."""
    names = [folder.name for folder in folders]
    return [folder.name if names.count(folder.name) == 1 else folder.address for folder in folders]


def _status(folder: RunFolder) -> RunStatus:
    """Return the coordinator's status, or else the store's, which then says why."""
    if not folder.store.in_progress():
        return stored_status(folder)
    try:
        return TypeAdapter(RunStatus).validate_json(folder.store.ask({"path": "/status"}, _STATUS_TIMEOUT))
    except NoReply as error:
        status = stored_status(folder)
        return replace(status, progress=replace(status.progress, activity=f"its coordinator does not reply: {error}"))
