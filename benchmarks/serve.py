"""How long a request takes while the run trains: python -m benchmarks.serve [key=value ...].

Starts configs/reward/one-word.yaml with these keys, and `zoray serve` in a session of its own, as from a second
terminal. Requests are timed in turn: beside the run, and with all processes of its replicas suspended. Needs an idle
machine.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.request import Request, urlopen

import psutil

from benchmarks.common import Ratio, Row, seconds, write_section
from benchmarks.reward import CONFIG
from zoray.runs import RunFolder

PAIRS = 7
REQUEST = {"prompt": "1, 2, 3, 4, 5,", "max_tokens": 32, "temperature": 0}


@contextmanager
def zoray(*words: str) -> Iterator[subprocess.Popen[str]]:
    """Run a command during the block."""
    command = [sys.executable, "-m", "launch.cli", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.communicate()


@contextmanager
def suspended(run: int) -> Iterator[None]:
    """Suspend the replicas below a process, and their vLLM."""
    with ExitStack() as end:
        for process in psutil.Process(run).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.name().startswith(("ray::Replica", "VLLM")):
                    process.suspend()
                    end.callback(process.resume)
        yield


def main() -> None:
    """Add a row to the section `serve` of RESULTS.md."""
    with ExitStack() as end:
        folder = RunFolder(Path(end.enter_context(tempfile.TemporaryDirectory()), "run"))
        keys = [f"output_dir={folder.path.parent}", "run_name=run", "max_steps=1000", "task.eval=null", *sys.argv[1:]]
        run = end.enter_context(zoray("train", str(CONFIG), *keys))
        while len(list(folder.rows("steps"))) < 2:
            if run.poll() is not None:
                sys.exit("the run has ended")
            time.sleep(1)
        server = end.enter_context(zoray("serve", str(folder.path), "--port", "0"))
        url = next(found[0] for line in server.stdout or () if (found := re.search(r"http\S+", line)))

        def ask() -> None:
            with urlopen(Request(f"{url}/completions", json.dumps(REQUEST).encode())) as answer:
                assert json.load(answer)["usage"]["completion_tokens"] == REQUEST["max_tokens"]

        ask()
        ratio = Ratio([], [])
        for _ in range(PAIRS):
            time.sleep(2)  # each request finds the run at work
            ratio.a.append(seconds(ask))
            with suspended(run.pid):
                ratio.b.append(seconds(ask))
    figure = f"a request of 32 tokens beside the run / alone; {' '.join(sys.argv[1:]) or 'transformers, 2 replicas'}"
    row = Row(figure, str(ratio), "reported", None)
    write_section("serve", "Serving while training", "python -m benchmarks.serve KEYS", [row], add=True)


if __name__ == "__main__":
    main()
