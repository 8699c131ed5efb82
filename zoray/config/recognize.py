"""What a run file may leave out because its data say it: the kind of task, the columns, and the number of steps.

`load` fills these keys in before it checks the file. A run's config.yaml has them, and so never needs the data.
The readers are imported late, because a complete run file does not need pyarrow.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from zoray.config.column_forms import CHAT_OPTION_COLUMNS, TaskKeys, identifier, keys_for_columns
from zoray.config.yaml12 import Keys
from zoray.data.chat.messages import is_chat
from zoray.errors import ConfigError, DataError, ModelError, shorten
from zoray.functions import has_module
from zoray.registry import ESTIMATORS, TASKS
from zoray.schema.run import RunConfig
from zoray.schema.tasks import CausalLMTask, LabelWordsTask, with_template
from zoray.stores import File, exists

_log = logging.getLogger(__name__)

MAX_DEFAULT_STEPS = 1000
"""The default of `max_steps` is one epoch, but no more than this."""

_CHARACTERS_PER_TOKEN = 4
"""English text has about so many. This estimates the epoch of packed documents without a tokenizer."""

_KIND_OF_KEY = {
    "reward": "reward",
    "label_words": "classification",
    "label_column": "classification",
    "choices": "multiple_choice",
    "answer": "generation",
}
_NAMING_KEYS = {
    "causal_lm": {"text_column"},
    "classification": {"text_column", "prompt", "label_words"},
    "multiple_choice": {"choices", "prompt"},
}
"""With these keys, a run file of each kind names its columns itself."""

_KINDS = ", ".join(repr(kind) for kind in TASKS if kind != "prompted")
_NOT_HERE_ADVICE = (
    "Check task.train. If only the cluster has the data, as may be with `zoray submit` and `zoray render`,"
)

Where = Callable[[Keys], str]


def recognize(data: dict[str, Any], folders: Sequence[Path], where: Where) -> None:
    """Fill in the keys that a run file leaves out, and log them.

    Args:
        data: holds the keys of the file, with absolute paths. They are changed in place.
        folders: says where the user's functions are looked for.
        where: is the place of a key, for messages.

    Raises:
        ConfigError: a key is needed, and the data are not on this machine or have no known form.
        DataError: the data cannot be read.
    """
    task = data.get("task")
    if not isinstance(task, dict):
        return
    _find_functions(data, folders)
    if "template" not in task:
        _fill_in_task(data, where)
    if data.get("max_steps") is None:
        _fill_in_steps(data, where)
    elif data.get("num_train_epochs") is not None:
        _log.warning("the run has %s steps: max_steps wins over num_train_epochs", data["max_steps"])
    if data.get("learning_rate") is None:
        _fill_in_rate(data, where)


def _find_functions(data: dict[str, Any], folders: Sequence[Path]) -> None:
    """Record the folder of the user's code, so that the run finds it from any working directory."""
    task = data["task"]
    values = (task.get("reward"), task.get("kind"), *map(data.get, ("objective", "loss", "optimizer")))
    names = [name for name in values if isinstance(name, str) and ":" in name]
    folder = next((folder for folder in folders for name in names if has_module(folder, name)), None)
    if folder is not None and task.get("functions_dir") is None:
        task["functions_dir"] = str(folder)


def _fill_in_task(data: dict[str, Any], where: Where) -> None:
    task = data["task"]
    cells: dict[str, Any] = {}
    inferred = _from_keys(task)
    if not inferred:
        inferred, cells = _from_columns(task, where)
    added = {name: value for name, value in inferred.items() if name not in task}
    if not added:
        return
    task.update(added)
    if "kind" in added and "max_length" not in task:
        length = _shorter_length(data)
        if length:
            task["max_length"] = added["max_length"] = length
    _log.warning("recognized: %s", ", ".join(f"task.{name}: {value!r}" for name, value in added.items()))
    if unread := _unread_columns(cells, task):
        _log.warning("columns that are not read: %s", shorten(unread))


def _fill_in_stand_ins(data: dict[str, Any], folders: Sequence[Path]) -> bool:
    """Do as `recognize` does, with a valid value in place of each look into the data. Return whether one was needed."""
    task = data.get("task")
    if not isinstance(task, dict):
        return False
    _find_functions(data, folders)
    stand_ins: dict[str, Any] = {"max_steps": 1} if data.get("max_steps") is None else {}
    naming = _NAMING_KEYS.get(str(task.get("kind")))
    if "template" not in task and (task.get("kind") is None or (naming and naming.isdisjoint(task))):
        stand_ins["task"] = {"kind": "causal_lm", "train": "unread", "functions_dir": task.get("functions_dir")}
    data.update(stand_ins)
    return bool(stand_ins)


def _unread_columns(cells: dict[str, Any], task: TaskKeys) -> list[str]:
    """Return the columns that no key names, and that are no part of a chat."""
    values = " ".join(str(value) for name, value in task.items() if name.endswith(("prompt", "_column", "choices")))
    named = set(re.findall(r"\w+", values.lower()))
    if "text_column" not in task:
        named.add("text")
    if task.get("chat") or any(map(is_chat, cells.values())):
        named.update(CHAT_OPTION_COLUMNS)
    return [name for name in cells if identifier(name).lower() not in named]


def _from_keys(task: TaskKeys) -> TaskKeys:
    """Return the kind that the other keys imply."""
    kinds = [kind for name, kind in _KIND_OF_KEY.items() if name in task]
    return {"kind": kinds[0]} if kinds and "kind" not in task else {}


def _from_columns(task: TaskKeys, where: Where) -> tuple[TaskKeys, dict[str, Any]]:
    """Return the keys for the form of the data, and the cells that it was recognized from."""
    if not isinstance(task.get("train"), str):
        return {}, {}
    kind = task.get("kind")
    if kind is not None:
        # The columns have defaults. Remote data are not fetched to see whether others are meant.
        naming = _NAMING_KEYS.get(str(kind))
        if naming and naming.isdisjoint(task) and exists(task["train"]):
            with suppress(DataError):  # the run reports it
                cells = _first_cells(_files(task["train"]))
                form = {} if "text" in cells else keys_for_columns(cells, task)
                if form.get("kind") == kind:
                    return form, cells
        return {}, {}
    try:
        files = _files(task["train"])
    except DataError as error:
        what = f"The key task.kind is missing, and the data that would tell it cannot be opened here. {error.what}"
        advice = f"{_NOT_HERE_ADVICE} give max_steps, the columns, and task.kind: one of {_KINDS}."
        raise ConfigError(what, where=where(("task", "train")), advice=advice) from error
    cells = _first_cells(files)
    if form := keys_for_columns(cells, task):
        return form, cells
    what = f"The key task.kind is missing, and the columns are of no known form: {shorten(list(cells))}."
    advice = f"Give task.kind, one of {_KINDS}, and name the columns (docs/tasks.md). docs/chats.md lists the forms."
    raise ConfigError(what, where=where(("task",)), advice=advice)


def _shorter_length(data: dict[str, Any]) -> int | None:
    """Return the model's limit on tokens, if it is below the default of `task.max_length`."""
    from zoray.models.source import read_config

    with suppress(ValidationError, ModelError):  # the run reports it
        config = RunConfig.model_validate({**data, "max_steps": 1})
        described = read_config(config)
        limit = described.get("max_position_embeddings", described.get("n_positions"))
        if isinstance(limit, int) and 2 <= limit < config.task.max_length:
            return limit
    return None


def _fill_in_steps(data: dict[str, Any], where: Where) -> None:
    with suppress(ValidationError):
        if RunConfig.model_validate(data).num_train_epochs is None:
            return  # the trainable has a default of its own
    try:
        config = RunConfig.model_validate({**data, "max_steps": 1})
    except ValidationError:
        if data.get("num_train_epochs") is not None:
            data["max_steps"] = 1  # it is not missing
        return  # `load` reports all that is wrong
    try:
        files = _files(with_template(data["task"])["train"])
    except DataError as error:
        what = f"The key max_steps is missing, and the data that would tell it cannot be opened here. {error.what}"
        advice = f"{_NOT_HERE_ADVICE} give max_steps."
        if isinstance(config.task, LabelWordsTask):
            advice += " Or set trainable to head: it learns to choose between labels soonest, in 100 steps."
        raise ConfigError(what, where=where(("max_steps",)), advice=advice) from error
    per_step = config.estimator_rule.distinct_examples
    epochs = config.num_train_epochs
    examples = 0.0
    is_estimate = False
    for cells in _rows(files):
        text = _packed_text(config, cells)
        if text is None:
            examples += 1
        else:
            examples += len(text) / _CHARACTERS_PER_TOKEN / config.task.max_length
            is_estimate = True
        if epochs is None and examples > MAX_DEFAULT_STEPS * per_step:
            break
    steps = max(1, math.ceil(examples / per_step))
    if epochs is not None:
        data["max_steps"] = math.ceil(epochs * steps)
        about = "about " if is_estimate else ""
        _log.warning("%d steps are %s%g epochs, at %d examples per step", data["max_steps"], about, epochs, per_step)
        return
    data["max_steps"] = min(steps, MAX_DEFAULT_STEPS)
    epoch = "about one epoch" if is_estimate else "one epoch"
    if steps > MAX_DEFAULT_STEPS:
        epoch = "the default's limit, and less than one epoch"
    _log.warning("max_steps is not given: %d is %s, at %d examples per step", data["max_steps"], epoch, per_step)


def _fill_in_rate(data: dict[str, Any], where: Where) -> None:
    """Fill in a learning rate that follows from the model. If only the cluster has the model, that happens there."""

    def hidden_size() -> int:
        from zoray.models.source import read_config

        described = read_config(config)
        described |= described.get("text_config") or {}
        sizes = [described.get(name) for name in ("hidden_size", "n_embd", "d_model", "dim", "n_embed", "model_dim")]
        size = next((size for size in sizes if isinstance(size, int) and size > 0), None)
        if size is None:
            what = f"The default learning rate needs a hidden size, and the config.json of {config.model} names none."
            raise ConfigError(what, where=where(("learning_rate",)), advice="Give learning_rate, such as 2.0e-4.")
        return size

    with suppress(ValidationError, ModelError):  # the run reports it
        config = RunConfig.model_validate(data)
        if config.learning_rate is None and (rate := ESTIMATORS[config.estimator].rate_for_model(config, hidden_size)):
            data["learning_rate"] = rate
            _log.warning("learning_rate is not given: %g is the default for this model", rate)


def _packed_text(config: RunConfig, cells: dict[str, Any]) -> str | None:
    """Return the text of a row that is packed with others, or None if the row is an example."""
    from zoray.data.source import find_column

    if not isinstance(config.task, CausalLMTask) or config.task.prompt is not None:
        return None
    cell = cells.get(find_column(list(cells), config.task.text_column) or "")
    return cell if isinstance(cell, str) and not is_chat(cell) else None


def _files(path: str) -> list[File]:
    from zoray.data.source import find_files

    return find_files(path)


def _rows(files: list[File]) -> Iterator[dict[str, Any]]:
    from zoray.data.source import read_rows

    return (cells for cells, _ in read_rows(files, {}, others=True))


def _first_cells(files: list[File]) -> dict[str, Any]:
    """Return the columns of the first rows, each with its first cell that is not null."""
    from zoray.data.parallel import row_chunks
    from zoray.data.source import CONTINUED, read_rows

    first: dict[str, Any] = {}
    for cells, _ in next(row_chunks(read_rows(files, {}, others=True))):
        first |= {name: cell for name, cell in cells.items() if name not in first and cell is not None}
    first.pop(CONTINUED, None)
    return first
