"""Reads and writes run files, with their overrides, their paths and the chat template that they name."""

from __future__ import annotations

import json
import logging
import os
import re
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from zoray.errors import ConfigError, ModelError, reason
from zoray.run_file.adapter import follow_adapter
from zoray.run_file.default_delay import default_delay
from zoray.run_file.default_pass import DefaultPass
from zoray.run_file.no_secrets import refuse_secrets
from zoray.run_file.other_trainers.table import follow
from zoray.run_file.parent import TakeParent, follow_parent, unopened, without_parents_keys
from zoray.run_file.path_variables import expand_paths, is_of_a_run
from zoray.run_file.recognize import fill_in_stand_ins, recognize
from zoray.run_file.row_length import keys_for_cluster
from zoray.run_file.uploads import INPUTS, follow_upload
from zoray.run_file.validation_errors import SCHEDULED_KEYS, config_error, error_keys, wrong_keys
from zoray.run_file.yaml12 import Document, Keys, dump_yaml, locate, parse, read_document
from zoray.schema.batch_schedule import LARGEST_SIZES, STEP
from zoray.schema.fixed import fixed_keys
from zoray.schema.replica_keys import SourceKeys
from zoray.schema.reward_keys import other_names
from zoray.schema.run import RunConfig
from zoray.schema.tasks.chat import is_jinja
from zoray.schema.trainables import CORE
from zoray.system.files import exists

_log = logging.getLogger(__name__)

_PATHS: tuple[Keys, ...] = (
    ("model",),
    ("from_adapter",),
    ("teacher",),
    ("task", "train"),
    ("task", "prompts"),
    ("task", "eval"),
    ("task", "functions_dir"),
    ("task", "reward"),
    ("privacy", "key"),
    ("task", "chat_template"),
    ("trainable", "subspace", "file"),
    ("trainable", CORE, "file"),
)

_TEMPLATE_FILES = ("chat_template.jinja", "chat_template.json", "tokenizer_config.json")
"""Files of a model that may have its chat template. The first one found wins."""

_STORED_INPUT = re.compile(rf".*/({INPUTS}/\w+-[0-9a-f]{{16}}(\.\w+)?)")

OfMachines = Callable[[Mapping[str, Any]], Mapping[str, Any]]

_FROM_LENGTH = frozenset(
    [
        "max_steps",
        "expected_examples",
        "batch_size",
        "per_pass_batch_size",
        "learning_rate",
        "warmup_steps",
        "warmup_ratio",
        "max_eval_samples",
        "eval_steps",
        "save_steps",
    ]
)
"""Keys whose defaults follow from the number of examples."""


class RunFile:
    """A run file, checked as far as is possible without the data and the model. `complete` reads those.

    So a misspelled key is reported before a data set is downloaded. The arguments are those of `load`. Without a
    path, the overrides are all the keys. The run of `from_run` is opened only by a command, with its `take_parent`.
    A command also gives `of_machines`, a function from the file's keys to those that follow from its GPUs.

    Raises:
        ConfigError: The file is wrong, whatever the data are.

    Example:
        >>> run_file = zoray.config.RunFile("run.yaml")  # checks the keys
        >>> run_file.complete().task.kind  # reads the data
        'causal_lm'
    """

    def __init__(
        self,
        path: str | os.PathLike[str] | None,
        overrides: Sequence[str] = (),
        *,
        take_parent: TakeParent = unopened,
        of_machines: OfMachines | None = None,
    ) -> None:
        self._document = Document("the call", {}) if path is None else read_document(Path(path))
        self._folders = _apply(self._document, Path.cwd() if path is None else Path(path).resolve().parent, overrides)
        self.has_rate = self._document.data.get("learning_rate") is not None
        self.given = deepcopy(self._document.data)  # `complete` fills in the others
        if not wrong_keys(self._document):
            follow_parent(self._document, take_parent)
            follow_adapter(self._document, self._folders)
            self._document.data.update(of_machines(self._document.data) if of_machines else {})
        check_without_data(self._document, self._folders)
        self.default_pass = DefaultPass()  # `complete` finds it

    def complete(self) -> RunConfig:
        """Find the keys that the file leaves to its data, and return the configuration.

        Raises:
            ConfigError: A key cannot be inferred from the data, or the file's keys do not fit the data.
            DataError: The data cannot be read.
        """
        config, self.default_pass = _completed(self._document, self._folders)
        return config


def open_keys(file: RunFile, config: RunConfig) -> dict[str, None]:
    """Return the keys whose defaults a cluster finds itself. A job that continues a run keeps the run's values."""
    follow_length = ["delay", "directions_per_pass"] if config.trainable_name == "calibrated" else ["delay"]
    return file.default_pass.open_keys | {key: None for key in follow_length if file.given.get(key) is None}


def keys_to_send(file: RunFile, config: RunConfig) -> dict[str, Any]:
    """Return the keys of the run file that a cluster's head gets, as JSON values."""
    keys = keys_for_cluster(config) | open_keys(file, config)
    if file.given.get("max_steps") is None and _counts_tokens_elsewhere(config):
        left_open = {key for key in _FROM_LENGTH if file.given.get(key) is None}
        keys = {key: value for key, value in keys.items() if key not in left_open}
    return without_parents_keys(keys, file.given)


def _counts_tokens_elsewhere(config: RunConfig) -> bool:
    """Return whether an epoch's length may follow from a tokenizer that only the cluster has."""
    from zoray.model.weights.source import find

    if config.task.kind != "causal_lm" or config.expected_examples is None:
        return False
    try:
        find(config.model_keys, weights=False)
    except ModelError:
        return True
    return False


def load(path: str | os.PathLike[str], overrides: Sequence[str] = ()) -> RunConfig:
    """Read a run file, complete it from its data, and check it, as `zoray.config.load` describes."""
    return from_document(read_document(Path(path)), Path(path).resolve().parent, overrides, complete=False)


def as_advised(document: Document, folder: Path, overrides: Sequence[str]) -> RunConfig:
    """Return a run's config.yaml with overrides, of which unknown keys are replaced as their error advises."""
    _apply(document, folder, overrides, is_new_run=False)
    follow(document.data, {keys: key.advice for keys, key in wrong_keys(document).items()})
    return validate_keys(document)


def stored_document(path: Path) -> Document:
    """Return a run's config.yaml unchecked, with the present paths of its inputs."""
    document = read_document(path)
    document.data.update(follow_upload(document.data, path.absolute().parent))
    # A spelling would put the old path back, if that ends in a digit.
    document.spellings = {keys: text for keys, text in document.spellings.items() if "/" not in text}
    if isinstance(task := document.data.get("task"), dict):
        for key in task.keys() & {"train", "eval", "functions_dir", "reward"}:
            task[key] = _follow_run(task[key], path.absolute().parent)
    return document


def _follow_run(value: Any, run: Path) -> Any:
    """Return the path of a stored input in the run's folder, which may have been moved or copied."""
    if isinstance(value, list):
        return [_follow_run(element, run) for element in value]
    match = _STORED_INPUT.fullmatch(value) if isinstance(value, str) else None
    return str(run / match[1]) if match and exists(run / match[1]) else value


def from_document(document: Document, folder: Path, overrides: Sequence[str], *, complete: bool) -> RunConfig:
    """Return the configuration of a file in `folder`, as `load` describes it.

    Unless the document is `complete`, keys that it leaves out are found from the columns of the data.
    """
    steps = document.data.get("max_steps")
    epochs = document.data.get("num_train_epochs")
    folders = _apply(document, folder, overrides, is_new_run=not complete)
    _refuse_wrong_keys(document, folders)
    if not complete:
        follow_parent(document, unopened)
        follow_adapter(document, folders)
        return _completed(document, folders)[0]
    if document.data.get("max_steps") is None or ("max_steps",) not in document.overrides:
        _keep_or_count_steps(document, steps, epochs)
    return validate_keys(document)


def _completed(document: Document, folders: Sequence[Path]) -> tuple[RunConfig, DefaultPass]:
    """Return the configuration of a new run and what its pass follows from, and log what in it has no effect."""
    if document.data.get("inherited"):
        what = "inherited says how an older run began, and a new run cannot begin so."
        raise ConfigError(what, where=document.where(("inherited",)), advice="Leave the key out.")
    if ("max_steps",) in document.overrides and ("expected_examples",) not in document.overrides:
        document.data.pop("expected_examples", None)  # it is behind the file's length, as in another run's config.yaml
    _recognize(document, folders)
    config = validate_keys(document)
    for warning in config.schedule_warnings():
        _log.warning("%s", warning)
    if (delay := default_delay(config, document.data)) != config.delay:
        config = RunConfig.model_validate(document.data | {"delay": delay})  # a default pass may follow it
    default_pass = DefaultPass.of(config, document.data)
    return default_pass.applied(config), default_pass


def _keep_or_count_steps(document: Document, steps: Any, epochs: Any) -> None:
    """Give a complete document the steps that it had, or those of other epochs if its length may change."""
    data = document.data
    if steps is None:
        return
    data["max_steps"] = steps
    if data.get("num_train_epochs") in (None, epochs):
        return
    config = validate_keys(document)
    if config.expected_examples and "max_steps" not in fixed_keys(config):
        data["max_steps"] = config.steps_for(config.expected_examples)
        data["num_train_epochs"] = epochs  # the ledger records those of the start


def check_without_data(document: Document, folders: Sequence[Path]) -> None:
    """Raise ConfigError if the document is wrong whatever its data are."""
    _refuse_wrong_keys(document, folders)
    draft = deepcopy(document)
    if not fill_in_stand_ins(draft.data, folders):
        validate_keys(draft)
    elif errors := _errors_of_single_keys(draft):
        raise config_error({}, errors, draft)


def _refuse_wrong_keys(document: Document, folders: Sequence[Path]) -> None:
    """Raise ConfigError if there are unknown keys. It has the other errors that remain once those are replaced."""
    if wrong := wrong_keys(document):
        draft = deepcopy(document)
        follow(draft.data, {keys: key.advice for keys, key in wrong.items()})
        if isinstance(task := draft.data.get("task"), dict):
            task.pop("chat_template", None)  # one that the advice names has not been read
        fill_in_stand_ins(draft.data, folders)
        raise config_error(wrong, _errors_of_single_keys(draft), document)


def _recognize(document: Document, folders: Sequence[Path]) -> None:
    """Fill in the keys that follow from the data. That needs valid keys, so spellings are restored first."""
    draft = deepcopy(document)
    fill_in_stand_ins(draft.data, folders)
    _errors_of_single_keys(draft)
    for keys in document.spellings.keys() - draft.spellings.keys():
        _respell(document, keys)
    for keys in list(document.spellings):
        # A stand-in may have taken the task's place.
        if keys[0] == "task" and (keys[-1].endswith("_column") or keys[1:-1] == ("label_words",)):
            _respell_number(document, keys)
    recognize(document.data, folders, document.where)


def _apply(document: Document, folder: Path, overrides: Sequence[str], is_new_run: bool = True) -> list[Path]:
    """Write the overrides and absolute paths into the document, and return the folders that paths are relative to."""
    is_own_file = not is_of_a_run(document.data, folder)
    for name in [name for name in document.data if "." in name and name.split(".")[0] in RunConfig.model_fields]:
        _nest(document, name)
    for text in overrides:
        _override(document, text)
    if document.data.get("max_steps") == -1:  # transformers' way to leave it to the epochs
        document.data["max_steps"] = None
    task = document.data.get("task")
    if isinstance(task, dict) and task.get("kind") is None and task.get("template") is None:
        task.pop("template", None)  # without one, the kind follows from the data
    for keys in list(document.spellings):
        if keys in _PATHS or keys[:-1] in _PATHS:
            _respell_number(document, keys)
    document.written = {key: value for key, value in document.data.items() if isinstance(value, str)}
    folders = [folder, Path.cwd()]
    expand_paths(document, _PATHS, folders, is_new_run=is_new_run, is_own_file=is_own_file)
    if is_new_run:
        refuse_secrets(document.data)
    for keys in _PATHS:
        _resolve(document.data, keys, folders[::-1] if document.is_overridden(keys) else folders)
    _read_chat_template(document)
    return folders


def with_memory(config: RunConfig, text: str) -> RunConfig:
    """Return the configuration with another section `memory`, given as YAML, or raise a `ConfigError`."""
    return with_overrides(config, [f"memory={text}"])


def with_overrides(config: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Return a complete configuration with some keys changed, as `a.b=value`, or raise a `ConfigError`."""
    document = Document("the configuration", config.model_dump(mode="json"))
    for text in overrides:
        _override(document, text)
    return validate_keys(document)


def dump(config: RunConfig) -> str:
    """Return the configuration as YAML, with every settled key. `load` reads it back to an equal configuration."""
    return dump_yaml(config.model_dump(mode="json") | config.scheduled_keys)  # in JSON, steps are texts


def validate_keys(document: Document) -> RunConfig:
    """Return the configuration of a complete document, or raise a `ConfigError` with all its faults."""
    try:
        return RunConfig.model_validate(document.data)
    except ValidationError as error:
        if _keep_spellings(error, document):
            return validate_keys(document)
        raise config_error({}, error.errors(), document) from None


def _errors_of_single_keys(draft: Document) -> list[ErrorDetails]:
    """Return the errors of keys that are wrong by themselves. Whether keys fit cannot be judged with stand-ins."""
    try:
        RunConfig.model_validate(draft.data)
    except ValidationError as error:
        if _keep_spellings(error, draft):
            return _errors_of_single_keys(draft)
        return [details for details in error.errors() if details["loc"]]
    return []


def _keep_spellings(error: ValidationError, document: Document) -> bool:
    """Restore the spelling of texts that YAML read as numbers (`run_name: 1.10`). Return whether there were any."""
    kept = False
    for details in error.errors():
        keys = error_keys(details["loc"], document.data)
        if details["type"] != "string_type" or keys not in document.spellings or keys == ("trainable",):
            continue
        # `snapshot_dir: false` does not mean a folder of that name.
        if type(details["input"]) in (int, float) or (type(details["input"]) is bool and "label_words" in keys):
            _respell(document, keys)
            kept = True
    return kept


def _respell(document: Document, keys: Keys) -> None:
    """Replace a value by the text that it was written as."""
    section: Any = document.data
    for key in keys:
        parent = section
        index = int(key) if isinstance(section, list) else key
        section = parent[index]
    parent[index] = document.spellings.pop(keys)


def _respell_number(document: Document, keys: Keys) -> None:
    if document.spellings[keys][-1:].isdigit():
        _respell(document, keys)


def _override(document: Document, text: str) -> None:
    """Write one `a.b=value` into the document."""
    name, separator, value = text.partition("=")
    keys = tuple(name.strip().split("."))
    refuse_secrets(name, "the command line")
    refuse_secrets(value, name)
    if not separator or not all(keys):
        advice = "Write key=value or a.b=value."
        raise ConfigError(f"{text!r} is not an override.", where="the command line", advice=advice)
    for other in other_names(keys, document.data):
        (document.data["task"] if len(other) > 1 else document.data).pop(other[-1], None)
        document.forget(other)
    section, keys = _section_of(document, keys, repr(text), "the command line")
    is_template = keys[-1] in ("prompt", "choice_text") and value.startswith("{")  # for YAML this begins a mapping
    is_template |= keys[-1] == "chat_template" and "{" in value and value[0] not in "\"'"
    is_name = keys == ("run_name",) and value != "null"  # which may look like a number or a date
    is_separator = keys[-1] == "label_separator" and len(value) == 1  # for YAML, # begins a comment
    as_typed = is_template or is_name or is_separator
    document.forget(keys)
    section[keys[-1]] = value if as_typed else parse(value, f"the command line, {text}", document, keys)
    if keys[0] in LARGEST_SIZES and len(keys) == 2 and section[keys[-1]] is None:
        del section[keys[-1]]  # `batch_size.200=null` removes an entry
    document.lines = {known: line for known, line in document.lines.items() if known[: len(keys)] != keys}
    document.overrides[keys] = text


def _nest(document: Document, name: str) -> None:
    """Move a key that a file spells as an override does, `task.max_length`, into its section."""
    where = document.where((name,))
    section, keys = _section_of(document, tuple(name.split(".")), name, where)
    if keys[-1] in section:
        places = f"{where}, and {document.where(keys)}"
        raise ConfigError(f"The key {name} is given twice.", where=places, advice="Keep one of them.")
    section[keys[-1]] = document.data.pop(name)

    def moved(old: Keys) -> Keys:
        return (*keys, *old[1:]) if old[:1] == (name,) else old

    document.lines = {moved(old): line for old, line in document.lines.items()}
    document.spellings = {moved(old): text for old, text in document.spellings.items()}


def _section_of(document: Document, keys: Keys, subject: str, where: str) -> tuple[dict[str, Any], Keys]:
    """Return the section of a key, which is made if it is missing, and the key as that section spells it."""
    section = document.data
    if keys[0] == "trainable" and len(keys) > 1:
        keys = _open_trainable(section, keys)
    if keys[0] in LARGEST_SIZES and len(keys) > 1 and type(section.get(keys[0])) is int:
        section[keys[0]] = {"0": section[keys[0]]}  # `batch_size.200=64` goes on from the file's number
        document.forget(keys[:1])
    for depth, key in enumerate(keys[:-1], start=1):
        if section.get(key) is None:  # config.yaml has `quantization: null`
            section[key] = {}
            document.spellings.pop(keys[:depth], None)
        inner = section[key]
        if not isinstance(inner, dict):
            outer = ".".join(keys[:depth])
            what = f"{subject} sets a key inside {outer}, which is {inner!r} and has no keys."
            advice = f"Give the whole of it: {outer}='{{{'.'.join(keys[depth:])}: ...}}'."
            if STEP.fullmatch(keys[depth]) and type(inner) in (int, float) and keys[0] not in LARGEST_SIZES:
                advice = SCHEDULED_KEYS
            raise ConfigError(what, where=f"{where}, and {document.where(keys[:depth])}", advice=advice)
        section = inner
    return section, keys


def _open_trainable(data: dict[str, Any], keys: Keys) -> Keys:
    """Prepare for `trainable.NAME.KEY=...` where the file has the name alone, or its other spelling."""
    spellings = ("subspace", CORE) if keys[1] in ("subspace", CORE) else (keys[1],)
    if data.get("trainable") in spellings:
        data["trainable"] = {}
    trainable = data.get("trainable")
    name = next((name for name in spellings if isinstance(trainable, dict) and name in trainable), keys[1])
    return ("trainable", name, *keys[2:])


def _resolve(data: dict[str, Any], keys: Keys, folders: Sequence[Path]) -> None:
    """Make the path at `keys` absolute if it exists in one of the folders."""
    section, name = locate(data, keys)
    if isinstance(section.get(name), list):
        section[name] = [_absolute(element, folders) for element in section[name]]
    elif name in section:
        section[name] = _absolute(section[name], folders)


def _absolute(value: Any, folders: Sequence[Path]) -> Any:
    if not isinstance(value, str) or not value:
        return value
    for folder in folders:
        path = folder / os.path.expanduser(value)
        if exists(path):  # `path` itself raises an error in another user's closed folder
            # A link to a file keeps its own name, whose suffix tells the format.
            return str(path.parent.resolve() / path.name)
    return value


def _read_chat_template(document: Document) -> None:
    """Replace the name in `task.chat_template` by the template's text, so that the run never needs that file again."""
    task = document.data.get("task")
    if not isinstance(task, dict):
        return
    name = task.get("chat_template")
    if not isinstance(name, str) or is_jinja(name):
        return
    try:
        text = _template_of_file(Path(name)) if Path(name).is_file() else _template_of_model(name)
        if not is_jinja(text):
            raise ValueError("it has no Jinja template")
    except (OSError, ValueError, TypeError, KeyError, ModelError) as error:
        cause = error.what if isinstance(error, ModelError) else f"{reason(error)}."
        what = f"The chat template {name!r} cannot be read: {cause}"
        advice = "Name a Jinja file in UTF-8, or an instruct model: its folder, or OWNER/NAME on the hub."
        raise ConfigError(what, where=document.where(("task", "chat_template")), advice=advice) from error
    task["chat_template"] = text


def _template_of_file(path: Path) -> str:
    text = path.read_text("utf-8-sig")
    if path.suffix != ".json":
        return text
    template = dict(json.loads(text)).get("chat_template") or ""
    if isinstance(template, list):
        template = {entry["name"]: entry["template"] for entry in template}["default"]
    return str(template)


def _template_of_model(name: str) -> str:
    from zoray.model.weights.source import find, model_file

    if Path(name).is_dir():
        source = {"pretrained_model_name_or_path": name}
    elif "/" not in name or re.search(r"\.(jinja2?|j2|json|txt)$", name):
        raise ValueError("there is no such file or folder")
    else:
        source = find(SourceKeys(name, None, False), weights=False)
    paths = (model_file(source, file) for file in _TEMPLATE_FILES)
    return next((_template_of_file(path) for path in paths if path), "")
