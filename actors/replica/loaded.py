"""Loads the base model and the data into a replica's process."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from actors.replica.process import Process
from actors.transport.comparison import check_training_data
from actors.transport.link import Stage
from zoray.schema import RunConfig
from zoray.schema.replica_keys import EngineKeys, LoadCheckKeys
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.memory_plan import check_vllm_share
from zoray.system.devices import require_gpu

if TYPE_CHECKING:
    from zoray.data.base import Task
    from zoray.data.parallel import Spread
    from zoray.data.parts.with_run import RunTokens
    from zoray.inference.metrics import Metrics
    from zoray.step.loading.check import Reference

_FIRST_REPLICA = "r0"


@dataclass(frozen=True)
class LoadedModel:
    """The base model on its devices, without trained parameters, and the run's data.

    Attributes:
        make_memory: Factory of the weight store.
        metrics: What scores the model's answers, if the run has `task.metrics`.
        reference: The plain model's outputs, with which the loaded one is compared.
    """

    process: Process
    model: Any
    make_memory: Any
    task: Task[Any]
    metrics: Metrics | None
    reference: Reference

    def make_trainable_file(self) -> bytes:
        """Compute the run's core.safetensors: tensors that all replicas must share, such as calibrated bases."""
        from zoray.step.loading.load import make_trainable_file

        process = self.process
        with process.redaction.errors(), process.starting(self.model, Stage.TRAINABLE.value):
            return make_trainable_file(process.config, self.model, self.task, self.make_memory)


def load_model_and_data(
    process: Process,
    *,
    gpu_index: int | None,
    rendezvous: str | None,
    data_digest: str,
    tokens: RunTokens | None,
    spread: Callable[[RunConfig], Spread],
) -> LoadedModel:
    """Join the replica's other processes, and load the base model and the data.

    Args:
        gpu_index: Number of the process's GPU among the visible ones, if it sees those of other shards too.
        rendezvous: Address at which the processes of a sharded replica find each other.
        data_digest: Digest of the run's training data, or "" if the run has not begun.
        tokens: The cache of tokenized data that the run's machines share, if they share one.
        spread: Function that returns what tokenizes large data in parallel.

    Raises:
        ZorayError: The model, the data and the configuration do not fit each other, or there is too little memory.
    """
    import torch

    from zoray.data.load import check_tokens
    from zoray.data.preparation import Preparation
    from zoray.inference.metrics import metrics_of
    from zoray.model.weights.checks import check_lengths
    from zoray.model.weights.confined import with_confined_models
    from zoray.model.weights.download import downloading
    from zoray.model.weights.source import load_tokenizer
    from zoray.shards.process_group import join_process_group
    from zoray.step.loading.check import Reference
    from zoray.step.loading.load import load_placed
    from zoray.step.loading.row_memory import check_row_memory
    from zoray.step.loading.task import load_task

    config = process.config
    torch.set_num_threads(config.threads_per_replica)
    with process.explained("loading the model", loading=True), ExitStack() as background:
        if config.device == "cuda":
            require_gpu()  # before torch and NCCL fail in their own words
            check_vllm_share(EngineKeys.of(config))
        if gpu_index is not None:
            torch.cuda.set_device(gpu_index)
        if rendezvous is not None:
            join_process_group(
                rendezvous, process.rank, config.memory.shards, accelerator=memory_kind(config).uses_nccl
            )
        if config.sites:
            config = with_confined_models(config)
            process = replace(process, config=config)
        with process.reading_model():
            unneeded = memory_kind(config).unneeded_files
            wait_for_download = background.enter_context(downloading(config.model_keys, unneeded))
            tokenizer = load_tokenizer(config.model_keys)
        reference = Reference(LoadCheckKeys.of(config), tokenizer, config.device)
        preparation = Preparation(tokens, spread(config))
        read_task = functools.partial(load_task, config, tokenizer, preparation=preparation)
        # The first replica tokenizes for all, while the others load the model. A classifier needs its data first in
        # every replica, because the labels decide the size of its head.
        is_first = process.name == _FIRST_REPLICA or config.task.architecture == "classifier"
        with process.redaction.errors():
            task = read_task() if is_first else None
            if task is not None and data_digest:
                check_training_data(config, process.redaction.data_facts(task).digest, data_digest)
        if not data_digest:  # the run has not begun
            check_row_memory(config, task)
        labels: dict[str, Any] = {} if task is None else {"num_labels": task.num_labels, "id2label": task.id2label}
        with process.reading_model():
            wait_for_download()
            model, memory = load_placed(config, **labels, reference=reference)
        with process.redaction.errors():
            task = read_task() if task is None else task
        check_lengths(config.model_keys, model)
        with process.redaction.errors():
            check_tokens(task, model)
            metrics = metrics_of(config, task)
            if metrics and not data_digest:  # later, a function that fails must keep no replica from joining
                metrics.try_functions()
    return LoadedModel(process, model, memory, task, metrics, reference)
