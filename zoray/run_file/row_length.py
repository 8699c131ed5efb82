"""The default of `task.max_length`: the task's usual length, raised until no row is cut, up to the model's context.

The run's own encoder says whether a row is cut. No token is shorter than a byte, so short rows need no tokenizing.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from zoray.errors import ConfigError, DataError, ModelError
from zoray.schema import RunConfig
from zoray.schema.pass_size import PASS_TOKENS
from zoray.schema.privacy import hiding_key
from zoray.schema.section import listed
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import ClassificationTask, GenerationTask
from zoray.system.files import File, exists
from zoray.system.progress import printing_progress, with_progress

if TYPE_CHECKING:
    from zoray.data.encoders.base import Encoder
    from zoray.data.source import Row

_log = logging.getLogger(__name__)

_SHORT_CONTEXT = 512
"""Longest context that becomes the length of hidden data. A longer one would decide the memory and time of the run."""

_THINKING_TOKENS = 2048
"""Default `task.max_new_tokens` of a model that thinks. A thought that is cut leaves no answer to reward."""

_LEAVES_REMOTE_DATA = ContextVar("leaves_remote_data", default=False)


def fill_in_length(data: dict[str, Any], where: str) -> None:
    """Fill in `task.max_length`, and the keys that long rows need. If only a cluster can tell it, leave it out.

    Args:
        data: The keys of a run file, whose task is complete otherwise. They are changed in place.
        where: The place of the key, for messages.

    Raises:
        ConfigError: The data are hidden, and the model has a long context.
    """
    task = data["task"]
    with_room = _fill_in_new_tokens(data)
    if "max_length" in task:
        return
    task.setdefault("predict_whole_rows", True)
    try:
        config = RunConfig.model_validate({**data, "max_steps": 1, "task": task | with_room})
        context = context_of(config)
    except (ValidationError, ModelError):  # the run reports it
        return
    usual = config.task.max_length
    needed: float = usual
    if hidden := hiding_key(data):
        if context > _SHORT_CONTEXT:
            what = f"The key task.max_length is missing, and with {hidden} it is not taken from the data."
            raise ConfigError(what, where=where, advice="Give a number of tokens that no row exceeds, such as 1024.")
        needed = math.inf
    elif _is_measurable(config.task):
        try:
            needed = _measured(_with_length(config, int(min(usual, context))), context)
        except (DataError, ModelError):  # the run reports it, unless only the cluster has the data or the tokenizer
            if usual < context:
                return
            needed = math.inf
    length = task["max_length"] = int(min(needed, context))
    if needed > context and "skip_long_chats" in type(config.task).model_fields:
        task.setdefault("skip_long_chats", True)
    if length != usual:
        why = "is the model's context" if length == context else "covers the longest row"
        _log.warning("task.max_length is not given: %d %s", length, why)
    _split_long_batches(data, config, length)


def covering_held_out(config: RunConfig) -> RunConfig:
    """Return a stored run's keys with a length that cuts no held-out row, if `predict` would read such a row whole."""
    task = config.task
    # More few-shot examples would fit into a longer row, and they are part of the run.
    if not (task.predict_whole_rows and task.eval and _is_measurable(task)) or vars(task).get("examples"):
        return config
    context = context_of(config)
    if task.max_length >= context:
        return config
    try:
        needed = _measured(config.model_copy(update={"task": task.model_copy(update={"train": []})}), context)
    except DataError:  # opening the task reports it
        return config
    return _with_length(config, int(min(needed, context)))


def context_of(config: RunConfig) -> float:
    """Return the most tokens that a run's model reads, or infinity. Unlike `max_positions`, it needs no model.

    Raises:
        ModelError: The model's files cannot be read.
    """
    from zoray.model.weights.source import find, model_file, read_config

    described = read_config(config.model_keys)
    described |= described.get("text_config") or {}
    # T5 has relative positions, whatever its `n_positions` says, and so has DeBERTa without `position_biased_input`.
    names = ["max_position_embeddings"]
    if not described.get("is_encoder_decoder"):
        names += ["n_positions", "max_seq_len"]
    limit = next((described[name] for name in names if isinstance(described.get(name), int)), 0)
    if limit < 2 or not described.get("position_biased_input", True):
        return math.inf
    # RoBERTa's family declares two positions that it never uses, and its tokenizers know that.
    if path := model_file(find(config.model_keys, weights=False), "tokenizer_config.json"):
        with suppress(ValueError):  # loading the tokenizer reports it
            settings = json.loads(path.read_bytes())
            if settings.get("base_model_max_length", settings.get("model_max_length")) == limit - 2:
                return int(limit - 2)
    return int(limit)


@contextmanager
def leaving_remote_data() -> Iterator[None]:
    """Measure only the data of this machine during the block, in which a run file is completed for a cluster."""
    token = _LEAVES_REMOTE_DATA.set(True)
    try:
        yield
    finally:
        _LEAVES_REMOTE_DATA.reset(token)


def leaves_data(paths: Sequence[str]) -> bool:
    """Return whether these data are remote, within `leaving_remote_data`."""
    return _LEAVES_REMOTE_DATA.get() and not all(map(exists, paths))


def keys_for_cluster(config: RunConfig) -> dict[str, Any]:
    """Return a configuration's keys as JSON values, without a `task.max_length` that the cluster has yet to find."""
    keys = config.model_dump(mode="json")
    if "max_length" not in config.task.model_fields_set:
        del keys["task"]["max_length"]
        if not keys["task"].get("skip_long_chats"):
            keys["task"].pop("skip_long_chats", None)
    return keys


def _is_measurable(task: TaskSection) -> bool:
    """Return whether rows alone tell the length. An episode grows as it runs, and a user's `Task` may encode anyhow."""
    return task.implementation is None and not getattr(task, "has_turns", False)


def _split_long_batches(data: dict[str, Any], config: RunConfig, length: int) -> None:
    """Keep a batch with a long row within the memory of a usual pass. Its short rows then need less padding too."""
    task = config.task
    plan = config.plan
    rows = max(1, plan.perturbed_forwards) * plan.rows * task.rows_per_example
    if config.trainable_rule.is_linear_probe:
        rows = config.rows_read
    limit = max(PASS_TOKENS, rows * task.max_length)
    if rows * length > limit and not task.sampled_tokens and config.memory.max_tokens is None:
        data["memory"] = config.memory.model_dump(exclude_defaults=True) | {"max_tokens": limit}
        _log.warning("memory.max_tokens is not given: batches of more than %d tokens are split", limit)


def _fill_in_new_tokens(data: dict[str, Any]) -> dict[str, int]:
    """Raise the default `task.max_new_tokens` if it would cut answers: those of the data, or a model's thoughts.

    Returns:
        The usual `max_length` with room for those tokens, as a key. Nothing if the default stays.
    """
    task = data["task"]
    if "max_new_tokens" in task or hiding_key(data):
        return {}
    with suppress(ValidationError, ConfigError, DataError, ModelError):  # the run reports it
        config = RunConfig.model_validate({**data, "max_steps": 1})
        keys = config.task
        if not isinstance(keys, GenerationTask | RewardTask):
            return {}
        wanted, why = _wanted_new_tokens(config, leaves_data([*listed(keys.train), *listed(keys.eval)]))
        room = keys.max_length // 2 if "max_length" in task else context_of(config) / 2
        if min(wanted, room) > keys.max_new_tokens:
            task["max_new_tokens"] = int(min(wanted, room))
            _log.warning("task.max_new_tokens is not given: %d, since %s", task["max_new_tokens"], why)
            return {"max_length": int(min(keys.max_length + task["max_new_tokens"], 2 * room))}
    return {}


def _wanted_new_tokens(config: RunConfig, is_remote: bool) -> tuple[int, str]:
    """Return the tokens that a completion needs, with the reason; or 0 if the default suffices."""
    from zoray.data.source import find_files
    from zoray.run_file.data_size import with_tokenizer
    from zoray.run_file.thinking import thinks

    keys: Any = config.task
    if isinstance(keys, RewardTask):
        return _THINKING_TOKENS * thinks(config), "the model thinks before it answers"
    if is_remote:
        return 0, ""
    files = find_files(keys.train) + (find_files(keys.eval, held_out=True) if keys.eval else [])
    longest = with_tokenizer(_longest_answer, config, files, keys.max_new_tokens)
    return 2 * longest * (longest >= keys.max_new_tokens), f"the longest answer has {longest} tokens"


def _longest_answer(config: RunConfig, files: list[File], least: float) -> int:
    """Return the tokens of the longest answer that may have `least` of them, or 0."""
    from zoray.data.encoders.supervised import GenerationEncoder
    from zoray.data.parallel import row_chunks
    from zoray.data.tokens import token_ids
    from zoray.model.weights.source import load_tokenizer

    encoder = GenerationEncoder(config, load_tokenizer(config.model_keys))
    longest = 0
    for chunk in row_chunks(row for row in _rows(encoder, files) if _bytes(row) >= least):
        answers = [answer for row in chunk for answer in encoder.references(*row)]
        longest = max(longest, *map(len, token_ids(encoder.tokenizer, answers)))
    return longest


def _measured(config: RunConfig, context: float) -> float:
    """Return a length from the configuration's on that cuts no row, or infinity if the context does."""
    from zoray.data.forms import files_by_form
    from zoray.data.source import find_files
    from zoray.run_file.data_size import has_documents, with_tokenizer

    task = config.task
    if leaves_data([*listed(task.train), *listed(task.eval)]):
        raise DataError("The data are not on this machine.")
    files = find_files(task.train) if task.train else []
    if task.eval is not None:
        files += find_files(task.eval, held_out=True)
    length: float = task.max_length
    with printing_progress(is_hidden=False):
        for form, of_form in files_by_form(task, files):
            if length < math.inf and not has_documents(form, of_form):  # those are packed
                keys = _with_length(config.model_copy(update={"task": form}), int(length))
                length = with_tokenizer(_covering, keys, of_form, context)
    return length


def _covering(config: RunConfig, files: list[File], context: float) -> float:
    """Return what `_measured` does, for files of one form."""
    from zoray.data.encoders import make_encoder
    from zoray.data.parallel import row_chunks
    from zoray.model.weights.source import load_tokenizer

    tokenizer = load_tokenizer(config.model_keys)
    length = config.task.max_length
    added = math.inf  # at least the tokens that prompt and template add to any row
    with suppress(DataError, ConfigError):  # the run reports it
        encoder = first = make_encoder(config, tokenizer)
        rows = with_progress(_rows(encoder, files), "measuring the rows for task.max_length")
        for chunk in row_chunks(row for row in rows if _bytes(row) + added > length):
            for part in ([max(chunk, key=_bytes)], chunk):
                while (counts := _tokens(encoder, part)) is None:
                    if length >= context:
                        return math.inf
                    length = int(min(length + (1 << max(0, length.bit_length() - 3)), context))  # 512, 640, 768, ...
                    encoder = make_encoder(_with_length(config, length), tokenizer)
                added = min(added, min(counts, default=math.inf) + getattr(config.task, "max_new_tokens", 0))
            if encoder.prefix_length != first.prefix_length:  # more few-shot examples precede the earlier rows too
                return _covering(_with_length(config, length), files, context)
    return length


def _rows(encoder: Encoder[Any], files: list[File]) -> Iterator[Row]:
    """Yield the training and held-out rows alike. `Encoder.read` would import the user's rewards, for its warnings."""
    from zoray.data.source import find_column, read_rows

    task = encoder.task
    if not type(encoder).__module__.startswith("zoray."):
        yield from encoder.read(files, lambda _: None)
        return
    optional = task.optional_columns
    for cells, place in read_rows(files, task.columns, encoder.reads_all_columns):
        yield cells | {wanted: cells[name] for wanted in optional if (name := find_column(cells, wanted))}, place


def _tokens(encoder: Encoder[Any], rows: list[Row]) -> list[int] | None:
    """Return the number of tokens of each example of some rows, or None if any does not fit."""
    from zoray.data.encoders.reward import PromptTooLong
    from zoray.data.encoders.supervised import tokenize_texts

    task = encoder.task
    if isinstance(task, ClassificationTask):  # its encoder only reads rows
        texts = [cells[task.text_column] for cells, _ in rows]
        pairs = [cells[task.text_pair_column] for cells, _ in rows] if task.text_pair_column else None
        encoded = tokenize_texts(encoder.tokenizer, texts, pairs, task.max_length + 1)
        counts = list(map(len, encoded["input_ids"]))
        return None if max(counts) > task.max_length else counts
    try:
        examples = list(encoder.encode((dict(cells), place) for cells, place in rows))
    except PromptTooLong:
        return None
    is_cut = any(any(example.get("cut", ())) for example in examples)
    return None if is_cut else [len(example["tokens"]) for example in examples]


def _bytes(row: Row) -> int:
    return sum(len(str(cell).encode(errors="replace")) for cell in row[0].values())


def _with_length(config: RunConfig, length: int) -> RunConfig:
    return config.model_copy(update={"task": config.task.model_copy(update={"max_length": length})})
