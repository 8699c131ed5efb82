"""Starts a vLLM server for a run's base model, and talks to it."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPResponse
from itertools import count
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.request import ProxyHandler, Request, build_opener

import psutil

from zoray.errors import EngineEnded, ModelError
from zoray.models.source import find, weight_files
from zoray.schema import RunConfig

PYTHON = "ZORAY_VLLM_PYTHON"
"""Names the Python that has vLLM, if it is another one than Zoray's."""

_START_SECONDS = 900.0

_GPU_SHARE = 0.9
"""Of the GPU memory that a replica has, vLLM takes this much."""

_PARALLELISM = ("--tensor-parallel-size", "-tp", "--pipeline-parallel-size", "-pp", "--data-parallel-size", "-dp")

_direct = build_opener(ProxyHandler({}))
"""Asks this machine's own addresses, which a company's proxy does not know."""

_UNTIL_PARENT_ENDS = """
(while kill -0 "$0"; do sleep 1; done; rm -rf "$1"; kill -9 -$$) 2>/dev/null &
shift
exec "$@"
"""
"""Runs a command, and ends all that it has started when process $0 is gone. A killed replica cannot do it."""

Row = tuple[int, list[int], int]


class VllmServer:
    """A vLLM server for one model, on this machine.

    Args:
        config: of the run.
        adapters: how many run at a time.
        length: longest prompt with its answer, in tokens; "auto": what the model and the memory allow.
        layers: names of the layers that have adapters, so that vLLM skips other kinds. Default: all.

    Attributes:
        address: of its OpenAI-compatible API.
        folder: for adapters.
        sampling: what each request says about its answers.

    Raises:
        ModelError: vLLM is missing, or does not start.
    """

    def __init__(self, config: RunConfig, adapters: int, length: int | str, layers: Iterable[str] = ()) -> None:
        task: Any = config.task
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        self.folder, self._names = Path(tempfile.mkdtemp(prefix="zoray-", dir=_memory_folder())), count()
        self.address, self._log = f"http://127.0.0.1:{port}", self.folder / "vllm.log"
        self.sampling = {"max_tokens": task.max_new_tokens, "temperature": task.temperature, "stop": task.stop}
        self.sampling |= {"top_p": 1, "top_k": 0, "min_p": 0, "repetition_penalty": 1}  # not what the model's files say
        server = _command()
        with suppress(ModelError):  # vLLM also reads formats that transformers does not
            weight_files(config)  # a download must not count towards the timeout of the start
        command = ["sh", "-c", _UNTIL_PARENT_ENDS, str(os.getpid()), str(self.folder), *server]
        command += ["--host=127.0.0.1", f"--port={port}", *_model_arguments(config), f"--max-model-len={length}"]
        command += ["--enable-lora", f"--max-loras={adapters}", f"--max-lora-rank={_rank(config)}"]
        command += [*_gpu_arguments(config.gpus_per_replica, task.engine_args), *task.engine_args]
        if kinds := sorted({name.rpartition(".")[2] for name in layers}):
            command += ["--lora-target-modules", *kinds]
        # On processors vLLM would take all cores and half of the memory, and several servers may share a machine.
        environment = {"VLLM_CPU_OMP_THREADS_BIND": "nobind", "VLLM_CPU_KVCACHE_SPACE": "2", **os.environ}
        environment |= {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "True", "VLLM_NO_USAGE_STATS": "1"}
        environment |= {"OMP_NUM_THREADS": str(config.threads_per_replica), "PYTHONPATH": ""}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self._wait()

    def write(self, adapters: Sequence[Path], rows: Sequence[Row]) -> tuple[list[str], int]:
        """An answer to each prompt, and how many tokens they have.

        Args:
            adapters: folders of adapters' files.
            rows: the adapter's place in the list, the prompt's tokens, and a seed for drawn answers.
        """
        # vLLM keeps the beginnings of prompts by the adapter's name, so an old name would get old ones.
        names = [f"adapter-{next(self._names)}" for _ in adapters]

        def one(row: Row) -> tuple[str, int]:
            adapter, prompt, seed = row
            body = {"model": names[adapter], "prompt": prompt, "seed": seed % (1 << 31), **self.sampling}
            found = json.loads(self._call("/v1/completions", body))
            return found["choices"][0]["text"].strip(), found["usage"]["completion_tokens"]

        with ThreadPoolExecutor(len(rows)) as pool:
            list(pool.map(self.load, adapters, names))
            try:
                answers = list(pool.map(one, rows))
            finally:
                list(pool.map(self.unload, names))
        return [text for text, _ in answers], sum(tokens for _, tokens in answers)

    def load(self, adapter: Path, name: str) -> None:
        """Load the adapter of a folder under a name that no other has had."""
        self._call("/v1/load_lora_adapter", {"lora_name": name, "lora_path": str(adapter)})

    def unload(self, name: str) -> None:
        """Forget an adapter."""
        self._call("/v1/unload_lora_adapter", {"lora_name": name})

    def send(self, path: str, body: Mapping[str, Any]) -> HTTPResponse:
        """Send a request; returns the open answer.

        Raises:
            ModelError: vLLM refuses it.
            ResourceError: vLLM has ended.
        """
        request = Request(self.address + path, json.dumps(body).encode(), {"Content-Type": "application/json"})
        try:
            return _direct.open(request, timeout=3600)  # type: ignore[no-any-return]
        except HTTPError as error:
            text = error.read().decode(errors="replace")
            with suppress(ValueError, KeyError, TypeError):
                text = json.loads(text)["error"]["message"]
            raise ModelError(f"vLLM refuses a request: {text[:300]}", where=f"task.engine, {path}") from error
        except (URLError, OSError) as error:
            raise EngineEnded(f"vLLM has ended: {self._first_error()}", where="task.engine") from error

    def close(self) -> None:
        """End the server and all that it has started, and delete its files."""
        shutil.rmtree(self.folder, ignore_errors=True)  # first: whoever would do it later is killed now
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, 9)
        self._process.wait()

    def __del__(self) -> None:
        """End the server with its last user."""
        if hasattr(self, "_process"):
            self.close()

    def _wait(self) -> None:
        end = time.monotonic() + _START_SECONDS
        while self._process.poll() is None and time.monotonic() < end:
            with suppress(URLError, OSError), _direct.open(f"{self.address}/health", timeout=5):
                return
            time.sleep(0.5)
        why = self._first_error() if self._process.poll() is not None else self._slow()
        self.close()
        raise ModelError(f"vLLM does not start: {why}", where="task.engine", advice="see dtype and task.engine_args")

    def _slow(self) -> str:
        last = self._log.read_text().strip().rpartition("\n")[2]
        return f"it was not ready after {_START_SECONDS:g} s; the last line of its log: {last[:200]}"

    def _first_error(self) -> str:
        """The first error in vLLM's log. Later ones only say that another of its processes has ended."""
        found = re.search(
            r"^(?!.* WARNING ).*?(\w*([Ee]rror|Exception): .+(\n +.*)?)", self._log.read_text(), re.MULTILINE
        )
        return " ".join(found[1].split())[:300] if found else "its log has no error"

    def _call(self, path: str, body: Mapping[str, Any]) -> bytes:
        with self.send(path, body) as answer:
            return answer.read()


def engine_processes() -> list[psutil.Process]:
    """The processes that compute for this process's vLLM server. vLLM names them `VLLM::EngineCore` and the like."""
    found = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.name().startswith("VLLM::"):
                found.append(process)
    return found


def _model_arguments(config: RunConfig) -> list[str]:
    source = find(config)
    arguments = [f"--model={source['pretrained_model_name_or_path']}", f"--dtype={config.dtype}"]
    if "revision" in source:
        arguments += [f"--revision={source['revision']}", f"--tokenizer-revision={source['revision']}"]
    if config.trust_remote_code:
        arguments.append("--trust-remote-code")
    return arguments


def _gpu_arguments(gpus: float, engine_args: Sequence[str]) -> list[str]:
    """What makes vLLM use the replica's GPUs: all of several, or its share of one. `engine_args` have the last word."""
    given = {argument.partition("=")[0].replace("_", "-") for argument in engine_args}
    if gpus > 1 and given.isdisjoint(_PARALLELISM):
        return [f"--tensor-parallel-size={int(gpus)}"]
    if 0 < gpus < 1 and "--gpu-memory-utilization" not in given:
        return [f"--gpu-memory-utilization={_GPU_SHARE * gpus:.3g}"]
    return []


def _rank(config: RunConfig) -> int:
    """The smallest rank that vLLM allows and that is enough."""
    needed = config.trainable_rule.lora_rank or 1
    return next(rank for rank in (1, 8, 16, 32, 64, 128, 256, 320, 512) if rank >= needed)


def _command() -> list[str]:
    """The command of vLLM's server, in the environment that has it."""
    beside = Path(sys.prefix).parent / ".venv-vllm" / "bin" / "python"
    python = os.environ.get(PYTHON) or (str(beside) if beside.exists() else sys.executable)
    look = "import sys, importlib.util; sys.exit(not importlib.util.find_spec('vllm'))"
    if not shutil.which(python) or subprocess.run([python, "-c", look], check=False).returncode:
        advice = f"install it, or run `make vllm`; {PYTHON} names the Python that has it"
        raise ModelError(f"{python} has no vLLM.", where="task.engine", advice=advice)
    return [python, "-m", "vllm.entrypoints.openai.api_server"]


def _memory_folder() -> str | None:
    """A folder in memory, if the machine has one with room for adapters; Docker's has 64 MB."""
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) and shutil.disk_usage("/dev/shm").free > 2**31 else None
