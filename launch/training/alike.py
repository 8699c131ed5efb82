"""`zoray train --or-join`: many jobs run one command. The first leads the run, and the others become its guests."""

from __future__ import annotations

import time

from launch.joining.succession import has_ended
from launch.terminal.console import plain_console
from launch.training.join import join_own_run
from launch.training.repeat import MAKING_SECONDS, NamedRun
from zoray.errors import RunError

_LOOK_INTERVAL = 1.0


def train_or_join(config_path: str, overrides: list[str]) -> None:
    """Work for the run of the configuration's `run_name` until it ends. Start or continue it if no other job has it.

    Raises:
        SystemExit: This job has left on a signal.
    """
    run = NamedRun(config_path, overrides)
    store = run.folder.store
    has_told = False
    while True:
        if not store.has_ledger() and store.exists():
            time.sleep(MAKING_SECONDS)
        if store.owner() is None:
            try:
                run.start_or_continue()
                return
            except RunError as error:  # another job may have been faster
                time.sleep(MAKING_SECONDS)
                if store.owner() is None:
                    raise
                plain_console().print(f"note: {error.what}")
        elif store.has_ledger() and not has_ended(store.read_state()):
            join_own_run(run.folder, run.as_begun())
            return
        else:
            if not has_told:
                has_told = True
                plain_console().print(f"another job starts {run.folder.name}: waiting for it")
            time.sleep(_LOOK_INTERVAL)
