"""Entry point of the command `zoray`, and of `python -m zoray`."""

import atexit
import gc
import os
import sys
from importlib import import_module

import zoray.own_process  # noqa: F401


def main() -> None:
    """Run the command."""
    if sys.getfilesystemencoding() == "ascii" and os.environ.get("PYTHONUTF8") != "1":
        # Python could not even open a path with an accent, and only its start decides that.
        environment = {"PYTHONIOENCODING": "ascii", **os.environ, "PYTHONUTF8": "1"}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)
    gc.set_threshold(20_000)  # at Python's 700, collections take a tenth of the time of imports
    atexit.register(_skip_collections)
    # The one place where the core reaches up: `launch` is safe to import only after `zoray.own_process`.
    import_module("launch.cli").main()


def _skip_collections() -> None:
    """Let the process end without collecting garbage, which takes a second once torch is imported.

    Triton's bindings would then list each object that is left as a leak, so the error stream ends here.
    """
    gc.freeze()
    if "triton" in sys.modules and sys.stderr:
        sys.stderr.flush()
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


if __name__ == "__main__":
    main()
