"""The actor of a replica's process. It takes the coordinator's requests, and hands them to three objects.

| request | builds | which has |
|---|---|---|
| `load` | `LoadedModel` (`loaded.py`) | the base model and the data |
| `handshake` | `CheckedReplica` (`checked.py`) | the trained parameters, and the result of the self-check |
| `join` | `JoinedReplica` (`joined.py`) | a place in the ledger. It runs all `work` |

Each is built from the one before, and is complete from then on. Torch is imported only when a model is loaded, because
the coordinator imports these modules too.
"""

from __future__ import annotations

import atexit
import functools
import gc
import logging
import os
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from actors.replica.checked import CheckedReplica, check_replica
from actors.replica.joined import JoinedReplica
from actors.replica.loaded import LoadedModel, load_model_and_data
from actors.replica.process import Process
from actors.replica.redaction import Redaction, redaction_for
from actors.transport.comparison import is_here
from actors.transport.records import HandshakeReply, JoinReply, Position, ProcessReport
from zoray.errors import RunError
from zoray.ledger.header import Header
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.user_code.copies import keep_code

if TYPE_CHECKING:
    from zoray.data.parallel import Spread
    from zoray.run.snapshot import Agreed

_LOOK_TIMEOUT = 10.0
"""Seconds to find out which files a machine has."""


class ReplicaActor:
    """One process of a replica: the whole replica, or one shard. `actors.transport.records` lists its requests."""

    def __init__(self) -> None:
        self._gpu_index: int | None = None
        self._redaction = Redaction()
        self._warnings = _Warnings(lambda logger, text: self._redaction.lets_out(logger, text))
        logging.getLogger("zoray").addHandler(self._warnings)
        self._built: dict[type, Any] = {}

    @property
    def loaded(self) -> LoadedModel:
        """Return the base model and the data."""
        return self._get(LoadedModel, "load")

    @property
    def checked(self) -> CheckedReplica:
        """Return the replica that has passed its self-check."""
        return self._get(CheckedReplica, "handshake")

    @property
    def joined(self) -> JoinedReplica:
        """Return the replica that follows the ledger."""
        return self._get(JoinedReplica, "join")

    def gpus(self) -> list[str]:
        """Return the ids of the GPUs that Ray has given this process."""
        import ray

        return [str(gpu) for gpu in ray.get_gpu_ids()]

    def gpu_names(self) -> list[str]:
        """Return names of those GPUs that outlive this process."""
        from actors.replica.gpu_names import own_gpu_names

        return own_gpu_names()

    def share_gpus(self, gpus: list[str]) -> None:
        """Make the GPUs of the replica's other shards visible too. Call it before CUDA is used.

        Ray shows a process only its own GPU, and NCCL then cannot use NVLink or peer-to-peer copies.
        """
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
        self._gpu_index = gpus.index(self.gpus()[0])

    def missing_files(self, paths: list[str]) -> list[str]:
        """Return the paths that this machine does not have. A mount that hangs counts as present."""
        missing: list[str] = []

        def look() -> None:
            for path in paths:
                if not is_here(path):
                    missing.append(path)

        looking = threading.Thread(target=look, daemon=True)  # nothing interrupts a call to a mount that hangs
        looking.start()
        looking.join(_LOOK_TIMEOUT)
        return list(missing)

    def keep_code(self, files: Mapping[str, bytes]) -> str:
        """Store the source files of the user's functions, such as rewards, on this machine. Return their folder."""
        return str(keep_code(files))

    def choose_dtype(self, config: RunConfig) -> str:
        """Return what `dtype: auto` means on this process's device."""
        _import_libraries()
        from zoray.step.loading.load import choose_dtype

        return choose_dtype(config)

    def open_rendezvous(self) -> str:
        """Open the rendezvous of a sharded replica's processes, in rank 0. Return its address."""
        _import_libraries()
        import ray

        from zoray.shards.process_group import Rendezvous

        self._rendezvous = Rendezvous(str(ray.util.get_node_ip_address()))  # type: ignore[no-untyped-call]
        return self._rendezvous.address

    def load(
        self,
        name: str,
        config: RunConfig,
        snapshots: str,
        rank: int = 0,
        rendezvous: str | None = None,
        data_digest: str = "",
        run: str = "",
        stores_tokens: bool = True,
    ) -> None:
        """Load the base model and the data. A process may be loaded again, also for another run.

        Args:
            name: Name of the replica in messages.
            snapshots: Folder or URI where the run keeps its snapshots.
            rank: Number of this process among those of the replica.
            rendezvous: Address from `open_rendezvous`, if the replica is sharded.
            data_digest: Digest of the run's training data, if it is known.
            run: Path or URI of the run, where its machines share a cache of tokenized data. Empty if they share none.
            stores_tokens: Whether this process may write to that cache.

        Raises:
            ZorayError: The model, the data and the configuration do not fit each other, or there is too little memory.
        """
        _import_libraries()
        from zoray.data.parts.with_run import RunTokens

        self._built.clear()
        gc.collect()  # frees the model of the run before
        self._redaction = redaction_for(config)
        self._redact_output()
        self._built[LoadedModel] = load_model_and_data(
            Process(name, rank, config, snapshots, self._redaction),
            gpu_index=self._gpu_index,
            rendezvous=rendezvous,
            data_digest=data_digest,
            tokens=RunTokens(run, stores_tokens) if run else None,
            spread=functools.partial(self._spread, run),
        )

    def make_trainable_file(self) -> bytes:
        """Return the run's core.safetensors, which one replica computes for all. It is empty if the run needs none."""
        return self.loaded.make_trainable_file()

    def handshake(
        self,
        trainable_file: bytes = b"",
        by_row: bool = False,
        base_digests: Mapping[str, str] | None = None,
        self_checks: Mapping[str, str] | None = None,
    ) -> HandshakeReply:
        """Attach the trained parameters, run the self-check, and describe the replica (see `check_replica`)."""
        checked = check_replica(self.loaded, trainable_file, by_row, base_digests or {}, self_checks or {})
        self._built[CheckedReplica] = checked
        return replace(checked.reply, warnings=(*checked.reply.warnings, *self._warnings.take()))

    def join(self, header: Header, genesis: bytes, agreed: Agreed, floor: str = "") -> JoinReply:
        """Tie the replica to a ledger, and load the newest valid snapshot (see `JoinedReplica`)."""
        self._built[JoinedReplica] = JoinedReplica(self.checked, header, genesis, agreed, floor)
        return JoinReply(self.joined.replica.step, self._warnings.take())

    def go_back(self, agreed: Agreed, floor: str = "") -> bool:
        """Return to the newest valid snapshot after a rewind, or to step 0, and return whether that was possible."""
        return self.joined.go_back(agreed, floor)

    def position(self) -> Position:
        """Return the step of the weights, and the hash of the last commit that was applied."""
        return self.joined.position()

    def catch_up(self, commits: bytes) -> int:
        """Apply the commits that the weights lack, and return the weights' new step."""
        return self.joined.catch_up(commits)

    def work(self, request: bytes) -> bytes:
        """Apply the commits in a request, run its items, and return the reply (see `actors.protocol.wire`)."""
        return self.joined.work(request)

    def examples_of(self, step: int, part: int, extent: Extent | None) -> list[int]:
        """Return the numbers of a pass's training examples, from 1."""
        return self.joined.examples_of(step, part, extent)

    def report(self) -> ProcessReport:
        """Return the memory in use, and what is new since the last call: transfers, completions and warnings."""
        return self.joined.report()._replace(warnings=self._warnings.take())

    def _get[Built](self, kind: type[Built], request: str) -> Built:
        if kind not in self._built:
            raise RunError(f"The replica has got a request that needs `{request}` before it.")
        built: Built = self._built[kind]
        return built

    def _redact_output(self) -> None:
        """Keep hidden data out of what this process prints. Only the subclass for Ray must, as Ray collects output."""

    def _spread(self, run: str, config: RunConfig) -> Spread:
        """Return the function that tokenizes large data in parallel: in forks here, as tasks in the Ray subclass."""
        from zoray.data.parallel import in_processes

        return in_processes


@functools.cache
def _import_libraries() -> None:
    """Import torch and transformers with the garbage collector paused. A fork has them already."""
    gc.disable()
    try:
        import transformers.modeling_utils  # noqa: F401
    finally:
        gc.freeze()  # modules live as long as the process, so later collections can skip them
        atexit.register(gc.unfreeze)  # or Triton lists each of its objects as a leak at the exit
        gc.enable()


class _Warnings(logging.Handler):
    """Collects this process's warnings for the coordinator, because nobody would read them in its own log."""

    def __init__(self, lets_out: Callable[[str, str], bool]) -> None:
        super().__init__(logging.WARNING)
        self._lets_out = lets_out
        self._texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if self._lets_out(record.name, record.getMessage()):
            self._texts.append(record.getMessage())

    def take(self) -> tuple[str, ...]:
        """Return the warnings since the last call."""
        texts = tuple(self._texts)
        self._texts = []
        return texts
