"""What is checked before a run starts, because it would otherwise fail a minute later."""

from __future__ import annotations

import logging
import multiprocessing
import os
import re
import socket
import sys
from collections.abc import Callable
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor
from importlib.util import find_spec

from launch.policy import policy_of
from launch.runtime.volume import Storage
from zoray.errors import ConfigError, ModelError, ResourceError
from zoray.model.weights.heads import default_names
from zoray.schema import RunConfig
from zoray.schema.prompt import columns
from zoray.schema.section import listed
from zoray.schema.tasks.base import PromptTask
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import CausalLMTask, ClassificationTask, GenerationTask, LabelWordsTask
from zoray.step.loading.dry_run import dry_run, why_no_dry_run
from zoray.step.loading.kinds import memory_kind
from zoray.step.loading.memory_plan import least_host_bytes, needs
from zoray.step.loading.shapes import Shapes, quick_shapes, small_shapes
from zoray.system import files as stores
from zoray.system.devices import free_host_bytes
from zoray.user_code.functions import import_function, is_model
from zoray.user_code.judges import JudgeProcess
from zoray.user_code.rewards import RewardProcess
from zoray.user_code.tools import ToolProcesses


def check_inputs(config: RunConfig) -> None:
    """Look for the model and the data, read the first rows, and import the user's functions.

    A model that takes long to download or to load also gets a dry run, if this machine can make one.

    Raises:
        ModelError, DataError, ConfigError: One of them is missing or does not fit the task.
    """
    from zoray.data.class_labels.class_weights import check_class_weight
    from zoray.model.weights.masked import check_mask
    from zoray.model.weights.seq2seq import check_seq2seq, is_seq2seq
    from zoray.model.weights.source import find

    policy = policy_of(config)
    policy.check_key()
    find(config.model_keys, weights=False)
    if is_seq2seq(config.model_keys):
        check_seq2seq(config.model_keys)
    check_mask(config.model_keys)
    if isinstance(config.task, PromptTask | CausalLMTask):
        check_prompt(config.task.prompt or "", isinstance(config.task, LabelWordsTask | GenerationTask))
    policy.check_data()
    check_class_weight(config)
    config.task.try_functions()
    if isinstance(config.task, RewardTask):
        _try_imports(config.task)
    if ":" in config.objective:
        import_function(config.objective, "objective", config.task.functions_dir)
    # Only a dry run tells whether a model has scales to train, and whether an adapter fits it.
    needs_dry_run = config.trainable_rule.trains_scales or config.from_adapter
    if not needs_dry_run and (shapes := small_shapes(config.model_keys)):
        _check_disk(config, shapes)
    else:
        apart(_check_by_dry_run, config)
    if config.adapter_keys:
        apart(_check_head_of_adapter, config)


def apart[T, Result](check: Callable[[T], Result], subject: T) -> Result:
    """Run a check that imports torch. On a cluster's head it gets a fork, so that the run does not keep it."""
    if sys.platform == "darwin" or "torch" in sys.modules or not os.environ.get("RAY_ADDRESS"):
        return check(subject)
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        try:
            return process.submit(check, subject).result()
        except BrokenProcessPool:
            advice = "if memory is short there, give the head more; `zoray render` has --head-memory"
            raise ResourceError(
                "The check of the model was killed.", where=socket.gethostname(), advice=advice
            ) from None


def _check_by_dry_run(config: RunConfig) -> None:
    if not why_no_dry_run(config):
        _check_disk(config, dry_run(config))


def _check_reward_model(name: str) -> None:
    from zoray.step.rollouts.reward_model import check_reward_model

    check_reward_model(name)


def _check_head_of_adapter(config: RunConfig) -> None:
    """Compare the classes of a continued classifier with those of the data, if this machine may read them."""
    if config.adapter_keys and isinstance(config.task, ClassificationTask) and not config.hides_data:
        from zoray.data.class_labels.classes import read_classes
        from zoray.step.trainables.saved_adapter import SavedAdapter

        classes = read_classes(config)
        SavedAdapter(config.adapter_keys).check_classes(
            classes.names if classes.id2label else default_names(classes.count)
        )


def _try_imports(task: RewardTask) -> None:
    """Import each of the task's functions in a process of its own, as replicas will."""
    for name in listed(task.reward):
        if is_model(name):
            apart(_check_reward_model, name)
        else:
            RewardProcess(name, task.reward_timeout, task.functions_dir).close()
    if task.has_turns:
        ToolProcesses(task.toolbox, task.tool_timeout).close()
    if task.judge:
        JudgeProcess(task.judge, task.reward_timeout, task.functions_dir).close()


def check_prompt(prompt: str, needs_columns: bool) -> None:
    """Raise ConfigError for a prompt template that is valid, but surely a mistake."""
    if "\\n" in re.sub(r"\{.*?\}", "", prompt):
        what = f"{prompt!r} has a backslash and an n, and no line break."
        raise ConfigError(what, where="task.prompt", advice="Write it in double quotes.")
    if needs_columns and not columns(prompt):
        what = f"{prompt!r} has no column, so all rows have the same prompt."
        raise ConfigError(what, where="task.prompt", advice="Write columns in braces: '{question} Answer:'.")


def check_machine(config: RunConfig) -> None:
    """Look for the run's libraries, a free port and enough memory, if it will use this machine.

    Raises:
        ConfigError, ResourceError: One of them is missing.
    """
    policy_of(config).check_training()
    if os.environ.get("RAY_ADDRESS"):
        return
    from actors.metrics.trackers import require

    require(config)
    for package in memory_kind(config).packages:
        if find_spec(package) is None:
            what = f"Replicas of the kind {config.memory.kind} need {package}, which is not installed."
            raise ConfigError(what, where="memory", advice=f"Install it: pip install {package}.")
    check_port(config.metrics_port)
    try:
        shapes = quick_shapes(config.model_keys)  # of a model on the hub, this fetches no weights
    except ModelError:
        return  # loading it says what is wrong
    if not shapes:
        return
    if config.gpus_per_replica:
        _check_memory_beside_gpus(config, shapes)
    else:
        _check_memory(config, shapes)


def replicas_in_host_memory(config: RunConfig, most: int) -> int:
    """Return how many of a run's replicas on GPUs this machine's free memory holds: at least one, and at `most`."""
    try:
        shapes = quick_shapes(config.model_keys)
    except ModelError:
        return most  # loading it says what is wrong
    if not shapes:
        return most
    per_replica = config.memory.shards * sum(needs(config, shapes).host.values())
    return max(1, min(most, free_host_bytes() // per_replica))


def check_port(port: int) -> None:
    """Raise ResourceError if another process listens on a port. Port 0 is any free one."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("", port))
        except OSError as error:
            advice = "choose another port, or 0 for any free one"
            fault = "not allowed for this user" if isinstance(error, PermissionError) else "already in use"
            raise ResourceError(f"Port {port} is {fault}.", where="metrics_port", advice=advice) from error


def _check_disk(config: RunConfig, shapes: Shapes) -> None:
    """Refuse a run whose ledger and snapshots outgrow the free space of its disk. It would end midway."""
    storage = Storage.of(config, shapes)
    free = stores.free_bytes(stores.expanded(config.output_dir))
    if sum(storage) > free:
        what = f"The run stores up to {sum(storage) / 2**30:.1f} GiB, and its disk has {free / 2**30:.1f} GiB free."
        raise ResourceError(what, where="output_dir", advice=f"name a larger disk, or {storage.advice(config)}")


def _check_memory(config: RunConfig, shapes: Shapes) -> None:
    """Refuse more replicas than free memory holds even without activations."""
    sizes = needs(config, shapes).host
    per_replica = config.memory.shards * (sum(sizes.values()) - sizes["activations"])
    per_replica *= policy_of(config).replica_groups()  # this machine runs them all
    free = free_host_bytes()
    need = config.replicas * per_replica
    if need > free:
        what = f"{config.replicas} replicas need {need / 2**30:.1f} GiB of memory, and {free / 2**30:.1f} GiB are free."
        fewer = f"use at most {free // per_replica}, or " if free >= per_replica else ""
        raise ResourceError(what, where="replicas", advice=f"{fewer}see `zoray plan`")


def _check_memory_beside_gpus(config: RunConfig, shapes: Shapes) -> None:
    """Refuse a run that host memory cannot hold, and warn of one that it may not: much of the estimate is generous."""
    sizes = needs(config, shapes).host
    processes = config.replicas * config.memory.shards * policy_of(config).replica_groups()
    estimate = processes * sum(sizes.values())
    free = free_host_bytes()
    what = f"The run needs up to {estimate / 2**30:.1f} GiB of host memory, and {free / 2**30:.1f} GiB are free"
    advice = "use fewer replicas, quantization, memory.nvme_path or more memory; see `zoray plan`"
    if least_host_bytes(sizes, processes) > free:
        raise ResourceError(f"{what}. The weights alone do not fit.", where="memory", advice=advice)
    if estimate > free:
        logging.getLogger(__name__).warning("%s. If a replica is killed, %s", what, advice)
