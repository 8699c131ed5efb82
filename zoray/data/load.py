"""Opens the task of a configuration. At a private site, its key must first allow how the rows become tokens."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from importlib.metadata import version
from typing import TYPE_CHECKING, Any

from torch import nn

from zoray.data.base import Task, Unopened
from zoray.data.encoders import class_of, is_built_in
from zoray.data.examples import fingerprint
from zoray.data.parts.users import used_by
from zoray.data.parts.with_run import RunTokens
from zoray.data.preparation import Preparation, preparing
from zoray.data.private_rows import PrivateRows, PrivateSplit, columns_of
from zoray.data.prompting import divides_at_prompt, template_inputs
from zoray.data.tasks.reward import Reward
from zoray.data.tasks.supervised import CausalLM, Choices, Classification, Generation
from zoray.errors import ModelError
from zoray.model.weights.source import find, model_file
from zoray.privacy.account import check_rows
from zoray.privacy.binding import bind
from zoray.privacy.key import explained, read_key
from zoray.privacy.site_budgets import SiteFiles, check_first_run
from zoray.schema import RunConfig
from zoray.schema.fixed import fixed_keys
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import ClassificationTask, GenerationTask, LabelWordsTask, MultipleChoiceTask
from zoray.schema.traits import Trait
from zoray.spsa.directions import shape_of
from zoray.system.release import __version__

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_IMPLEMENTATIONS: dict[type, type] = {
    TaskSection: CausalLM,
    ClassificationTask: Classification,
    LabelWordsTask: Choices,
    MultipleChoiceTask: Choices,
    GenerationTask: Generation,
    RewardTask: Reward,
}
"""The `Task` of each section that names no `implementation`."""

_TOKEN_TRAITS = frozenset({Trait.DOUBLE_BOS, Trait.SEPARATE_CHOICES, Trait.SPACED_ANSWERS})
"""The traits that encoders read."""

_ROWS_FORMAT = 10
"""The last format that reads rows otherwise than the one before, where no trait keeps the former way."""

_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json")


def open_task(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    for_training: bool = True,
    preparation: Preparation | None = None,
) -> Task[Any]:
    """Open the task of a configuration. Its data are tokenized unless this machine or the run has the tokens.

    To train on it or to evaluate, call `zoray.step.loading.task.load_task`, which adds the objective of rewards or DPO.

    Args:
        for_training: Whether others may see the outcome. If not, a private site's key is neither needed nor bound.
        preparation: The run that shares the tokens, and the workers. Sites and private runs use neither.

    Raises:
        DataError: Data are missing, empty or malformed, or do not fit the task.
        ConfigError: A function in `objective` cannot be imported, or a private site's key refuses the run.
    """
    needs_key = for_training and config.privacy and config.site
    rows = _allowed_rows(config, tokenizer) if needs_key else None
    section = config.task
    keys = config.data_keys if is_built_in(section) else config  # a user's task or encoder may read any key
    run = preparation.run.run if preparation and preparation.run else None
    with preparing(None if config.hides_data else preparation), used_by(run):
        task: Task[Any] = class_of(section, section.implementation, _IMPLEMENTATIONS)(keys, tokenizer)
        if rows is not None and isinstance(task.train_split, PrivateSplit):
            task.train_split.known_rows = rows
        return task


def task_of_worker(config: RunConfig, tokenizer: PreTrainedTokenizerBase, run: RunTokens | None) -> Task[Any]:
    """Return a task that has no examples, and serves only for `job_of_form`."""
    assert not config.hides_data
    try:
        return open_task(config, tokenizer, preparation=Preparation(run, is_worker=True))
    except Unopened as unopened:
        return unopened.task


def encoding_of(config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> dict[str, object]:
    """Return what turns a private run's rows into examples, as JSON values."""
    assert config.privacy is not None
    return {
        **{name: value for name, value in fixed_keys(config).items() if name.startswith("task.")},
        "Zoray's format": _ROWS_FORMAT,
        **({"the division of prompts": True} if divides_at_prompt(config) else {}),
        **{f"the trait {trait}": True for trait in config.traits & _TOKEN_TRAITS},
        "loss": config.loss,  # DPO ends each choice with the EOS token
        "privacy.unit": config.privacy.unit,
        "the model's chat template": getattr(tokenizer, "chat_template", None),
        "the model's EOS tokens": template_inputs(config, tokenizer),
        # Whoever trains on their own rows may give each machine another copy of the model.
        **(_file_digests(config, _TOKENIZER_FILES) if config.site else {}),
    }


def _allowed_rows(config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> PrivateRows:
    """Bind a site's key before any row is read. Then read the rows as they are, and check that they are the key's."""
    privacy = config.privacy
    site = config.site
    assert privacy is not None and site is not None
    key = read_key(privacy.key, site)
    key.check_limits(privacy.epsilon, privacy.delta)
    with explained(key.store):
        if key.site is None and SiteFiles(key.store, site).record() is None:
            check_first_run(key.store, site, sorted(config.sites or ()), columns_of(config), privacy.unit)
    # config.json decides if the model is an encoder-decoder, and on which tokens `check_tokens` fails.
    bind(key, site, "encoding", encoding_of(config, tokenizer) | _file_digests(config, ["config.json"]))
    # A tokenizer's files may name others. Its loaded state covers those, but is spelled anew by each version.
    versions = f"{__version__}-{version('transformers')}-{version('tokenizers')}"
    loaded = {"the tokenizer": fingerprint([], tokenizer, _file_digests(config, tokenizer.vocab_files_names.values()))}
    bind(key, site, f"tokenizer-{versions}", loaded)
    rows = PrivateRows(config)
    check_rows(key, site, rows.digest)
    return rows


def _file_digests(config: RunConfig, names: Iterable[str]) -> dict[str, str]:
    """Return the SHA-256 (hex) of each of these files that the model has."""
    source = find(config.model_keys, weights=False)
    paths = {name: model_file(source, name) for name in names}
    return {name: hashlib.sha256(path.read_bytes()).hexdigest() for name, path in paths.items() if path}


def check_tokens(task: Task[Any], model: nn.Module) -> None:
    """Raise ModelError if the data have tokens that the model has no embedding for."""
    rows = shape_of(model.get_input_embeddings().weight)[0]  # type: ignore[operator]
    if task.largest_token >= rows:
        raise ModelError(
            f"The tokenizer makes token {task.largest_token}, but the model has embeddings for {rows} tokens.",
            where="model",
            advice="Use the tokenizer the model was made with, or resize its embeddings.",
        )
