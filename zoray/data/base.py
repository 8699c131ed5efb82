"""What all kinds of tasks share: examples that are tokenized once, and batches that are a function of their number."""

from __future__ import annotations

import hashlib
import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Iterator, Sequence
from copy import copy
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from zoray.data import DataConfig, dependencies
from zoray.data.encoders import encoder_of_form, make_encoder
from zoray.data.encoders.base import Encoder
from zoray.data.examples import Examples, fingerprint, first_epoch, fixed_sample, ids_after, open_examples
from zoray.data.forms import files_by_form
from zoray.data.held_out import (
    COMPARED_COLUMNS,
    UNUSED_SHARE,
    Compared,
    also_trained,
    can_compare,
    nothing_held_out,
    overlap_warning,
)
from zoray.data.parallel import Job, encode_all
from zoray.data.parts.cache import Cache
from zoray.data.parts.contents import Shared, key_of, local_key
from zoray.data.preparation import current_preparation
from zoray.data.private_rows import make_split
from zoray.data.prompting import template_inputs
from zoray.data.readers.position import share_read
from zoray.data.sampled_rows import sampled_rows
from zoray.data.source import Row
from zoray.data.split import Split
from zoray.data.tokens import Example
from zoray.data.unused import cut_sentence, sample_sentence, taken_by_code
from zoray.errors import ConfigError, DataError
from zoray.ledger.header import Prompting
from zoray.model.forward.batch import IGNORED, Batch, Divisible
from zoray.model.forward.objective import Objective
from zoray.model.forward.score import ACCURACY, F1, Score
from zoray.model.weights.source import padding_id
from zoray.schema import RunConfig
from zoray.schema.section import Paths, named
from zoray.schema.tasks.base import TaskSection
from zoray.schema.traits import Trait
from zoray.system.files import File, cache_root
from zoray.system.progress import with_progress
from zoray.upload_names import with_submitted_names
from zoray.user_code.functions import import_function

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

WeightedBatch = tuple[Batch, torch.Tensor]
"""A batch, and the weight of each example's loss in the gradient."""

_EVAL_TOKENS = 1024
"""Tokens in a forward beyond which a token takes no less time."""

_FEWEST_EVAL_BATCHES = 16
"""Batches that remain when they grow. Replicas divide them, and the standard error of a change comes from them."""

_QUICKLY_COMPARED = 50_000
"""Number of training and held-out examples that are compared in a moment."""


class Unopened(BaseException):
    """Ends a task's constructor in a worker, at the point where the process that reads the rows takes its jobs."""

    def __init__(self, task: Task[Any]) -> None:
        super().__init__()
        self.task = task


class Task[Section: TaskSection](ABC):
    """Training data and held-out data. `batch` and `eval_batch` are pure functions of their arguments.

    A kind of task says how a row becomes an example (`encode`) and how examples become a batch (`collate`).

    Attributes:
        settings: The section `task` of the configuration.
        objective: What training minimizes and evaluations measure.
        num_labels, id2label: Number of classes of a classification head, and their names if the data have names.
        prefix_length: Number of tokens in the few-shot prefix that all prompts share. Truncation keeps it.
        warnings: What the user should know about the data.
        train_split: Reader and encoder of the training rows.
        eval_size: Number of held-out examples that are evaluated, or 0 without held-out data.

    Example:
        A task with the loss on the last token only. A `TaskSection` names it as its `implementation`.

        >>> class LastToken(zoray.Task):
        ...     def collate(self, examples, ids, *, training):
        ...         rows = examples.lists("tokens", ids)
        ...         return self.padded(rows, starts=torch.tensor([len(row) - 1 for row in rows]))
        >>> task = LastToken(zoray.config.load("run.yaml"), tokenizer)
        >>> labels = task.batch([0, 1])["labels"]
        >>> (labels != -100).sum(dim=1).tolist()
        [1, 1]
    """

    num_labels: int | None = None
    id2label: dict[int, str] | None = None
    _left_out = 0

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self._task_state = dependencies.attributes_of(self)  # what a subclass has prepared for `encode`
        self.encoder: Encoder[Section] = make_encoder(config, tokenizer)
        self._encoder_state = dependencies.of_encoder(self.encoder)
        self.settings = self.encoder.task
        self._config = config
        self.prefix_length = self.encoder.prefix_length
        self.tokenizer = tokenizer
        self.pad_id = padding_id(tokenizer)
        self.objective = Objective(score_of(config.objective, config.task.functions_dir))
        self.warnings: list[str] = []
        # No bound method: a cycle would keep the processes of reward functions alive after the task.
        self._warn = partial(_append_once, self.warnings)
        self.train_split = make_split(config, self._warn)
        if current_preparation().is_worker:
            raise Unopened(self)
        train_limit, eval_limit = self.train_split.row_limits()
        self._train = self._open(self.train_split, config.task.train, train_limit, config.seed)
        self._held_out: Examples | None = None
        if config.task.held_out is not None:
            self._held_out = self._open(make_split(config, self._warn, held_out=True), config.task.held_out, eval_limit)
        if config.task.eval is not None and config.task.eval_share:
            self._warn(UNUSED_SHARE)
        self._is_trained = self._find_trained()
        scored = np.flatnonzero(~self._is_trained | config.task.score_trained_rows)
        if self._held_out is not None and not len(scored):
            raise nothing_held_out()
        if trained := np.flatnonzero(self._is_trained).tolist():
            self._warn(overlap_warning(config.task, trained, len(self._is_trained)))
        self._left_out = len(self._is_trained) - len(scored)
        self._eval_ids = scored[fixed_sample(len(scored), config.max_eval_samples)]
        self._eval_batch_size = config.rows_read
        if self._held_out is not None:
            # Batches of equal length need little padding.
            sizes = self._held_out.sizes("tokens", self._eval_ids)
            self._eval_ids = self._eval_ids[np.argsort(sizes, kind="stable")]
            self._eval_batch_size = _eval_batch_size(config, sizes)
        self.train_size = len(self._train)
        self.eval_size = len(self._eval_ids)
        if self.eval_size < len(scored):
            self._warn(sample_sentence(self.eval_size))
        self.warnings += config.size_warnings(self.train_size)

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Turn rows into examples with the columns that `collate` needs.

        It is called for each chunk of rows, perhaps in another process, and must keep nothing between calls. The
        column `cut` is [1] where text did not fit into `max_length`.
        """
        return self.encoder.encode(rows)

    def job_of_form(self, form: int) -> Job:
        """Return the job that encodes the rows of one of `task.forms`."""
        return self._job(self._for_form(self.settings.forms[form]), form, self.train_split)

    @abstractmethod
    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return the batch of some examples, for training or for an evaluation."""

    @property
    def eval_batches(self) -> int:
        """Return the number of batches in an evaluation. It does not depend on the number of replicas."""
        return math.ceil(self.eval_size / self._eval_batch_size)

    @property
    def eval_tokens(self) -> int:
        """Return the number of tokens that an evaluation reads, and that it generates at most."""
        if self._held_out is None:
            return 0
        generated = getattr(self.settings, "max_new_tokens", 0) * self.eval_size
        return int(self._held_out.sizes("tokens", self._eval_ids).sum()) + generated

    @property
    def digest(self) -> str:
        """Return the SHA-256 (hex) of the tokenized training data."""
        return self._train.digest

    @property
    def prompting(self) -> Prompting | None:
        """Return how the training data went through the chat template, if they did."""
        return self.train_split.prompting(self.encoder, self._train.variables)

    @property
    def eval_digest(self) -> str:
        """Return a digest (hex) of what evaluations measure: their examples, and the function that scores them."""
        if self._held_out is None:
            return ""
        measured = f"{self._held_out.digest} {self.eval_size} {self.objective.identity}"
        if self._left_out:
            measured += f" without {self._left_out}"
        return hashlib.sha256(measured.encode()).hexdigest()[:16]

    def count_also_trained(self) -> int:
        """Return how many of the evaluated examples are trained on too: none without `task.score_trained_rows`."""
        return int(self._is_trained[self._eval_ids].sum())

    def left_out_examples(self) -> list[tuple[int, ...]]:
        """Return the tokens of the held-out examples that are not evaluated, because they are trained on."""
        if self._held_out is None or not self._left_out:
            return []
        return [tuple(row.tolist()) for row in self._held_out.lists("tokens", np.flatnonzero(self._is_trained))]

    @cached_property
    def units(self) -> list[npt.NDArray[np.int64]]:
        """Return the indices of the training examples of each `privacy.unit`."""
        hashes = self._train.column("unit").numpy().reshape(-1, 2)
        _, numbers, sizes = np.unique(hashes, axis=0, return_inverse=True, return_counts=True)
        return np.split(np.argsort(numbers.ravel(), kind="stable"), np.cumsum(sizes)[:-1])

    @property
    def largest_token(self) -> int:
        """Return the largest token id of both splits. The model needs an embedding for it."""
        splits = [split for split in (self._train, self._held_out) if split is not None]
        return max(self.pad_id, *(max(split.tokens, default=0) for split in splits))

    @property
    def tokens_per_example(self) -> float:
        """Estimate from a sample how many tokens an example has in a training batch, without padding."""
        sample = fixed_sample(self.train_size, 256)
        return float(self.batch(sample)["attention_mask"].sum()) / len(sample)

    def tokens_among(self, candidates: Sequence[int]) -> list[int]:
        """Return the candidate tokens that occur in the training data."""
        return sorted(set(candidates).intersection(self._train.tokens))

    def of_step(self, seed: int, step: int, count: int) -> npt.NDArray[np.int64]:
        """Return the indices of the training examples of a step, in a run that reads `count` in each."""
        return ids_after(seed, self.train_size, step * count, count)

    def following(self, seed: int, first: int, count: int) -> npt.NDArray[np.int64]:
        """Return the indices of the `count` training examples that a run reads after its `first` ones.

        Raises:
            ConfigError: A subclass has its own order in `of_step`, which this method would not continue.
        """
        if type(self).of_step is not Task.of_step and type(self).following is Task.following:
            what = f"The batch cannot change, because {type(self).__name__} chooses each step's examples in of_step."
            raise ConfigError(what, where="task.kind", advice="Override `following` too, or keep the batch fixed.")
        return ids_after(seed, self.train_size, first, count)

    def lengths(self, ids: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the number of tokens of each of these training examples."""
        return self._train.sizes("tokens", ids)

    def longest_first(self, ids: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the indices of training examples, sorted by their number of tokens."""
        return ids[np.argsort(-self.lengths(ids), kind="stable")]

    def first(self, start: int, count: int) -> npt.NDArray[np.int64]:
        """Return `count` indices from `start` on, of a shuffle of the training data that every run shares."""
        return first_epoch(0, self.train_size, start, count)

    def batch(self, ids: Iterable[int], step: int = 0) -> Batch:
        """Return the training examples of those indices, in that order. Sampling seeds depend on the step."""
        return self.collate(self._train, [int(index) for index in ids], training=True)

    def divisible_batch(self, ids: npt.NDArray[np.int64], step: int = 0) -> Batch:
        """Return `batch`, in a form that a replica can split if it does not fit into memory."""
        return Divisible(lambda part: self.batch(part, step), ids)

    def gradient_batches(self, model: nn.Module, ids: npt.NDArray[np.int64], rows: int) -> list[WeightedBatch]:
        """Return the batches of `rows` examples whose weighted losses have the task's gradient.

        `rows` divides `len(ids)`.
        """
        return [(self.batch(group), torch.ones(rows)) for group in self.longest_first(ids).reshape(-1, rows)]

    def no_gradient(self) -> DataError:
        """Return the error for `gradient_batches` whose gradient is 0 or not finite."""
        what = "The first examples give no bases for subspace adapters: their loss does not change, or is not finite."
        return DataError(what, where="task.train", advice="Check the data. With float16, try dtype: bfloat16.")

    def eval_batch(self, shard: int) -> Batch:
        """Return batch number `shard` of the evaluation, 0 <= shard < eval_batches. All have nearly one size."""
        if self._held_out is None or not 0 <= shard < self.eval_batches:
            raise IndexError(f"evaluation batch {shard} of {self.eval_batches}")
        start = self.eval_size * shard // self.eval_batches
        end = self.eval_size * (shard + 1) // self.eval_batches
        held_out = self._held_out
        return Divisible(lambda ids: self.collate(held_out, ids.tolist(), training=False), self._eval_ids[start:end])

    def padded(self, rows: Sequence[torch.Tensor], starts: torch.Tensor) -> Batch:
        """Make a batch of rows of tokens, padded on the right. Labels are the tokens from `starts` (rows,) on."""
        if self.encoder.seq2seq:
            sources = [row[:start] for row, start in zip(rows, starts.tolist(), strict=True)]
            targets = [row[start:] for row, start in zip(rows, starts.tolist(), strict=True)]
            mask = self.pad([torch.ones_like(source) for source in sources], 0)
            labels = self.pad(targets, IGNORED)  # with a width of their own
            return {"input_ids": self.pad(sources, self.pad_id), "attention_mask": mask, "labels": labels}
        ids = self.pad(rows, self.pad_id)
        lengths = torch.tensor([len(row) for row in rows])
        positions = torch.arange(ids.shape[1])
        mask = positions < lengths[:, None]
        labels = ids.where(mask & (positions >= starts[:, None]), IGNORED)
        return {"input_ids": ids, "attention_mask": mask.long(), "labels": labels}

    def prompts(self, rows: Sequence[torch.Tensor]) -> Batch:
        """Return `prompt_ids` and `prompt_mask`, padded on the left so that text can follow on the right."""
        flipped = [row.flip(0) for row in rows]
        return {
            "prompt_ids": self.pad(flipped, self.pad_id).flip(1),
            "prompt_mask": self.pad([torch.ones_like(row) for row in flipped], 0).flip(1),
        }

    def pad(self, rows: Sequence[torch.Tensor], value: int) -> torch.Tensor:
        """Pad rows on the right to the length of the longest."""
        return pad_sequence(list(rows), batch_first=True, padding_value=value).long()

    def _open(self, split: Split, path: Paths, count: int | None, seed: int = 0) -> Examples:
        """Return the examples of all rows, or of a sample of at most `count`."""
        files = split.files(path)
        warnings: list[str] = []
        preparation = current_preparation()
        groups = files_by_form(self.settings, files)
        parts = [(self._for_form(form), self.settings.forms.index(form), of_form) for form, of_form in groups]
        signatures = [self._signature(), *(task._signature() for task, _, _ in parts if task is not self)]
        has_every_class = not split.held_out and Trait.RANDOM_PROBE_ROWS not in self._config.traits
        recipe = [signatures, split.cache_keys, count, (seed, has_every_class) if count else None]
        cache = self._cache(split, path, files, recipe)
        reading = partial(with_progress, share=lambda _: share_read(files))

        def make() -> Iterator[Example]:
            ids: set[int] | None = None
            if count is not None:
                classes = (
                    task._classes_of(row) if has_every_class else ()
                    for task, _, of_form in parts
                    for row in split.rows(task.encoder, of_form, warnings.append)
                )
                ids = sampled_rows(reading(classes, f"counting {named(path)}"), count, seed)
            numbers = itertools.count()
            for task, form, of_form in parts:
                rows = iter(split.rows(task.encoder, of_form, warnings.append))
                if (first := next(rows, None)) is None:
                    continue  # `task.eval_share` has put this form's rows on the other side
                rows = itertools.chain([first], rows)
                if ids is not None:
                    rows = (row for row in reading(rows, f"sampling {named(path)}") if next(numbers) in ids)
                job = self._job(task, form, split)
                examples = encode_all(job, rows, named(path), preparation.spread, cache, files)
                yield from split.finish(task.encoder, examples, warnings.append)

        examples = open_examples(cache.folder.name, make, warnings, cache=cache)
        for warning in examples.warnings:
            self._warn(warning)
        if examples.cut:
            self._warn(cut_sentence(named(path), examples.cut, len(examples)))
        return examples

    def _classes_of(self, row: Row) -> Iterable[Hashable]:
        """Return the classes of a row, if the task has any."""
        return ()

    def _find_trained(self) -> npt.NDArray[np.bool_]:
        """Return whether each held-out example, or its prompt, is trained on. Private rows must not decide that."""
        held_out = self._held_out
        task = self._config.task
        if held_out is None or self._config.privacy or not can_compare(task):
            return np.zeros(len(held_out or ()), bool)

        def compare() -> npt.NDArray[np.bool_]:
            training = with_progress(_compared(self._train), "comparing the held-out examples")
            flags = np.zeros(len(held_out), bool)
            flags[also_trained(_compared(held_out), training, self.settings, self.encoder.masked)] = True
            return flags

        if len(self._train) + len(held_out) <= _QUICKLY_COMPARED:
            return compare()
        # The flags are stored as the tokens of one example, so that a replica that joins need not read all data.
        split = self.train_split
        files = split.files(task.train)
        recipe = ["also trained", self._train.digest, held_out.digest]
        cache = self._cache(split, task.train, files, recipe)
        stored = open_examples(cache.folder.name, lambda: [{"tokens": compare().astype(int).tolist()}], cache=cache)
        return stored.column("tokens").numpy().astype(bool)

    def _cache(self, split: Split, path: Paths, files: list[File], recipe: object) -> Cache:
        """Return the place of what a recipe makes of the files of a path: on this machine, and perhaps with the run."""
        run = current_preparation().run_for(files)
        shared = Shared(run, files, recipe, partial(split.files, path)) if run else None
        return Cache(cache_root() / split.cache_folder / local_key(files, recipe), split.cache_mode, shared)

    def _signature(self) -> str:
        """Return a hash of all that the examples of any rows in this task's form depend on."""
        vocabulary = fingerprint([], self.tokenizer, {})  # first: it resets what earlier calls left in the tokenizer
        keys: dict[str, object] = {
            "task": self._task_state,
            "encoder": self._encoder_state,
            "tokenizer": dependencies.of_tokenizer(self.tokenizer),
            "eos_tokens": template_inputs(self._config, self.tokenizer),
            "taken": taken_by_code(self.settings),  # the warning of unused columns is cached too
        }
        if isinstance(self._config, RunConfig):
            keys["code"] = dependencies.of_user_code(self._config, type(self), type(self.encoder))
        return key_of([], [vocabulary, keys])

    def _job(self, of_form: Self, form: int, split: Split) -> Job:
        encode = split.encoding(of_form.encoder, of_form.encode)
        return Job(encode, form, of_form._signature)

    def _for_form(self, form: Section) -> Self:
        """Return a task that encodes the rows of one of `task.forms`."""
        if form is self.settings:
            return self
        task = copy(self)
        task.encoder = encoder_of_form(self._config, form, self.tokenizer)
        task._encoder_state = dependencies.of_encoder(task.encoder)
        task.settings = task.encoder.task
        return task


def _compared(examples: Examples) -> Iterator[Compared]:
    names = [name for name in COMPARED_COLUMNS if name in examples.column_names]
    return (dict(zip(names, values, strict=True)) for values in zip(*map(examples.each, names), strict=True))


def _eval_batch_size(config: DataConfig, lengths: npt.NDArray[np.int64]) -> int:
    """Return the examples in a batch of an evaluation: `rows_read`, or more if they are short.

    It depends on the run file and the data alone, and so do the bits of the result.
    """
    if config.task.generates:
        return config.rows_read
    most = rows_at_once(config, int(lengths.max(initial=1)))
    return max(config.rows_read, min(most, len(lengths) // _FEWEST_EVAL_BATCHES))


def rows_at_once(config: DataConfig, length: int) -> int:
    """Return how many examples of at most this many tokens share a forward without gradients."""
    tokens = min(_EVAL_TOKENS, config.rows_read * config.task.max_length)  # the memory plan has room for these
    return max(config.rows_read, tokens // max(1, length))


def _append_once(warnings: list[str], text: str) -> None:
    text = with_submitted_names(text)
    if text not in warnings:
        warnings.append(text)


def score_of(objective: str, folder: str | None = None) -> Score | None:
    """Return the score that a configuration names, or None for the loss. `folder` is `task.functions_dir`.

    Raises:
        ConfigError: A function that cannot be imported.
    """
    if ":" in objective:
        function, identity = import_function(objective, "objective", folder)
        return Score(objective, function, 0.0, identity)
    return {"accuracy": ACCURACY, "f1": F1}.get(objective)
