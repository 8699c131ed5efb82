"""Infers the keys that a run file may leave out: the kind of task, the columns, the lengths and the rate.

`load` fills these keys in before it checks the file. A run's config.yaml has them, and so never needs the data.
The readers are imported late, because a complete run file does not need pyarrow.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import ValidationError

from zoray.errors import ConfigError, DataError, ModelError, shorten
from zoray.plurals import counted, in_steps
from zoray.run_file.column_forms import PREFERENCES, TaskKeys
from zoray.run_file.large_data import larger_sizes
from zoray.run_file.row_length import fill_in_length
from zoray.run_file.small_data import batch_for_few_examples, least_steps, rate_factor_for_repeats
from zoray.run_file.yaml12 import Keys
from zoray.schema.defaults import adamw_after_probe, adamw_rate, loss_for_pairs, step_for_classes
from zoray.schema.head_start import head_start
from zoray.schema.privacy import hiding_key
from zoray.schema.reward_keys import SCORING_KEYS, imply_distillation, imply_kind
from zoray.schema.run import RunConfig
from zoray.schema.section import Paths, listed
from zoray.schema.sites import AT_SITES
from zoray.schema.tasks import TASKS
from zoray.schema.tasks.supervised import ClassificationTask, LabelWordsTask
from zoray.schema.traits import InheritedConfig, Trait
from zoray.system.files import File, exists
from zoray.system.progress import printing_progress
from zoray.user_code.functions import has_module

_log = logging.getLogger(__name__)

_KIND_OF_KEY = {
    **dict.fromkeys(SCORING_KEYS, "reward"),
    "label_words": "classification",
    "label_column": "classification",
    "labels": "classification",
    "choices": "multiple_choice",
    "answer": "generation",
}
_NAMING_KEYS = {
    "causal_lm": {"text_column"},
    "classification": {"text_column", "prompt", "label_words"},
    "multiple_choice": {"choices", "prompt"},
}
"""The keys with which a run file of each kind names its columns itself."""

KINDS = ", ".join(repr(kind) for kind in TASKS if kind != "prompted")
"""The values of `task.kind`, for messages."""

_REPEATED_FROM = 1.5
"""Epochs at and above which a run counts as one that repeats its examples."""

Where = Callable[[Keys], str]


def recognize(data: dict[str, Any], folders: Sequence[Path], where: Where) -> None:
    """Fill in the keys that a run file leaves out, and log them.

    Args:
        data: The keys of the file, with absolute paths. They are changed in place.
        folders: Folders in which the user's functions are looked for.
        where: Function that returns the place of a key, for messages.

    Raises:
        ConfigError: A key is needed, and the data are not on this machine or have no known form.
        DataError: The data cannot be read.
    """
    task = data.get("task")
    if not isinstance(task, dict):
        return
    imply_distillation(data)
    _find_functions(data, folders)
    if hiding_key(data):
        _do_without_data(data, where)
    elif "train" in task and not _are_paths(task["train"]) and "template" not in task:
        task |= {"kind": "causal_lm"} | from_keys(task) | task  # `load` reports the path, and not the kind
    elif "template" not in task:
        _fill_in_task(data, where)
    head = _head_of(data)
    if head is not None and head.is_new:
        data |= {key: value for key, value in head.step.items() if data.get(key) is None}
    fill_in_length(data, where(("task", "max_length")))
    if data.get("max_steps") is None:
        _fill_in_steps(data, where)
    elif data.get("num_train_epochs") is not None and data.get("expected_examples") is None:
        _log.warning("the run has %s: max_steps wins over num_train_epochs", in_steps(data["max_steps"]))
    _fill_in_sizes(data)
    if data.get("learning_rate") is None:
        _fill_in_rate(data, where, head)


def _fill_in_sizes(data: dict[str, Any]) -> None:
    """Let a linear probe read the whole table, and a long run evaluate on more rows."""
    if hiding_key(data):
        return
    with suppress(ValidationError, DataError, ModelError):  # the run reports it
        config = RunConfig.model_validate(data)
        data |= {key: size for key, size in larger_sizes(config).items() if key not in data}


def _do_without_data(data: dict[str, Any], where: Where) -> None:
    """Require the keys that must not be inferred from hidden data."""
    task = data["task"]
    why = f"and with {hiding_key(data)} it is not taken from the data"
    if "template" not in task:
        task |= from_keys(task)
        if task.get("kind") is None:
            advice = f"Give one of {KINDS}, and name the columns (docs/tasks.md)."
            raise ConfigError(f"The key task.kind is missing, {why}.", where=where(("task",)), advice=advice)
    if data.get("max_steps") is None:
        raise ConfigError(f"The key max_steps is missing, {why}.", where=where(("max_steps",)), advice="Give it.")


def _find_functions(data: dict[str, Any], folders: Sequence[Path]) -> None:
    """Record the folder of the user's code, so that the run finds it from any working directory."""
    task = data["task"]
    values = (*map(task.get, (*SCORING_KEYS, "metrics", "kind")), *map(data.get, ("objective", "loss", "optimizer")))
    lists = (value if isinstance(value, list) else [value] for value in values)
    names = [name for name in chain(*lists) if isinstance(name, str) and ":" in name]
    folder = next((folder for folder in folders for name in names if has_module(folder, name)), None)
    if folder is not None and task.get("functions_dir") is None:
        task["functions_dir"] = str(folder)


def _fill_in_task(data: dict[str, Any], where: Where) -> None:
    task = data["task"]
    given = set(task)
    task |= from_keys(task)
    inferred = _from_columns(task, where)
    task |= inferred | task
    task |= _from_chats(task)
    task |= _from_labels(data, was_read=bool(inferred))
    if added := [f"task.{name}: {value!r}" for name, value in task.items() if name not in given]:
        _log.warning("recognized: %s", ", ".join(added))
    if "choices" in task and (loss := loss_for_pairs(data)):
        _choose_loss_for_pairs(data, loss, is_recognized="choices" not in given)


def _choose_loss_for_pairs(data: dict[str, Any], loss: str, is_recognized: bool) -> None:
    """Fill in the loss for recognized pairs. If the file names their columns, it is a multiple choice: only advise."""
    task = data["task"]
    if is_recognized:
        data["loss"] = loss
        _log.warning(
            "preference pairs are trained with loss: %s; loss: likelihood learns the chosen answers alone", loss
        )
    elif task["choices"] in map(list, PREFERENCES) and data.get("beta") is None and task.get("beta") is None:
        text = "loss is not given: with task.choices, the run learns the chosen answers alone. Or write loss: %s"
        _log.warning(text, loss)


def _from_chats(task: TaskKeys) -> TaskKeys:
    """Return the prompt of a run that samples, if its rows are whole chats. Remote data are not fetched for that."""
    paths: Any = task.get("train", task.get("prompts"))
    if task.get("kind") != "reward" or "prompt" in task or not (_are_paths(paths) and _is_local(paths)):
        return {}
    from zoray.run_file.file_forms import prompt_of_chats

    with suppress(DataError):  # the run reports it
        return prompt_of_chats(paths) or {}
    return {}


def _from_labels(data: dict[str, Any], was_read: bool) -> TaskKeys:
    """Return the keys of a classification whose cells have several labels. Remote data are not fetched for that."""
    with suppress(ValidationError, DataError):  # the run reports it
        config = RunConfig.model_validate({**data, "max_steps": 1})
        task = config.task
        if not isinstance(task, ClassificationTask) or task.multi_label is False or task.label_separator:
            return {}
        if was_read or _is_local(task.train):
            from zoray.run_file.file_forms import check_labels, multi_label_keys

            check_labels(config)
            return multi_label_keys(config) or {}
    return {}


def fill_in_stand_ins(data: dict[str, Any], folders: Sequence[Path]) -> bool:
    """Do as `recognize` does, with valid placeholders in place of the data. Return whether any was needed."""
    task = data.get("task")
    if not isinstance(task, dict):
        return False
    imply_distillation(data)
    imply_kind(task)
    _find_functions(data, folders)
    stand_ins: dict[str, Any] = {"max_steps": 1} if data.get("max_steps") is None else {}
    naming = _NAMING_KEYS.get(str(task.get("kind")))
    if "template" not in task and (task.get("kind") is None or (naming and naming.isdisjoint(task))):
        stand_ins["task"] = {"kind": "causal_lm", "train": AT_SITES, "functions_dir": task.get("functions_dir")}
    data.update(stand_ins)
    return bool(stand_ins)


def from_keys(task: TaskKeys) -> TaskKeys:
    """Return the kind that the other keys imply."""
    kinds = [kind for name, kind in _KIND_OF_KEY.items() if name in task]
    return {"kind": kinds[0]} if kinds and "kind" not in task else {}


def _from_columns(task: TaskKeys, where: Where) -> TaskKeys:
    """Return the keys for the forms of the data."""
    kind = task.get("kind")
    if not _are_paths(task.get("train")):
        return {}
    naming = _NAMING_KEYS.get(str(kind))
    if kind is not None and not (naming and naming.isdisjoint(task) and _is_local(task["train"])):
        return {}  # the columns have defaults, and remote data are not fetched to see whether others are meant
    from zoray.data.forms import fits
    from zoray.data.source import find_files
    from zoray.run_file.evidence import advice_for_unknown
    from zoray.run_file.file_forms import forms_of, joined

    instead = f"max_steps, the columns, and task.kind: one of {KINDS}."
    try:
        files = _training_files(task["train"], "task.kind", where(("task", "train")), instead)
        forms = forms_of(files, task)
    except DataError:
        if kind is None:
            raise
        return {}  # the run reports it
    first = forms[0]
    if kind is not None and first.keys.get("kind") != kind:
        return {}
    if not first.keys:
        what = f"The key task.kind is missing, and the columns are of no known form: {shorten(list(first.cells))}."
        advice = f"Give task.kind, one of {KINDS}, and name the columns (docs/tasks.md). docs/data.md lists the forms."
        if usual := advice_for_unknown(first.sample):
            advice = f"{usual} Otherwise: {advice}"
        raise ConfigError(what, where=f"{where(('task',))}, and {first.file.path}", advice=advice)
    if task.keys() & {"prompt", "text_column", "label_column", "other_forms"}:
        return first.keys
    held_out = []
    if _are_paths(task.get("eval")) and _is_local(task["eval"]):
        with suppress(DataError, ConfigError):  # the run reports it
            files = find_files(task["eval"], held_out=True)
            files = [file for file in files if not fits(first.section, file)]
            held_out = forms_of(files, task) if files else []
    return joined(forms, held_out)


def _training_files(paths: Paths, key: str, where: str, instead: str) -> list[File]:
    """Return the files from which a key is inferred. If they may be on the cluster only, advise to give `instead`."""
    from zoray.data.source import find_files

    try:
        return find_files(paths)
    except DataError as error:
        if _is_local(paths):
            raise
        what = f"The key {key} is missing, and the data that would tell it cannot be opened here. {error.what}"
        advice = "Check task.train. If only the cluster has the data, as may be with `zoray submit` and `zoray render`,"
        raise ConfigError(what, where=where, advice=f"{advice} give {instead}") from error


def _are_paths(value: Any) -> bool:
    return bool(value) and isinstance(value, str | list) and all(isinstance(path, str) for path in listed(value))


def _is_local(paths: Paths) -> bool:
    return all(map(exists, listed(paths)))


class _Head(NamedTuple):
    """Whether a classifier's head is new, and the defaults of a step's size that it then has."""

    is_new: bool
    step: dict[str, Any]


def _head_of(data: dict[str, Any]) -> _Head | None:
    """Look at the head of a run that would start a new one from a probe. Remote data are not fetched for that."""
    with suppress(ValidationError, DataError, ModelError):  # the run reports it
        config = RunConfig.model_validate({**data, "max_steps": 1})
        if head_start(config) != "probe":
            return None
        from zoray.data.class_labels.classes import read_classes
        from zoray.data.class_labels.label_counts import MAX_CLASSES
        from zoray.model.weights.heads import checkpoint_classes, choose_head

        step_for = partial(step_for_classes, config)
        needs_classes = any(data.get(key) is None for key in step_for(MAX_CLASSES))
        if data.get("learning_rate") is not None and not needs_classes:
            return None  # a complete file needs no network
        has_no_head = checkpoint_classes(config.model_keys) is None
        if not _is_local(config.task.train) or (has_no_head and not needs_classes):
            return _Head(has_no_head, step_for(len(getattr(config.task, "labels", None) or ())))
        with printing_progress(is_hidden=False):
            classes = read_classes(config)
        return _Head(not choose_head(config.model_keys, classes.count, classes.id2label).keep, step_for(classes.count))
    return None


def _fill_in_steps(data: dict[str, Any], where: Where) -> None:
    with suppress(ValidationError):
        if RunConfig.model_validate(data).num_train_epochs is None:
            return  # the trainable has a default of its own
    try:
        config = RunConfig.model_validate({**data, "max_steps": 1})
    except ValidationError:
        data["max_steps"] = 1  # it is not missing
        return  # `load` reports all that is wrong
    instead = "max_steps."
    if isinstance(config.task, LabelWordsTask):
        instead += " Or set trainable to head: its default is 100 steps."
    files = _training_files(config.task.train, "max_steps", where(("max_steps",)), instead)
    from zoray.run_file.data_size import count_examples

    epochs = config.num_train_epochs
    examples, is_estimate = count_examples(config, files, math.inf)
    data["expected_examples"] = max(1, math.ceil(examples))
    if batch := batch_for_few_examples(config, data, data["expected_examples"]):
        data |= batch
        config = config.model_copy(update=batch)
    per_step = counted(config.plan.distinct_examples, "example")
    data["max_steps"] = config.steps_for(data["expected_examples"])
    if epochs is not None:
        about = "about " if is_estimate else ""
        steps = "1 step is" if data["max_steps"] == 1 else f"{data['max_steps']} steps are"
        _log.warning("%s %s%g %s, at %s per step", steps, about, epochs, "epoch" if epochs == 1 else "epochs", per_step)
        return
    if (least := least_steps(config, data["max_steps"])) > data["max_steps"]:
        text = "max_steps is not given: %d is the least for this recipe, since one epoch has only %s"
        _log.warning(text, least, in_steps(data["max_steps"]))
        data["max_steps"] = least
        return
    epoch = "about one epoch" if is_estimate else "one epoch"
    _log.warning("max_steps is not given: %d is %s, at %s per step", data["max_steps"], epoch, per_step)


def _fill_in_rate(data: dict[str, Any], where: Where, head: _Head | None) -> None:
    """Fill in a learning rate that follows from the model. If only the cluster has the model, that happens there."""

    def hidden_size() -> int:
        from zoray.model.weights.source import read_config

        described = read_config(config.model_keys)
        described |= described.get("text_config") or {}
        sizes = [described.get(name) for name in ("hidden_size", "n_embd", "d_model", "dim", "n_embed", "model_dim")]
        size = next((size for size in sizes if isinstance(size, int) and size > 0), None)
        if size is None:
            what = f"The default learning rate needs a hidden size, and the config.json of {config.model} names none."
            raise ConfigError(what, where=where(("learning_rate",)), advice="Give learning_rate, such as 2.0e-4.")
        return size

    with suppress(ValidationError, ModelError):  # the run reports it
        config = RunConfig.model_validate(data)
        if head is not None and not head.is_new and config.learning_rate is not None:
            # The schema cannot know of a checkpoint's own head, which has the defaults of any head without a probe.
            config = RunConfig.model_validate(data | {"inherited": InheritedConfig(traits=[Trait.SEEDED_HEAD])})
            data["learning_rate"] = config.learning_rate
        needs_rate = config.learning_rate is None and config.recipe_rules.backpropagates
        if needs_rate and (rate := adamw_rate(config, hidden_size())):
            data["learning_rate"] = rate
            pair = {}
            if head is not None and head.is_new:
                pair = adamw_after_probe(RunConfig.model_validate(data))
            from zoray.run_file.adapter_rate import defaults_for_adapter

            pair |= defaults_for_adapter(RunConfig.model_validate(data | pair))
            data |= pair
            # Whoever writes that rate down must write the warmup too.
            warmup = f" with warmup_steps {pair['warmup_steps']}" if "warmup_steps" in pair else ""
            rate = data["learning_rate"]
            _log.warning("learning_rate is not given: %g%s is the default for this model", rate, warmup)
        elif config.method == "grouped" and config.trainable_name == "calibrated" and config.task.classifies:
            _adapt_rate_to_repeats(data, config)


def _adapt_rate_to_repeats(data: dict[str, Any], config: RunConfig) -> None:
    """Change the default learning rate of a run with several epochs. Remote data are not fetched to count them."""
    from zoray.data.source import find_files
    from zoray.run_file.data_size import count_examples

    read = config.max_steps * config.plan.distinct_examples
    examples: float | None = config.expected_examples
    if examples is None and _is_local(config.task.train):
        examples, _ = count_examples(config, find_files(config.task.train), read)
    if examples and read >= _REPEATED_FROM * examples:
        data["learning_rate"] = float(f"{config.peak_rate * rate_factor_for_repeats(config, examples, read):.2g}")
        text = "learning_rate is not given: %g is the default for a run that reads its %d examples %.0f times"
        _log.warning(text, data["learning_rate"], examples, read / examples)
