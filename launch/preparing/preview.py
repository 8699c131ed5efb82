"""`zoray preview`: what the model will read and learn, by the code that a run uses, without Ray or weights."""

from __future__ import annotations

import json
import os
import random
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain, groupby, islice
from statistics import median
from typing import TYPE_CHECKING, Any

from rich.console import Console
from rich.text import Text

from launch.results.parent import take_parent
from launch.runtime.preflight import check_prompt
from launch.runtime.recipe_notes import recipe_notes
from launch.terminal.console import plain_console
from zoray.data.class_labels.classes import Classes, read_classes
from zoray.data.encoders import encoder_of_form, make_encoder
from zoray.data.encoders.base import Encoder
from zoray.data.encoders.supervised import encode_texts
from zoray.data.forms import files_by_form
from zoray.data.held_out import UNUSED_SHARE, also_trained, can_compare, nothing_held_out, overlap_warning
from zoray.data.parallel import Encode, row_chunks
from zoray.data.private_rows import make_split
from zoray.data.prompting import VARIABLES
from zoray.data.source import CONTINUED, Row
from zoray.data.split import Split
from zoray.data.tokens import Example, trained_mask
from zoray.data.unused import cut_sentence, sample_sentence
from zoray.errors import ConfigError
from zoray.model.forward.shared_prefixes import passes_share_prefixes, saved_tokens
from zoray.model.weights.masked import refuse_encoder
from zoray.model.weights.source import load_tokenizer
from zoray.plurals import counted
from zoray.run_file.differences import differences_of, differences_to_show
from zoray.run_file.load import RunFile
from zoray.run_file.recipe_choice import describe_training
from zoray.schema import RunConfig
from zoray.schema.section import Paths, named
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import ClassificationTask, GenerationTask, LabelWordsTask, MultipleChoiceTask
from zoray.system.files import File
from zoray.upload_names import with_submitted_names

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_IGNORED = -100
"""The label of tokens that are not trained."""

_CHUNKS = 2
"""Number of chunks of rows that are tokenized for the counts: up to 2,048 rows, or half a million characters."""

_COUNTING_SECONDS = 3.0
"""CPU time for counting the rows after those."""

_MAX_LISTED_CLASSES = 20

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Characters that a terminal would obey."""


@dataclass(frozen=True, slots=True)
class _ModelInput:
    """An example as the model gets it.

    Attributes:
        input_ids: Tokens that it reads.
        labels: One for each of those tokens, an encoder-decoder's target, the number of a class, or a 0 or 1
            for each class.
        target: Text of the labels, unless they are among the tokens that it reads.
        cut: Whether text did not fit into `max_length`.
    """

    input_ids: list[int]
    labels: list[int] | int | tuple[int, ...]
    target: str | None
    cut: bool

    @property
    def trained(self) -> list[int]:
        """Return the tokens that the loss is on."""
        return [label for label in self.labels if label != _IGNORED] if isinstance(self.labels, list) else []


def preview(config_path: str, overrides: list[str], as_json: bool = False, count: int | None = None) -> None:
    """Print the first examples of a run with their trained tokens, and counts of its data.

    Args:
        config_path, overrides: As in `zoray train`.
        as_json: Whether to print only an object for each example: `text`, `trained_text`, `input_ids`, `labels`,
            and the run's `warnings` and `differences` from TRL.
        count: Number of examples. Default: 3, and 10 as JSON.

    Raises:
        ZorayError: The run would not start with these rows.
    """
    config = RunFile(config_path, overrides, take_parent=take_parent).complete()
    check_prompt(getattr(config.task, "prompt", None) or "", isinstance(config.task, LabelWordsTask | GenerationTask))
    with _without_torch(config):
        data = _Preview(config, load_tokenizer(config.model_keys))
        refuse_encoder(config.model_keys)
        try:
            if as_json:
                data.print_json(10 if count is None else count)
            else:
                data.print_text(plain_console(), 3 if count is None else count)
        finally:
            for warning in dict.fromkeys(map(with_submitted_names, data.warnings)):
                plain_console(stderr=True).print(f"warning: {_printable(warning)}")
        for note in recipe_notes(config):
            plain_console(stderr=True).print(f"note: {note}")


@contextmanager
def _without_torch(config: RunConfig) -> Iterator[None]:
    """Hide torch from `transformers`, which then imports in under half the time. Code of others may need it."""
    if config.trust_remote_code or config.task.functions or sys.modules.keys() & {"torch", "transformers"}:
        yield
        return
    os.environ.setdefault("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")
    sys.modules["torch"] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        # A later import must see torch.
        for name in [name for name in sys.modules if name.partition(".")[0] in ("torch", "transformers")]:
            del sys.modules[name]


class _Preview:
    """The examples of a run's files.

    Attributes:
        warnings: What has been noticed so far.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self._config = config
        self._tokenizer = tokenizer
        self._encoder = make_encoder(config, tokenizer)
        self._classes: Classes | None = None
        self.warnings: list[str] = []
        self._training = make_split(config, self.warnings.append)
        if isinstance(config.task, ClassificationTask):
            self._classes = read_classes(config)
            self.warnings += self._classes.warnings

    def print_json(self, count: int) -> None:
        """Print the first examples, one JSON object a line."""
        examples = self._first_examples(max(0, count))
        if self._has_episodes:
            examples = self._first_prompts(len(examples))
        self._warn_of_cuts(named(self._config.task.train), examples)
        differences = [
            {"name": entry.name, "zoray": entry.zoray, "trl": entry.trl} for entry in differences_of(self._config)
        ]
        notes = {"warnings": list(dict.fromkeys(map(with_submitted_names, self.warnings))), "differences": differences}
        for example in examples:
            trained = self._decode(example.trained) if example.target is None else example.target
            texts = {"text": self._decode(example.input_ids), "trained_text": trained}
            print(json.dumps({**texts, "input_ids": example.input_ids, "labels": example.labels, **notes}))

    def print_text(self, console: Console, count: int) -> None:
        """Print the first examples, and the counts of the training and the held-out data."""
        task = self._config.task
        held_out = make_split(self._config, self.warnings.append, held_out=True)
        if self._has_episodes:
            for number, prompt in enumerate(self._first_prompts(max(0, count)), start=1):
                self._print_example(console, number, prompt, [])
            count = 0
        has_chats = False
        for key, split, path in (("train", self._training, task.train), ("eval", held_out, task.held_out)):
            if path is None:
                continue
            parts = self._encoders(split, path)
            for encoder, files in parts:
                rows = encoder.read(files, self.warnings.append, split.held_out)
                chunks = list(islice(row_chunks(rows), _CHUNKS))
                name = named(path if len(parts) == 1 else [file.path for file in files])
                heading = f"task.{'eval_share' if split.held_out and task.eval is None else key}: {_printable(name)}"
                if not chunks:
                    console.print(heading, style="bold")
                    console.print(f"  {'no' if split.held_out else 'every'} row is held out")
                    continue
                examples = list(self._examples(split, encoder, chunks, self.warnings.append))
                for number, example in enumerate(examples[: max(0, count)] if key == "train" else (), start=1):
                    self._print_example(console, number, self._model_input(example), self._wrong_choices(example))
                console.print(heading, style="bold")
                if split.held_out:
                    self._warn_of_overlap(examples, is_all=len(parts) == 1 and len(chunks) < _CHUNKS)
                inputs = [self._model_input(example) for example in examples]
                has_chats |= any(example.get(VARIABLES) for example in examples)
                self._warn_of_cuts(name, inputs)
                if split.held_out and (limit := self._config.max_eval_samples) and len(examples) > limit:
                    self.warnings.append(sample_sentence(limit))
                read = sum(not cells.get(CONTINUED) for chunk in chunks for cells, _ in chunk)
                counts = self._counts(
                    examples, inputs, is_all_training=key == "train" and len(parts) == 1 and not task.eval_share
                )
                savings = self._savings(inputs) if key == "train" else []
                for line in (*_row_counts(read, rows, len(examples)), *counts, *savings):
                    console.print(f"  {_printable(line)}")
        for line in self._training.review():
            console.print(_printable(line))
        console.print(_printable(describe_training(self._config)))
        if differences := differences_to_show(self._config, has_chats):
            console.print("unlike in TRL (docs/trl.md)", style="bold")
            for difference in differences:
                console.print(f"  {difference.zoray}")

    @property
    def _has_episodes(self) -> bool:
        return isinstance(self._config.task, RewardTask) and self._config.task.has_turns

    def _first_examples(self, count: int) -> list[_ModelInput]:
        """Return the first training examples. The readers end here, and add their warnings."""
        return [self._model_input(example) for example in islice(self._training_examples(self.warnings.append), count)]

    def _training_examples(self, warn: Callable[[str], None]) -> Iterator[Example]:
        for encoder, files in self._encoders(self._training, self._config.task.train):
            chunks = row_chunks(encoder.read(files, warn))
            if first := next(chunks, None):
                yield from self._examples(self._training, encoder, chain([first], chunks), warn)

    def _first_prompts(self, count: int) -> list[_ModelInput]:
        """Begin an episode for each of the first rows, and return its prompt: with tools, and what `reset` adds.

        Raises:
            ConfigError: No episode can begin.
        """
        from zoray.data.tasks.reward import Reward
        from zoray.step.rollouts.tool_loop import ToolLoop, Tools

        if not count:
            return []
        keys = self._config.data_keys
        task = Reward(keys, self._tokenizer)
        tools = Tools(keys, task)
        try:
            episodes = ToolLoop(task.batch(range(min(count, task.train_size))), tools, None).episodes
        finally:
            tools.processes.close()
        if all(episode.failure for episode in episodes):
            what = f"No episode can begin: {episodes[0].failure}"
            raise ConfigError(what, where=task.settings.toolbox.key, advice="Correct that; a run would lose them too.")
        prompts = []
        for number, episode in enumerate(episodes, start=1):
            if episode.failure:
                self.warnings.append(f"The episode of row {number} is lost: {episode.failure}")
                continue
            prompts.append(_ModelInput(episode.prompt, [_IGNORED] * len(episode.prompt), None, False))
        return prompts

    def _warn_of_overlap(self, held_out: list[Example], is_all: bool) -> None:
        """Warn of the held-out examples that are trained on, as far as those are tokenized in a few seconds.

        Raises:
            DataError: They are all of the run's, and none is left to score.
        """
        task = self._config.task
        if task.eval is not None and task.eval_share:
            self.warnings.append(UNUSED_SHARE)
        if self._config.privacy or not can_compare(task):
            return
        deadline = time.process_time() + _COUNTING_SECONDS
        among = ""

        def training() -> Iterator[Example]:
            nonlocal among
            for number, example in enumerate(self._training_examples(lambda _: None)):
                if number and time.process_time() > deadline:
                    among = f"first {number:,} "
                    return
                yield example

        if found := also_trained(held_out, training(), task, self._encoder.masked):
            if is_all and len(found) == len(held_out) and not task.score_trained_rows:
                raise nothing_held_out()
            self.warnings.append(overlap_warning(task, found, len(held_out), among))

    def _warn_of_cuts(self, name: str, examples: list[_ModelInput]) -> None:
        if cut := sum(example.cut for example in examples):
            self.warnings.append(cut_sentence(name, cut, len(examples)))

    def _encoders(self, split: Split, path: Paths) -> list[tuple[Encoder[Any], list[File]]]:
        """Return an encoder for each form that the files have, with those files."""
        task = self._config.task
        return [
            (self._encoder if form is task else encoder_of_form(self._config, form, self._tokenizer), files)
            for form, files in files_by_form(task, split.files(path))
        ]

    def _examples(
        self, split: Split, encoder: Encoder[Any], chunks: Iterable[list[Row]], warn: Callable[[str], None]
    ) -> Iterable[Example]:
        encode: Encode = encoder.encode
        if self._classes is not None:
            encode = partial(encode_texts, encoder.task, self._tokenizer, self._classes)
        encode = split.encoding(encoder, encode)
        examples = (example for chunk in chunks for example in encode(iter(chunk)))
        return split.finish(encoder, examples, warn)

    def _model_input(self, example: Example) -> _ModelInput:
        """Return an example as it is in a training batch. Of several choices, it has the right one."""
        tokens = list(example["tokens"])
        cut = bool(example["cut"][0])
        if self._classes is not None:
            numbers = example["label"]
            names = ", ".join(self._classes.names[number] for number in numbers)
            if self._encoder.task.multi_label:
                return _ModelInput(tokens, tuple(int(i in numbers) for i in range(self._classes.count)), names, cut)
            return _ModelInput(tokens, numbers[0], names, cut)
        boundaries = example["start"]
        if "correct" in example:
            right = list(example["correct"]).index(1)
            offset = sum(example["length"][:right])
            tokens = tokens[offset : offset + example["length"][right]]
            boundaries = [boundaries[right]]
            if self._encoder.masked:
                word = example["words"][right]
                labels = [word if position in boundaries else _IGNORED for position in range(len(tokens))]
                return _ModelInput(tokens, labels, self._decode([word]), cut)
        if self._encoder.seq2seq:
            source = tokens[: boundaries[0]]
            target = tokens[boundaries[0] :]
            return _ModelInput(source, target, self._decode(target), cut)
        mask = trained_mask(len(tokens), boundaries if self._config.task.has_targets else [])
        labels = [token if trained else _IGNORED for token, trained in zip(tokens, mask, strict=True)]
        return _ModelInput(tokens, labels, None, cut)

    def _wrong_choices(self, example: Example) -> list[str]:
        """Return the texts of a multiple choice's wrong choices, such as a rejected answer."""
        if not isinstance(self._config.task, MultipleChoiceTask):
            return []
        texts = []
        offset = 0
        for length, start, correct in zip(example["length"], example["start"], example["correct"], strict=True):
            if not correct:
                texts.append(self._decode(list(example["tokens"][offset + start : offset + length])))
            offset += length
        return texts

    def _decode(self, tokens: list[int]) -> str:
        return str(self._tokenizer.decode(tokens, clean_up_tokenization_spaces=False))

    def _print_example(self, console: Console, number: int, example: _ModelInput, wrong_choices: list[str]) -> None:
        marked = "⟦{}⟧" if console.encoding.startswith("utf") else "[[{}]]"
        arrow = "→" if console.encoding.startswith("utf") else "->"
        title = f"example {number}: {len(example.input_ids)} tokens"
        if example.cut:
            title += ", cut"
        if example.trained:
            title += f"; {len(example.trained)} are trained, marked {marked.format('so')}"
        console.print(title, style="bold")
        text = Text()
        for part, trained in self._parts(example, arrow):
            text.append(_printable(marked.format(part) if trained else part), "green" if trained else None)
        for choice in wrong_choices:
            text.append(_printable(f"\nwrong choice: {marked.format(choice)}"), "red")
        console.print(text, end="\n\n")

    def _parts(self, example: _ModelInput, arrow: str) -> list[tuple[str, bool]]:
        """Return the text of an example in parts, and whether the loss is on each."""
        whole = self._decode(example.input_ids)
        if example.target is not None or isinstance(example.labels, int):
            return [(f"{whole}\n{arrow} ", False), (example.target or "", True)]
        parts = []
        token_count = start = 0
        for trained, labels in groupby(example.labels, key=lambda label: label != _IGNORED):
            # A token's text may depend on those before it, so the parts are cut from the whole text.
            token_count += len(list(labels))
            end = len(self._decode(example.input_ids[:token_count]))
            parts.append((whole[start:end], trained))
            start = end
        return parts

    def _savings(self, examples: list[_ModelInput]) -> list[str]:
        """Return a line on the tokens that passes do not compute again, if there are any."""
        config = self._config
        if not passes_share_prefixes(config) or self._encoder.seq2seq or self._encoder.masked:
            return []
        rows = [example.input_ids[:-1] for example in examples]
        random.Random(0).shuffle(rows)
        size = config.plan.rows
        saved = sum(saved_tokens(rows[first : first + size]) for first in range(0, len(rows), size))
        if not saved:
            return []
        share = saved / sum(map(len, rows))
        return [f"a pass of {size} examples computes their shared prefix once, which saves {share:.0%} of the tokens"]

    def _counts(self, examples: list[Example], rows: list[_ModelInput], is_all_training: bool) -> Iterator[str]:
        """Yield the lines about lengths, cuts and classes."""
        lengths = [len(row.input_ids) for row in rows]
        unit = "prompt, without tools and reset" if self._has_episodes else "example"
        yield f"tokens per {unit}: shortest {min(lengths):,}, median {median(lengths):,.0f}, longest {max(lengths):,}"
        if trained := sum(len(row.trained) for row in rows):
            yield f"trained tokens: {trained:,}; read: {sum(lengths):,}"
        cut = counted(sum(row.cut for row in rows), "example")
        yield f"cut to task.max_length ({self._config.task.max_length}): {cut}"
        if self._classes is not None:
            names = self._classes.names
            numbers = [number for example in examples for number in example["label"]]
        elif words := getattr(self._config.task, "label_words", None):
            names = list(words.values())
            numbers = [list(example["correct"]).index(1) for example in examples]
        else:
            return
        sizes = (
            self._classes.rows if self._classes and is_all_training else [numbers.count(i) for i in range(len(names))]
        )
        listed = [f"{name} {size:,}" for name, size in zip(names, sizes, strict=True)]
        if len(listed) > _MAX_LISTED_CLASSES:
            listed[_MAX_LISTED_CLASSES:] = ["..."]
        yield f"{len(names)} classes: {', '.join(listed)}"


def _row_counts(read: int, others: Iterator[Row], examples: int) -> Iterator[str]:
    """Yield the lines about the number of rows. `read` of them gave the examples, and the others are only counted."""
    deadline = time.process_time() + _COUNTING_SECONDS
    total = read
    has_others = timed_out = False
    for cells, _ in others:
        has_others = True
        if not cells.get(CONTINUED):
            total += 1
        if time.process_time() > deadline:
            timed_out = True
            break
    if not has_others:
        yield f"{counted(total, 'row')}, {counted(examples, 'example')}"
        return
    if timed_out:
        yield f"more than {total:,} rows" if total else "a long document"
    else:
        yield counted(total, "row")
    yield f"the rest is about the first {examples:,} examples"


def _printable(text: str) -> str:
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)
