"""A replica that follows a ledger: it applies the commits, and runs passes, evaluations, snapshots and digests."""

from __future__ import annotations

import functools
import logging
import resource
import sys
import time
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

import psutil

from actors.protocol.assign import AT_STOP
from actors.protocol.messages import DigestValue, Failed, Item, Payload, Reply
from actors.protocol.wire import decode_request, encode_replies, encode_reply, extent_of, items_of, missing_commits
from actors.replica.checked import CheckedReplica
from actors.replica.transfer_meter import TransferMeter
from actors.replica.yielding import Yielding
from actors.transport.link import EVALUATING
from actors.transport.records import GATHERED, NO_RESULTS, Position, ProcessReport, Transfers
from zoray.errors import EngineEnded, RunError
from zoray.ledger.evaluation import Evaluation
from zoray.ledger.header import Header
from zoray.run.identity import check_optimizer
from zoray.run.retention import kept_by_replica
from zoray.schema import RunConfig
from zoray.schema.plan import Extent
from zoray.step.engines import make_engine
from zoray.step.plan import pass_batches
from zoray.step.records import Kind, PassResult
from zoray.system import pulse
from zoray.system.progress import expect_forwards

if TYPE_CHECKING:
    from zoray.run.snapshot import Agreed


class JoinedReplica:
    """Adopts the settings in a ledger's header, and begins at the newest valid snapshot, if there is one.

    The processes of a sharded replica get the same calls in the same order, because they run forwards together. Those
    of ZeRO-3 differ only in which passes and eval batches they run, and those of a pipeline not at all.

    Args:
        genesis: Hash of the header, of 32 bytes.
        agreed: The digests that the run has recorded for its steps. A snapshot is valid if it matches one.
        floor: If the ledger is compacted, the path or URI of the snapshots that replace its deleted commits.
    """

    def __init__(self, checked: CheckedReplica, header: Header, genesis: bytes, agreed: Agreed, floor: str) -> None:
        from actors.replica.first_weights import FirstWeights
        from zoray.run.snapshot import Uploads
        from zoray.shards.blocks import transformer_blocks

        process = checked.loaded.process
        config = process.config
        self.name = process.name
        self.config = config
        self.task = checked.loaded.task
        self.worker = checked.worker
        self.replica = checked.worker.replica
        self._process = process
        self._redaction = process.redaction
        self._model = checked.loaded.model
        self._batches = checked.batches
        self._metrics = checked.loaded.metrics
        self._header = header
        with process.redaction.errors(), process.starting(self._model, "running the self-check"):
            self.replica.adopt_self_check(header)
        check_optimizer(header, self.replica, process.who)
        self.worker.follow(header)
        blocks = transformer_blocks(self._model) or [self._model]
        for block in blocks:
            block.register_forward_pre_hook(lambda *_: pulse.advance())
        self._yielding = Yielding(genesis, blocks, make_engine(config).processes())
        self._uploads = Uploads(process.snapshots, self.replica, kept_by_replica(config), config.compact)
        self._meter = _meter_of(config, self._model)
        self._genesis = genesis
        self._first_weights = FirstWeights(self.replica) if _can_go_back(config) else None
        self._head = self._load_snapshot(agreed, floor) or genesis
        if self.replica.gpu_path.graphs.is_on:
            with process.redaction.errors(), process.starting(self._model, "capturing CUDA graphs"):
                self.worker.rehearse(range(self.replica.step, config.max_steps))

    def go_back(self, agreed: Agreed, floor: str = "") -> bool:
        """Return to the newest valid snapshot after a rewind, or to step 0, and return whether that was possible."""
        if self._first_weights is None or not self._uploads.is_idle():
            return False
        head = self._load_snapshot(agreed, floor)
        if head is None and (floor or not self._first_weights.restore()):
            return False
        self._head = head or self._genesis
        return True

    def _load_snapshot(self, agreed: Agreed, floor: str) -> bytes | None:
        """Load the newest valid snapshot, and return the hash of its last commit, or None if there is none."""
        from zoray.run.snapshot import load_newest

        replica = self.replica
        return load_newest(self._process.snapshots, replica, agreed) or (
            load_newest(floor, replica, agreed) if floor else None
        )

    def position(self) -> Position:
        """Return the step of the weights, and the hash of the last commit that was applied."""
        return Position(self.replica.step, self._head)

    def catch_up(self, commits: bytes) -> int:
        """Apply the commits that the weights lack, each checked against the hash chain. Return the weights' new step.

        Raises:
            LedgerError: A commit is damaged, or does not follow the one before.
        """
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
        try:
            with self._process.explained(str(item)), self._yielding.during(item.kind):
                started = time.perf_counter()
                step = self.catch_up(commits)
                applied = time.perf_counter() - started
                if not item.needed_step(self.config.delay) <= step <= item.step:
                    raise RunError(f"the replica is at step {step}, and the item belongs to step {item.step}")
                items = items_of(request)
                memory = self.replica.memory
                with self._meter.timing(memory) if item.kind is Kind.PASS else nullcontext():
                    payloads = self.run_items(items, applied, extent_of(request))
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
            batches = pass_batches(self.worker.recipe.plan.at(extent), self.task, self.config.seed, step, part)
        except Exception:  # the pass itself reports it
            return []
        ids = (batch.ids.reshape(len(batch.ids), -1)[:, 0] for batch in batches if isinstance(batch, Divisible))
        return sorted({int(index) + 1 for own in ids for index in own})

    def report(self) -> ProcessReport:
        """Return the memory in use, and what is new since the last call: transfers and completions."""
        completions = self.task.objective.report() if self.replica.memory.has_results else None
        if completions is not None:
            completions = self._redaction.completions(completions)
        sizes = self._memory()
        if self.replica.memory.gathered_bytes:
            sizes[GATHERED] = self._meter.take_gathered(self.replica.memory)
        transfers = self._redaction.transfers(self._meter.take(self.replica.memory))
        return ProcessReport(self._redaction.memory(sizes), completions, (), transfers)

    def _memory(self) -> dict[str, int]:
        """Return the bytes that this process uses: `resident` now, `peak` so far, and `reserved` on a GPU."""
        unit = 1 if sys.platform == "darwin" else 1024  # macOS counts bytes, and Linux KiB
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
        sizes = {"resident": psutil.Process().memory_info().rss, "peak": peak}
        if self.config.device == "cuda":
            import torch

            sizes["reserved"] = torch.cuda.memory_reserved()
        return sizes

    def run_items(self, items: list[Item], apply_seconds: float, extent: Extent | None) -> list[Payload]:
        """Run items of one kind and step. An evaluation also gets the scores of `task.metrics`."""
        payloads = self._sweep(items, apply_seconds, extent)
        if items[0].kind is not Kind.EVAL or self._metrics is None:
            return payloads
        batches = [self._redaction.batches_of(item.part, self.task.eval_batches) for item in items]
        scores = self._metrics.score(self.replica, self._header, self.config.device, batches)
        return [replace(cast(Evaluation, one), metrics=sums) for one, sums in zip(payloads, scores, strict=True)]

    def _sweep(self, items: list[Item], apply_seconds: float, extent: Extent | None) -> list[Payload]:
        """Run items of one kind and step, in one sweep over the weights if they can share it."""
        from actors.replica.block_progress import block_progress

        replica = self.replica
        kind, step, _ = items[0]
        works = [functools.partial(self.run_item, item, apply_seconds / len(items), extent) for item in items]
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

    def run_item(self, item: Item, apply_seconds: float, extent: Extent | None = None) -> Payload:
        """Run one pass, eval batch, snapshot or digest. `apply_seconds` is its share of the time of the commits."""
        from zoray.model.forward.batch import forced_splits

        pulse.advance()
        self._yielding.pause()  # a replay calls none of the blocks' hooks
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
            return DigestValue(self._uploads.save(is_last))
        if is_last:
            self._uploads.finish()
        if is_last or item.part == AT_STOP:
            self._redaction.clean_up()
        return DigestValue(self.replica.digest())

    def _evaluate(self, number: int) -> Evaluation:
        return self.worker.evaluate(self._batches.of_evaluation(number))


def _can_go_back(config: RunConfig) -> bool:
    """Return whether a snapshot has all state. Generation, a privacy budget and a user's own stages may keep more."""
    has_own_stage = any(":" in str(key) for key in (config.optimizer, config.loss, config.estimator))
    return config.minimizes_loss and not (config.privacy or has_own_stage)


def _meter_of(config: RunConfig, model: Any) -> TransferMeter:
    from zoray.model.weights.own_blocks import why_no_cuts

    if config.memory.rules.is_whole:
        return TransferMeter()
    return TransferMeter(Transfers(config.memory.kind, can_be_cut=why_no_cuts(model) is None))


def _in_processes(payload: Payload, processes: int) -> Payload:
    """Return a pass's result with the times of all processes that ran it together. A run adds up those of each."""
    if not isinstance(payload, PassResult):
        return payload
    applying = processes * payload.apply_seconds
    return replace(payload, apply_seconds=applying, probe_seconds=processes * payload.probe_seconds)
