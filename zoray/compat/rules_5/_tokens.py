"""Runs that got stale tokens from the cache of release 0.5.0 or before go on with those, which their ledger belongs to.

That cache's key lacked the loss and the tokenizer's options, and knew a file by its size and mtime. Only tokens with
the ledger's digest are taken, and data that were edited in any other way are refused as ever.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from dataclasses import replace

from zoray._core.data.base import Task
from zoray._core.data.examples import Examples, fingerprint
from zoray._core.data.parallel import in_processes
from zoray._core.data.parts.cache import Cache
from zoray._core.data.parts.contents import Shared, key_of
from zoray._core.data.parts.index import Index
from zoray._core.data.preparation import current_preparation, preparing
from zoray._core.data.prompting import template_inputs
from zoray._core.data.tasks.supervised import Choices
from zoray._core.data.unused import taken_by_code
from zoray._core.schema import RunConfig
from zoray._core.schema.section import named
from zoray._core.schema.tasks.supervised import MultipleChoiceTask
from zoray._core.system.files import File, cache_root
from zoray._core.user_code.functions import source_digests, source_of
from zoray.errors import DataError


def as_trained(config: RunConfig, task: Task, is_of_run: Callable[[Task], bool]) -> Task:
    """Return the task with the tokens that the run began with, and a warning, or else as it is."""
    if not hasattr(task, "train_split") or is_of_run(task):  # a user's task may have examples of its own
        return task
    for stale, origin in _candidates(config, task):
        if is_of_run(stale):
            stale.warnings.append(
                f"this run began with stale tokens, which an earlier release had cached for {origin}. "
                "It keeps them. To train on the right ones, start a new run."
            )
            return stale
    return task


def _candidates(config: RunConfig, task: Task) -> Iterator[tuple[Task, str]]:
    is_bound = config.privacy and config.site  # its key allows one loss
    if type(config.task) is MultipleChoiceTask and not is_bound:
        keys = replace(config.data_keys, loss="likelihood" if config.loss == "dpo" else "dpo")
        other = None
        # Workers on other machines would tokenize for the run's own loss.
        with preparing(current_preparation()._replace(spread=in_processes)), suppress(DataError):
            other = Choices(keys, task.tokenizer)
        if other is not None:
            yield other, f"loss: {keys.loss}"
    for examples in _cached(config, task):
        stale = copy(task)
        stale._train = examples
        stale.train_size = len(examples)
        vars(stale).pop("units", None)
        yield stale, f"other rows of {named(config.task.train)}, or for other settings"


def _cached(config: RunConfig, task: Task) -> Iterator[Examples]:
    """Return the examples that release 0.5.0 would find on this machine, and those with the run."""
    split = task.train_split
    files = split.files(config.task.train)
    recipe = recipe_of(config, task)
    run = current_preparation().run_for(files)
    shared = Shared(run, files, recipe, lambda: files) if run else None
    cache = Cache(cache_root() / split.cache_folder / key_of(files, recipe), split.cache_mode, shared)
    indexes = [cache._find_here()]
    if run and shared:
        noted = run.read(f"files/{key_of(files, 'digest')}")
        key = key_of([File(file.name, file.size, "") for file in files], [noted.hex(), recipe]) if noted else shared.key
        indexes.append(Index.parse(run.read(f"{key}.json")))
    return (Examples(cache.index_path, index, cache) for index in indexes if index)


def recipe_of(config: RunConfig, task: Task) -> str:
    """Return what release 0.5.0 had in the key of a task's training examples, besides the files."""
    settings = task.settings
    keys = settings.model_dump(exclude={"template", "train", "eval", "functions_dir"})
    keys |= {"beginning": task.prefix_length, "classes": task.id2label, "count": task.num_labels}
    keys |= {"data_rules": config.data_rules, "seq2seq": task.encoder.seq2seq}
    if task.encoder.masked:
        keys["masked"] = True
    keys |= {"eos_tokens": template_inputs(config, task.tokenizer), "taken": taken_by_code(settings)}
    for source in source_digests({"task.kind": settings.kind}, settings.functions_dir):
        keys |= {"kind": source, "code": _module_digests(type(task), type(task.encoder))}
    count, _ = task.train_split.row_limits()
    keys |= {"rows": count, "seed": config.seed if count else None, **task.train_split.cache_keys}
    return fingerprint([], task.tokenizer, keys)


def _module_digests(*classes: type) -> list[str]:
    digests = set()
    for name in {base.__module__ for own in classes for base in own.__mro__}:
        if name.partition(".")[0] not in {"zoray", "__main__", *sys.stdlib_module_names}:
            with suppress(KeyError, OSError, TypeError):
                digests.add(hashlib.sha256(source_of(sys.modules[name]).encode()).hexdigest())
    return sorted(digests)


def any_tokenizer(config: object, tokenizer: object) -> None:
    """Accept also a tokenizer without a vocabulary."""
