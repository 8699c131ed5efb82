"""Starts a vLLM server for a run's base model, and talks to it."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx2
import psutil
from filelock import FileLock

from zoray.errors import EngineEnded, ModelError
from zoray.masking import argument_value, mask_secrets, mask_values
from zoray.model.weights.source import weight_files
from zoray.schema.replica_keys import EngineKeys
from zoray.step.engines.vllm_command import server_arguments, server_program
from zoray.system import pulse
from zoray.system.deleting import Proof, remove_tree

if TYPE_CHECKING:
    from zoray.generation.completion import Completion
    from zoray.generation.generator import Generator


_START_SECONDS = 900.0
_REQUEST_SECONDS = 3600.0

_USUAL_REQUEST_SECONDS = 600.0
"""Seconds for which a request counts as progress. vLLM tells nothing before a completion has ended."""

_YIELD_SECONDS = 0.05
"""Time after which the caller gets to look after its tools, although no reply has come."""

_LOGGED_ERROR = re.compile(r"^(?!.* WARNING ).*?(\w*([Ee]rror|Exception): .+(\n +.*)?)", re.MULTILINE)
"""`SomeError: message` in a line that is no warning, and the next line if it is indented."""

_UNTIL_PARENT_ENDS = """
(while kill -0 "$0"; do sleep 1; done; rm -rf "$1"; kill -9 -$$) 2>/dev/null &
shift
exec "$@"
"""
"""A shell script with the arguments PID FOLDER COMMAND... that runs the command.

When process PID is gone, it deletes the folder and kills its own process group: a killed replica cannot clean up.
"""

Row = tuple[int, list[int], int]
"""A request for one completion: the index of its adapter, the prompt's tokens, and the seed for sampling."""


class VllmServer:
    """A vLLM server for one model, on this machine.

    Args:
        adapters: Number of adapters that run at a time.
        length: Most tokens of a prompt with its completion, or "auto" for what the model and the memory allow.
        layers: Names of the layers that have adapters, so that vLLM skips other kinds. Default: all.

    Attributes:
        folder: Folder with the server's socket, into which adapters are written. Only its owner can enter it.

    Raises:
        ModelError: vLLM is missing, or does not start.
    """

    def __init__(self, config: EngineKeys, adapters: int, length: int | str, layers: Iterable[str] = ()) -> None:
        task: Any = config.task
        self.folder = Path(tempfile.mkdtemp(prefix="zoray-", dir=_shared_memory_folder()))
        # Every local user can reach a port, and vLLM's API key guards neither /adapters nor /invocations.
        socket = self.folder / "socket"
        self._client = _client_of(socket)
        self.sampling = {
            "max_tokens": task.max_new_tokens,
            "temperature": task.temperature,
            "stop": task.stop,
            # These override the model's generation_config.json.
            "top_p": 1,
            "top_k": 0,
            "min_p": 0,
            "repetition_penalty": 1,
        }
        self._names = count()
        self._log = self.folder / "vllm.log"
        self._engine_args = task.engine_args
        program = server_program()
        with suppress(ModelError):  # vLLM also reads formats that transformers does not
            weight_files(config)  # download them now, or that would count toward the startup timeout
        watchdog = ["sh", "-c", _UNTIL_PARENT_ENDS, str(os.getpid()), str(self.folder)]
        model, *options = server_arguments(config, adapters, length, layers)
        arguments = [model, f"--uds={socket}", *options]
        with starting_alone(config.gpus_per_replica), self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [*watchdog, *program, *arguments],
                env=_environment(config, program[0]),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            with pulse.waiting(_START_SECONDS):
                self._wait_until_ready()

    def completions(
        self, names: Sequence[str], rows: Mapping[int, Row], generator: Generator, model: Any, **options: Any
    ) -> Iterator[dict[int, Completion]]:
        """Generate with `loaded` adapters, and yield the rows' completions as `Turns` do.

        The generator decodes, since vLLM's text can differ by a leading space.
        """
        end_tokens = generator.end_tokens_of(model)

        def completion(choice: Any) -> Completion:
            logprobs = (choice["logprobs"] or {}).get("token_logprobs", [])
            return generator.completion(choice["token_ids"], logprobs, end_tokens)

        for replies in self._replies(names, rows, {"stop_token_ids": end_tokens, "return_token_ids": True, **options}):
            yield {row: completion(reply["choices"][0]) for row, reply in replies.items()}

    @contextmanager
    def loaded(self, adapters: Sequence[Path]) -> Iterator[list[str]]:
        """Load the adapters of some folders for the block, and yield their names."""
        # vLLM's prefix cache is keyed by the adapter's name, so a reused name would get stale keys and values.
        names = [f"adapter-{next(self._names)}" for _ in adapters]
        with ThreadPoolExecutor(len(adapters)) as pool:
            list(pool.map(self.load, adapters, names))
            try:
                yield names
            finally:
                list(pool.map(self.unload, names))

    def _replies(
        self, names: Sequence[str], rows: Mapping[int, Row], options: Mapping[str, Any]
    ) -> Iterator[dict[int, Any]]:
        """Send all rows at once, and yield vLLM's replies as they come. The options win over `sampling`."""

        def generate(row: Row) -> Any:
            adapter, prompt, seed = row
            body = {"model": names[adapter], "prompt": prompt, "seed": seed % (1 << 31), **self.sampling, **options}
            return json.loads(self._call("/v1/completions", body))

        with ThreadPoolExecutor(len(rows)) as pool:
            waiting = {pool.submit(generate, row): number for number, row in rows.items()}
            while waiting:
                done, _ = wait(waiting, _YIELD_SECONDS, FIRST_COMPLETED)
                yield {waiting.pop(request): request.result() for request in done}

    def load(self, adapter: Path, name: str) -> None:
        """Load the adapter of a folder under a name that no other has had."""
        self._call("/v1/load_lora_adapter", {"lora_name": name, "lora_path": str(adapter)})

    def unload(self, name: str) -> None:
        self._call("/v1/unload_lora_adapter", {"lora_name": name})

    def send(self, path: str, body: Mapping[str, Any], stream: bool = False) -> httpx2.Response:
        """Send a request, and return the response. With `stream`, its body is still to be read.

        Raises:
            ModelError: vLLM refuses it.
            EngineEnded: vLLM has ended.
        """
        request = self._client.build_request("POST", path, content=json.dumps(body))
        try:
            with pulse.waiting(_USUAL_REQUEST_SECONDS):
                response = self._client.send(request, stream=stream)
            if response.is_success:
                return response
            text = response.read().decode(errors="replace")
        except httpx2.TransportError as error:
            raise EngineEnded(f"vLLM has ended: {self._first_error()}", where="task.engine") from error
        with suppress(ValueError, KeyError, TypeError):
            text = json.loads(text)["error"]["message"]
        raise ModelError(f"vLLM refuses a request: {text[:300]}", where=f"task.engine, {path}")

    def close(self) -> None:
        """End the server and all that it has started, and delete its files."""
        # The watchdog cannot do it: it is killed next.
        remove_tree(self.folder, Proof.made(self.folder), ignore_errors=True)
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def __del__(self) -> None:
        if hasattr(self, "_process"):
            self.close()

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + _START_SECONDS
        while self._process.poll() is None and time.monotonic() < deadline:
            with suppress(httpx2.HTTPError):
                self._client.get("/health", timeout=5).raise_for_status()
                return
            time.sleep(0.5)
        if self._process.poll() is None:
            last_line = self._log_text().strip().rpartition("\n")[2]
            why = f"it was not ready after {_START_SECONDS:g} s; the last line of its log: {last_line[:200]}"
        else:
            why = self._first_error()
        self.close()
        raise ModelError(f"vLLM does not start: {why}", where="task.engine", advice="see dtype and task.engine_args")

    def _first_error(self) -> str:
        """Return the first error in vLLM's log. Later ones only say that another of its processes has ended."""
        match = _LOGGED_ERROR.search(self._log_text())
        return " ".join(match[1].split())[:300] if match else "its log has no error"

    def _log_text(self) -> str:
        """Return vLLM's log without secrets. Its errors quote its arguments."""
        return mask_secrets(mask_values(self._log.read_text(), map(argument_value, self._engine_args)))

    def _call(self, path: str, body: Mapping[str, Any]) -> bytes:
        return self.send(path, body).content


def engine_processes() -> list[psutil.Process]:
    """Return the processes that compute for this process's vLLM server, such as `VLLM::EngineCore`."""
    engines = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.name().startswith("VLLM::"):
                engines.append(process)
    return engines


def _environment(config: EngineKeys, python: str) -> dict[str, str]:
    # On CPUs vLLM would take all cores and half of the memory, and several servers may share a machine.
    defaults = {"VLLM_CPU_OMP_THREADS_BIND": "nobind", "VLLM_CPU_KVCACHE_SPACE": "2"}
    defaults["VLLM_HOST_IP"] = "127.0.0.1"  # all its processes are on this machine
    # That sampler is compiled at the start, which takes the CUDA toolkit. Requests with a seed never use it.
    defaults["VLLM_USE_FLASHINFER_SAMPLER"] = "0"
    programs = os.path.dirname(os.path.abspath(shutil.which(python) or python))
    required = {
        "PATH": os.pathsep.join([programs, *os.get_exec_path()]),  # vLLM runs `ninja` from its own environment
        "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "True",
        "VLLM_API_KEY": "",  # that of the user's own servers
        "VLLM_NO_USAGE_STATS": "1",
        "OMP_NUM_THREADS": str(config.threads_per_replica),
        "PYTHONPATH": "",
    }
    return {**defaults, **os.environ, **required}


def _client_of(socket: Path) -> httpx2.Client:
    # All rows are sent at once, and no connection is kept: vLLM may close an idle one just as it is used again.
    limits = httpx2.Limits(max_connections=None, max_keepalive_connections=0)
    return httpx2.Client(
        transport=httpx2.HTTPTransport(uds=str(socket), limits=limits, trust_env=False),
        base_url="http://vllm",
        headers={"Content-Type": "application/json"},
        timeout=httpx2.Timeout(_REQUEST_SECONDS, connect=None),  # with a timeout, a full backlog is an error at once
        trust_env=False,
    )


def _shared_memory_folder() -> str | None:
    """Return /dev/shm, if it has room for adapters. In Docker it has only 64 MB."""
    has_room = os.access("/dev/shm", os.W_OK) and shutil.disk_usage("/dev/shm").free > 2**31
    return "/dev/shm" if has_room else None


@contextmanager
def starting_alone(gpus: float) -> Iterator[None]:
    """Let the vLLM servers of one GPU start in turn: each counts what others allocate during its start as its own.

    A process that is killed frees the lock.
    """
    if not 0 < gpus < 1:
        yield
        return
    device = hashlib.sha256(os.environ.get("CUDA_VISIBLE_DEVICES", "0").encode()).hexdigest()[:16]
    path = os.path.join(tempfile.gettempdir(), f"zoray-vllm-{os.getuid()}-{device}.lock")
    with pulse.waiting(_START_SECONDS / gpus), FileLock(path, mode=0o600):
        yield
