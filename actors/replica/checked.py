"""Attaches the trained parameters to a loaded model, runs the self-check, and describes the replica."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from actors.replica.loaded import LoadedModel
from actors.transport.records import HandshakeReply
from zoray.ledger.header import Prepared
from zoray.run.identity import identify, ledger_header
from zoray.run.interim import has_interim_evaluations
from zoray.schema import RunConfig
from zoray.schema.rate_warnings import rate_warnings
from zoray.step.recipe import make_recipe
from zoray.step.step import Worker
from zoray.system.progress import expect_forwards

if TYPE_CHECKING:
    from zoray.model.replica import Replica
    from zoray.step.batches import Batches


@dataclass(frozen=True)
class CheckedReplica:
    """A replica at step 0 that has passed its self-check, and belongs to no ledger yet.

    Attributes:
        reply: Its description, from which the coordinator tells whether it has the model and the data of the others.
    """

    loaded: LoadedModel
    worker: Worker
    batches: Batches
    reply: HandshakeReply


def check_replica(
    loaded: LoadedModel,
    trainable_file: bytes,
    by_row: bool,
    base_digests: Mapping[str, str],
    self_checks: Mapping[str, str],
) -> CheckedReplica:
    """Attach the trained parameters, and compare the faster ways to run a pass with the plain one on the first batch.

    Args:
        trainable_file: The run's core.safetensors.
        by_row: Whether another replica has found that several directions can share a forward.
        base_digests: Digests of the base model that other replicas have computed, keyed by a cheaper checksum.
        self_checks: Results of earlier replicas' self-checks, for each kind of hardware and software.

    Raises:
        ZorayError: The model cannot run, or there is too little memory.
    """
    from zoray.model.weights.bnb import quantized_layers
    from zoray.model.weights.bnb_layers import count_weights
    from zoray.model.weights.digests import base_checksum
    from zoray.step.loading.load import make_batches, make_replica
    from zoray.step.trainables.head_start import recorded_start

    process = loaded.process
    config = process.config
    redaction = process.redaction
    task = loaded.task
    metrics = loaded.metrics
    with process.explained("loading the model", loading=True), process.reading_model():
        replica = make_replica(config, loaded.model, trainable_file, task.objective, loaded.make_memory)
        batches = make_batches(config, task, replica.model, config.device)
    replica.probers.known_by_row = by_row or None
    worker = Worker(make_recipe(config), replica, batches)
    with redaction.errors(), process.starting(loaded.model, "running the self-check"):
        prepared, self_check = _check(config, worker, self_checks)
        facts = redaction.data_facts(task)
    reasons = replica.self_check.reasons if replica.self_check else ()
    replica.memory.free_copies()
    checksum = "" if replica.memory.runs_jointly else base_checksum(replica.model)
    identity = identify(replica, facts.digest, config, base_digests.get(checksum))
    with process.starting(loaded.model, "checking the loaded model"):
        expect_forwards(2)
        loaded.reference.check(replica)  # last, so that it covers all that has touched the weights
    prepared |= recorded_start(config, replica.model)
    weights = count_weights(replica.model)
    also_trained = task.count_also_trained()
    of_run = [*rate_warnings(config), *facts.warnings, *redaction.caveats()]
    of_data = redaction.data_warnings([*task.warnings, *(metrics.warnings if metrics else ()), *reasons])
    eval_digest = facts.eval_digest
    if metrics:
        eval_digest = hashlib.sha256(f"{eval_digest} {metrics.identity}".encode()).hexdigest()[:16]
    eval_tokens = task.eval_tokens + (metrics.tokens if metrics else 0)
    reply = HandshakeReply(
        identity=identity,
        header=ledger_header(config, identity, task, trainable_file, prepared | facts.header),
        weights=weights,
        trainable=replica.layout.numel,
        eval_batches=task.eval_batches,
        tokens_per_example=facts.tokens_per_example,
        warnings=(*of_run, *of_data),
        host=os.uname().nodename,
        pids=(os.getpid(),),
        eval_digest=eval_digest,
        rows=facts.rows,
        base_checksum=checksum,
        is_quantized=bool(quantized_layers(replica.model)),
        swept=tuple(map(int, worker.swept)),
        self_check=self_check,
        platform=_platform(config, replica),
        runs_jointly=replica.memory.runs_jointly,
        also_trained=also_trained,
        eval_tokens=eval_tokens if has_interim_evaluations(config) else 0,
    )
    return CheckedReplica(loaded, worker, batches, reply)


def _platform(config: RunConfig, replica: Replica) -> str:
    """Return a digest of all that the bits of a replica's passes depend on. It is empty if its shards differ."""
    from zoray.model.forward.self_check.findings import process_platform

    kernels = [kernel.value for kernel, fault in replica.gpu_path.faults.items() if not fault]
    settings = repr([config.memory, config.gradient_checkpointing, config.threads_per_replica, kernels])
    own = process_platform(replica.model, config.device, settings)
    are_alike = set(replica.memory.from_all(own)) == {own}
    return hashlib.sha256(own.encode()).hexdigest()[:16] if are_alike else ""


def _check(config: RunConfig, worker: Worker, recorded: Mapping[str, str]) -> tuple[Prepared, tuple[str, str] | None]:
    """Run the self-check, or only confirm its result if `recorded` has one for this platform.

    Returns:
        The entries for the ledger's header, and, after a whole self-check, the platform with the JSON of its findings.
    """
    from zoray.model.forward.self_check.findings import Findings, platform_key

    if config.sites or config.privacy:  # a replica with hidden data trusts no other replica's self-check
        return worker.prepare(), None
    replica = worker.replica
    settings = repr([config.memory, config.gradient_checkpointing, replica.objective.identity])
    platform = platform_key(replica.model, replica.memory, config.device, settings)
    replica.probers.recorded_findings = Findings.read(recorded.get(platform, ""))
    prepared = worker.prepare()
    found = replica.probers.new_findings
    return prepared, (platform, found.model_dump_json()) if found else None
