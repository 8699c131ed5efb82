"""Holds a run on Ray at a step, so that it cannot end before its test has acted, however busy the machine is.

While the file in `ZORAY_TEST_HOLD` exists, the coordinator commits no more steps than the number in it, and never the
run's last step. It does all else: replicas join and are lost, and the run can be scaled, taken over and stopped.
"""

import os
import sys
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path

HOOK = "__RAY_WORKER_PROCESS_SETUP_HOOK_ENV_VAR"
_STATE_MACHINE = "actors.protocol.state_machine"


def environment(file: Path) -> dict[str, str]:
    """Return the variables for a Ray whose runs this file holds."""
    return {"ZORAY_TEST_HOLD": str(file), HOOK: f"{__name__}.install"}


def install() -> None:
    """Prepare a worker of Ray. Most never import the state machine, and are spared the time of that."""
    after_import(_STATE_MACHINE, _hold)


def after_import(name, change) -> None:
    """Call a function with a module, as soon as that has been imported."""
    exec_module = SourceFileLoader.exec_module

    def exec_and_change(loader, module):
        exec_module(loader, module)
        if module.__name__ == name:
            change(module)

    if name in sys.modules:
        change(sys.modules[name])
    else:
        SourceFileLoader.exec_module = exec_and_change


def _hold(state_machine) -> None:
    decide = state_machine.decide

    def decide_unless_held(state, now, actions):
        with suppress(FileNotFoundError):
            steps = Path(os.environ["ZORAY_TEST_HOLD"]).read_text()  # empty while it is written
            if state.may_be_last or state.step >= int(steps or 0):
                return  # each tick asks again
        decide(state, now, actions)

    state_machine.decide = decide_unless_held
