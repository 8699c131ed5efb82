"""The process of a replica: loads the model and the data, and runs what the coordinator asks for.

A new replica is called in this order: `load`, `make_trainable_file` (only one replica of a new run), `handshake`,
`join`, `catch_up`, and then `work` for each assignment.

Torch and all that needs it are imported only when a model is loaded, because the coordinator imports this module too.
"""

from __future__ import annotations

import functools
import gc
import hashlib
import logging
import os
import resource
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import psutil

from actors.protocol.assign import AT_STOP
from actors.protocol.messages import DigestValue, Failed, Item, Payload, Reply
from actors.protocol.wire import decode_request, encode_replies, encode_reply, extent_of, items_of, missing_commits
from actors.replica.redaction import Redaction, redaction_for
from actors.replica.transfer_meter import TransferMeter
from actors.replica.yielding import Yielding
from actors.transport.base import EVALUATING, Stage
from actors.transport.comparison import check_training_data, is_here
from actors.transport.records import (
    GATHERED,
    NO_RESULTS,
    HandshakeReply,
    JoinReply,
    Position,
    ProcessReport,
    Transfers,
)
from zoray.errors import EngineEnded, ResourceError, RunError
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.header import Header, Prepared
from zoray.run.identity import check_optimizer, identify, ledger_header
from zoray.run.interim import has_interim_evaluations
from zoray.run.retention import kept_by_replica
from zoray.schema import RunConfig
from zoray.schema.replica_keys import EngineKeys, LoadCheckKeys
from zoray.step.engines import make_engine
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.memory_plan import check_vllm_share, shortage_error
from zoray.step.pacing.pace import Extent
from zoray.step.recipe import make_recipe
from zoray.step.records import Kind, PassResult
from zoray.step.step import Worker
from zoray.system import pulse
from zoray.system.devices import out_of_memory, require_gpu
from zoray.system.progress import expect_forwards
from zoray.user_code.copies import keep_code

if TYPE_CHECKING:
    from actors.replica.first_weights import FirstWeights
    from zoray.data.parallel import Spread
    from zoray.model.replica import Replica
    from zoray.run.snapshot import Agreed, Uploads
    from zoray.step.batches import Batches

_FIRST_REPLICA = "r0"

_LOOK_TIMEOUT = 10.0
"""Seconds to find out which files a machine has."""


class ReplicaActor:
    """One process of a replica: the whole replica, or one shard. `actors.transport.records` lists its requests.

    The processes of a sharded replica get the same requests in the same order, because they run forwards together.
    Those of ZeRO-3 differ only in which passes and eval batches they run, and those of a pipeline not at all.
    """

    def __init__(self) -> None:
        self._gpu_index: int | None = None
        self._redaction = Redaction()
        self._warnings = _Warnings(lambda logger, text: self._redaction.lets_out(logger, text))
        logging.getLogger("zoray").addHandler(self._warnings)
        self._unload()

    def _unload(self) -> None:
        """Drop all that refers to the model."""
        self.replica: Replica | None = None
        self._worker: Worker | None = None
        self._batches: Batches | None = None
        self._uploads: Uploads | None = None
        self._first_weights: FirstWeights | None = None
        self._model: Any = None
        self._reference: Any = None
        self._meter = TransferMeter()

    @property
    def worker(self) -> Worker:
        """Return what runs the passes. `handshake` makes it."""
        assert self._worker is not None
        return self._worker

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
        import torch

        from zoray.data.load import check_tokens, load_task
        from zoray.data.parts.with_run import RunTokens
        from zoray.data.preparation import Preparation
        from zoray.model.weights.checks import check_lengths
        from zoray.model.weights.confined import with_confined_models
        from zoray.model.weights.download import downloading
        from zoray.model.weights.own_blocks import why_no_cuts
        from zoray.model.weights.source import load_tokenizer
        from zoray.shards.process_group import join_process_group
        from zoray.step.loading.check import Reference
        from zoray.step.loading.load import load_placed
        from zoray.step.loading.row_memory import check_row_memory

        self._unload()
        gc.collect()  # frees the model of the run before
        self.name = name
        self.config = config
        self._redaction = redaction_for(config)
        self._redact_output()
        self._snapshots = snapshots
        shards = config.memory.shards
        self._who = f"replica {name}" + (f", process {rank} of {shards}" if shards > 1 else "")
        torch.set_num_threads(config.threads_per_replica)
        with self._explained("loading the model", loading=True), ExitStack() as background:
            if config.device == "cuda":
                require_gpu()  # before torch and NCCL fail in their own words
                check_vllm_share(EngineKeys.of(config))
            if self._gpu_index is not None:
                torch.cuda.set_device(self._gpu_index)
            if rendezvous is not None:
                join_process_group(rendezvous, rank, shards, accelerator=memory_kind(config).uses_nccl)
            if config.sites:
                config = self.config = with_confined_models(config)
            with self._reading_model():
                unneeded = memory_kind(config).unneeded_files
                wait_for_download = background.enter_context(downloading(config.model_keys, unneeded))
                tokenizer = load_tokenizer(config.model_keys)
            self._reference = Reference(LoadCheckKeys.of(config), tokenizer, config.device)
            preparation = Preparation(RunTokens(run, stores_tokens) if run else None, self._spread(run))
            open_task = functools.partial(load_task, config, tokenizer, preparation=preparation)
            # The first replica tokenizes for all, while the others load the model. A classifier needs its data first in
            # every replica, because the labels decide the size of its head.
            is_first = name == _FIRST_REPLICA or config.task.architecture == "classifier"
            with self._redaction.errors():
                task = open_task() if is_first else None
                if task is not None and data_digest:
                    check_training_data(config, self._redaction.data_facts(task).digest, data_digest)
            if not data_digest:  # the run has not begun
                check_row_memory(config, task)
            labels: dict[str, Any] = {} if task is None else {"num_labels": task.num_labels, "id2label": task.id2label}
            with self._reading_model():
                wait_for_download()
                model, memory = load_placed(config, **labels, reference=self._reference)
            with self._redaction.errors():
                self.task = open_task() if task is None else task
            check_lengths(config.model_keys, model)
            with self._redaction.errors():
                check_tokens(self.task, model)
            self._model = model
            self._make_memory = memory
            if not config.memory.rules.is_whole:
                self._meter = TransferMeter(Transfers(config.memory.kind, can_be_cut=why_no_cuts(model) is None))

    def make_trainable_file(self) -> bytes:
        """Compute the run's core.safetensors: tensors that all replicas must share, such as calibrated bases.

        It is empty if the run's `trainable` needs no such file.
        """
        from zoray.step.loading.load import make_trainable_file

        with self._redaction.errors(), self._starting(Stage.TRAINABLE.value):
            return make_trainable_file(self.config, self._model, self.task, self._make_memory)

    def handshake(
        self,
        trainable_file: bytes = b"",
        by_row: bool = False,
        base_digests: Mapping[str, str] | None = None,
        self_checks: Mapping[str, str] | None = None,
    ) -> HandshakeReply:
        """Attach the trained parameters, run the self-check on the first batch, and describe the replica.

        The self-check compares the faster ways to run a pass with the plain one. From the reply, the coordinator tells
        whether this replica has the same model and data as the others.

        Args:
            trainable_file: The run's result of `make_trainable_file`.
            by_row: Whether another replica has found that several directions can share a forward.
            base_digests: Digests of the base model that other replicas have computed, keyed by a cheaper checksum.
            self_checks: Results of earlier replicas' self-checks, for each kind of hardware and software.

        Raises:
            ZorayError: The model cannot run, or there is too little memory.
        """
        from zoray.model.replica import base_checksum
        from zoray.model.weights.bnb import quantized_layers
        from zoray.model.weights.bnb_layers import count_weights
        from zoray.step.loading.load import make_batches, make_replica
        from zoray.step.trainables.head_start import recorded_start

        with self._explained("loading the model", loading=True), self._reading_model():
            replica = make_replica(self.config, self._model, trainable_file, self.task.objective, self._make_memory)
            self._batches = make_batches(self.config, self.task, replica.model, self.config.device)
        self.replica = replica
        self.replica.known_by_row = by_row or None
        self._worker = Worker(make_recipe(self.config), self.replica, self._batches)
        with self._redaction.errors(), self._starting("running the self-check"):
            prepared, self_check = self._check(self_checks or {})
            facts = self._redaction.data_facts(self.task)
        reasons = self.replica.self_check.reasons if self.replica.self_check else ()
        self.replica.memory.free_copies()
        checksum = "" if replica.memory.runs_jointly else base_checksum(replica.model)
        identity = identify(self.replica, facts.digest, self.config, (base_digests or {}).get(checksum))
        with self._starting("checking the loaded model"):
            expect_forwards(2)
            self._reference.check(self.replica)  # last, so that it covers all that has touched the weights
        prepared |= recorded_start(self.config, replica.model)
        weights = count_weights(self.replica.model)
        also_trained = self.task.count_also_trained()
        of_run = [*self.config.recipe_rules.warnings(self.config), *facts.warnings, *self._redaction.caveats()]
        of_data = self._redaction.data_warnings([*self.task.warnings, *reasons])
        return HandshakeReply(
            identity=identity,
            header=ledger_header(self.config, identity, self.task, trainable_file, prepared | facts.header),
            weights=weights,
            trainable=self.replica.layout.numel,
            eval_batches=self.task.eval_batches,
            tokens_per_example=facts.tokens_per_example,
            warnings=(*of_run, *of_data, *self._warnings.take()),
            host=os.uname().nodename,
            pids=(os.getpid(),),
            eval_digest=facts.eval_digest,
            rows=facts.rows,
            base_checksum=checksum,
            is_quantized=bool(quantized_layers(self.replica.model)),
            swept=tuple(map(int, self.worker.swept)),
            self_check=self_check,
            platform=self._platform(),
            runs_jointly=replica.memory.runs_jointly,
            also_trained=also_trained,
            eval_tokens=self.task.eval_tokens if has_interim_evaluations(self.config) else 0,
        )

    @property
    def _may_compile(self) -> bool:
        return self.config.compiled and self.config.memory.rules.is_whole

    def _platform(self) -> str:
        """Return `HandshakeReply.platform`. Unlike shards have none, nor has a process that may stop compiling."""
        from zoray.model.forward.self_check.findings import process_platform

        config = self.config
        replica = self.worker.replica
        settings = repr([config.memory, config.gradient_checkpointing, config.threads_per_replica])
        own = process_platform(replica.model, config.device, settings)
        are_alike = set(replica.memory.from_all(own)) == {own}
        return hashlib.sha256(own.encode()).hexdigest()[:16] if are_alike and not self._may_compile else ""

    def _check(self, recorded: Mapping[str, str]) -> tuple[Prepared, tuple[str, str] | None]:
        """Run the self-check, or only confirm its result if `recorded` has one for this platform.

        Returns:
            The entries for the ledger's header, and the value of `HandshakeReply.self_check`.
        """
        from zoray.model.forward.self_check.findings import Findings, platform_key

        config = self.config
        if config.sites or config.privacy:  # a replica with hidden data trusts no other replica's self-check
            return self.worker.prepare(), None
        replica = self.worker.replica
        settings = repr([config.memory, config.gradient_checkpointing, replica.objective.identity])
        platform = platform_key(replica.model, replica.memory, config.device, settings)
        replica.recorded_findings = Findings.read(recorded.get(platform, ""))
        prepared = self.worker.prepare()
        return prepared, (platform, replica.new_findings.model_dump_json()) if replica.new_findings else None

    def join(self, header: Header, genesis: bytes, agreed: Agreed, floor: str = "") -> JoinReply:
        """Adopt the settings in the ledger's header, and load the newest valid snapshot, if there is one.

        Args:
            genesis: Hash of the header, of 32 bytes.
            agreed: The digests that the run has recorded for its steps. A snapshot is valid if it matches one.
            floor: If the ledger is compacted, the path or URI of the snapshots that replace its deleted commits.
        """
        from actors.replica.first_weights import FirstWeights
        from zoray.run.snapshot import Uploads
        from zoray.shards.blocks import transformer_blocks

        assert self.replica is not None
        with self._redaction.errors(), self._starting("running the self-check"):
            self.replica.adopt_self_check(header)
        check_optimizer(header, self.replica, self._who)
        self.worker.follow(header)
        blocks = [] if self._may_compile else transformer_blocks(self._model)  # compiled code cannot pause halfway
        for block in blocks or [self._model]:
            block.register_forward_pre_hook(lambda *_: pulse.advance())
        self._yielding = Yielding(genesis, blocks or [self._model], make_engine(self.config).processes())
        self._uploads = Uploads(self._snapshots, self.replica, kept_by_replica(self.config), self.config.compact)
        self._genesis = genesis
        # Generation, a privacy budget and a user's own stages may keep state that no snapshot has.
        has_own_stage = any(":" in str(key) for key in (self.config.optimizer, self.config.loss, self.config.estimator))
        if self.config.minimizes_loss and not (self.config.privacy or has_own_stage):
            self._first_weights = FirstWeights(self.replica)
        self._head = self._load_snapshot(agreed, floor) or genesis
        return JoinReply(self.replica.step, self._warnings.take())

    def go_back(self, agreed: Agreed, floor: str = "") -> bool:
        """Return to the newest valid snapshot after a rewind, or to step 0, and return whether that was possible.

        The arguments are those of `join`.
        """
        if self._first_weights is None or self._uploads is None or not self._uploads.is_idle():
            return False
        head = self._load_snapshot(agreed, floor)
        if head is None and (floor or not self._first_weights.restore()):
            return False
        self._head = head or self._genesis
        return True

    def _load_snapshot(self, agreed: Agreed, floor: str) -> bytes | None:
        """Load the newest valid snapshot, and return the hash of its last commit, or None if there is none."""
        from zoray.run.snapshot import load_newest

        replica = self.worker.replica
        return load_newest(self._snapshots, replica, agreed) or (load_newest(floor, replica, agreed) if floor else None)

    def position(self) -> Position:
        """Return the step of the weights, and the hash of the last commit that was applied."""
        return Position(self.worker.replica.step, self._head)

    def catch_up(self, commits: bytes) -> int:
        """Apply the commits that the weights lack, each checked against the hash chain. Return the weights' new step.

        Raises:
            LedgerError: A commit is damaged, or does not follow the one before.
        """
        assert self.replica is not None
        missing = list(missing_commits(commits, self.replica.step, self._head))
        if missing:
            self.replica.apply(missing)
            self._head = missing[-1].hash
        return self.replica.step

    def work(self, request: bytes) -> bytes:
        """Apply the commits in a request, run its items, and return the reply (see `actors.protocol.wire`).

        An item's error is returned as a reply too: the coordinator gives the item to others, or ends the run.

        Raises:
            ResourceError: This replica cannot go on.
        """
        from zoray.shards.process_group import peer_failed

        item, commits = decode_request(request)
        assert self.replica is not None
        try:
            with self._explained(str(item)), self._yielding.during(item.kind):
                started = time.perf_counter()
                step = self.catch_up(commits)
                applied = time.perf_counter() - started
                if not item.needed_step(self.config.delay) <= step <= item.step:
                    raise RunError(f"the replica is at step {step}, and the item belongs to step {item.step}")
                items = items_of(request)
                memory = self.replica.memory
                with self._meter.timing(memory) if item.kind is Kind.PASS else nullcontext():
                    payloads = self._run_items(items, applied, extent_of(request))
                if not memory.has_results:
                    return NO_RESULTS
                if memory.runs_jointly:
                    payloads = [_in_processes(payload, memory.size) for payload in payloads]
                return encode_replies([Reply(self.name, *pair) for pair in zip(items, payloads, strict=True)])
        except Exception as error:
            logging.getLogger(__name__).exception("%s", item)
            # These errors are the replica's and not the item's. They end the replica, and another one runs the item.
            engine_ended = isinstance(error, EngineEnded)
            gpu_failed = type(error).__name__ == "AcceleratorError"  # from then on, this process can use none
            if engine_ended or gpu_failed or self.replica.incomplete_update or peer_failed(error.__cause__ or error):
                with self._redaction.errors():
                    raise
            return encode_reply(Failed.of(self.name, item, self._redaction.error(error)))

    def examples_of(self, step: int, part: int, extent: Extent | None) -> list[int]:
        """Return the numbers of a pass's training examples, from 1. Hidden data have none, nor has a linear probe."""
        from zoray.model.forward.batch import Divisible

        if self.config.hides_data or self.config.trainable_rule.is_linear_probe:
            return []
        try:
            batches = self.worker.recipe.plan.at(extent).batches(self.task, step, part)
        except Exception:  # the pass itself reports it
            return []
        ids = (batch.ids.reshape(len(batch.ids), -1)[:, 0] for batch in batches if isinstance(batch, Divisible))
        return sorted({int(index) + 1 for own in ids for index in own})

    def report(self) -> ProcessReport:
        """Return the memory in use, and what is new since the last call: transfers, completions and warnings."""
        completions = self.task.objective.report() if self.replica and self.replica.memory.has_results else None
        if completions is not None:
            completions = self._redaction.completions(completions)
        sizes = self._memory()
        transfers = None
        if self.replica is not None:
            if self.replica.memory.gathered_bytes:
                sizes[GATHERED] = self._meter.take_gathered(self.replica.memory)
            transfers = self._redaction.transfers(self._meter.take(self.replica.memory))
        return ProcessReport(self._redaction.memory(sizes), completions, self._warnings.take(), transfers)

    def _redact_output(self) -> None:
        """Keep hidden data out of what this process prints. Only the subclass for Ray must, as Ray collects output."""

    def _spread(self, run: str) -> Spread:
        """Return the function that tokenizes large data in parallel: in forks here, as tasks in the Ray subclass."""
        from zoray.data.parallel import in_processes

        return in_processes

    def _memory(self) -> dict[str, int]:
        """Return the bytes that this process uses: `resident` now, `peak` so far, and `reserved` on a GPU."""
        unit = 1 if sys.platform == "darwin" else 1024  # macOS counts bytes, and Linux KiB
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
        sizes = {"resident": psutil.Process().memory_info().rss, "peak": peak}
        if self.config.device == "cuda":
            import torch

            sizes["reserved"] = torch.cuda.memory_reserved()
        return sizes

    def _run_items(self, items: list[Item], apply_seconds: float, extent: Extent | None) -> list[Payload]:
        """Run items of one kind and step, in one sweep over the weights if they can share it."""
        from actors.replica.block_progress import block_progress

        replica = self.worker.replica
        kind, step, _ = items[0]
        works = [functools.partial(self._run_item, item, apply_seconds / len(items), extent) for item in items]
        if kind not in self.worker.swept:
            return [work() for work in works]
        started = time.perf_counter()
        with replica.predicted(step) if kind is Kind.PASS else block_progress(self._model, EVALUATING):
            expect_forwards(len(works))
            payloads = self.worker.sweep(kind, works)
        passes = [payload for payload in payloads if isinstance(payload, PassResult)]
        # The passes of a sweep interleave, so each one's time includes the others'. Split the total evenly instead.
        seconds = time.perf_counter() - started + apply_seconds - sum(result.apply_seconds for result in passes)
        return [replace(result, probe_seconds=max(0.0, seconds) / len(passes)) for result in passes] or payloads

    def _run_item(self, item: Item, apply_seconds: float, extent: Extent | None = None) -> Payload:
        from zoray.model.forward.batch import forced_splits

        assert self.replica is not None
        pulse.advance()
        if item.kind is Kind.PASS:
            started = time.perf_counter()
            splits = forced_splits()
            self.task.objective.take_statistics()  # drops those of evaluations
            result = self.worker.run_pass(item.step, item.part, extent)
            result = replace(result, statistics=self._redaction.statistics(self.task.objective.take_statistics()))
            if forced_splits() != splits and not self.config.privacy:  # it would tell of the examples' lengths
                result = replace(result, is_split=True)
            self._redaction.pad_duration(item.step, time.perf_counter() - started)
            seconds = time.perf_counter() - started
            deferred = min(seconds, self.replica.memory.take_deferred_seconds())
            return replace(result, apply_seconds=apply_seconds + deferred, probe_seconds=seconds - deferred)
        if item.kind is Kind.EVAL:
            return self._redaction.evaluation(self._evaluate, item.part, self.task.eval_batches)
        is_last = extent.size == 0 if extent else item.step >= self.config.max_steps
        if item.kind is Kind.SNAPSHOT:
            assert self._uploads is not None
            return DigestValue(self._uploads.save(is_last))
        if is_last and self._uploads is not None:
            self._uploads.finish()
        if is_last or item.part == AT_STOP:
            self._redaction.clean_up()
        return DigestValue(self.replica.digest())

    def _evaluate(self, number: int) -> Evaluation:
        assert self._batches is not None
        return self.worker.evaluate(self._batches.of_evaluation(number))

    @contextmanager
    def _reading_model(self) -> Iterator[None]:
        """At a site, redact the errors of loading the model.

        The run chooses the model's path, not the site. So an error could quote one of the site's private files.
        """
        from zoray.shards.process_group import peer_failed

        try:
            yield
        except Exception as error:
            cause = error.__cause__ or error
            if not self.config.sites or isinstance(error, ResourceError) or out_of_memory(cause) or peer_failed(cause):
                raise
            raise self._redaction.error(error) from None

    @contextmanager
    def _starting(self, doing: str) -> Iterator[None]:
        """Report the progress of a start-up phase that runs the model, and add advice to its errors."""
        from actors.replica.block_progress import block_progress

        with self._explained(doing), block_progress(self._model, doing):
            yield

    @contextmanager
    def _explained(self, doing: str, loading: bool = False) -> Iterator[None]:
        """Turn out-of-memory errors, and the death of another shard, into errors with advice."""
        from zoray.shards.process_group import peer_failed

        try:
            yield
        except Exception as error:
            cause = error.__cause__ or error  # the error around it may blame the model, or a function of the user
            if out_of_memory(cause):
                who = f"{self._who}, {doing}"
                raise shortage_error(cause, self.config, who, loading=loading) from cause
            if self.config.memory.shards > 1 and peer_failed(cause):
                what = f"{self._who} has lost the others: {cause}"
                advice = "the log of the one that died says why"
                raise ResourceError(what, where="memory", advice=advice) from cause
            raise


def _in_processes(payload: Payload, processes: int) -> Payload:
    """Return a pass's result with the times of all processes that ran it together. A run adds up those of each."""
    if not isinstance(payload, PassResult):
        return payload
    applying = processes * payload.apply_seconds
    return replace(payload, apply_seconds=applying, probe_seconds=processes * payload.probe_seconds)


@functools.cache
def _import_libraries() -> None:
    """Import torch and transformers with the garbage collector paused. A fork has them already."""
    gc.disable()
    try:
        import transformers.modeling_utils  # noqa: F401
    finally:
        gc.freeze()  # modules live as long as the process, so later collections can skip them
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
