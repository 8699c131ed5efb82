"""A new run under a real supervisor."""

import contextlib

from actors.coordinator.supervision.supervisor import Supervisor
from zoray.run.folder import RunFolder


@contextlib.contextmanager
def supervised(config, show):
    folder = RunFolder.create(config, "test")
    with (
        folder.store.lock() as lock,
        Supervisor(folder, config, lock, True, lambda s: show(folder, s)) as supervisor,
    ):
        supervisor.prepare()
        yield folder, supervisor
