"""The tasks that learn from targets: causal language modeling, generation, classification, and choices."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING, Any

import torch

from zoray.data import DataConfig
from zoray.data.base import Task, score_of
from zoray.data.class_labels.class_weights import class_weights, numbers_of_classes, numbers_of_words
from zoray.data.class_labels.classes import read_classes
from zoray.data.encoders.supervised import GenerationEncoder, encode_texts
from zoray.data.examples import Examples
from zoray.data.source import Row
from zoray.data.tokens import Example, join
from zoray.generation.generator import Generator
from zoray.model.forward.batch import IGNORED, Batch, at_masks
from zoray.model.forward.objective import Candidates, Objective, Text
from zoray.model.forward.shared_prefixes import common_length
from zoray.schema.prompt import label_text
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.supervised import ClassificationTask, GenerationTask, LabelWordsTask, MultipleChoiceTask

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class CausalLM(Task[TaskSection]):
    """`kind: causal_lm`. Labels are the tokens themselves; the loss shifts them, as in `transformers`."""

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return the tokens, with labels where the loss is on them."""
        # Of each example, the positions where the loss starts, ends, starts again, and so on.
        boundaries = [row.tolist() for row in examples.lists("start", ids)]
        batch = self.padded(examples.lists("tokens", ids), torch.tensor([row[0] for row in boundaries]))
        for labels, row in zip(batch["labels"], boundaries, strict=True):
            for end, start in zip_longest(row[1::2], row[2::2]):  # between the assistant's turns
                labels[end:start] = IGNORED
        return batch


class Generation(Task[GenerationTask]):
    """An example is prompt, first reference answer and `stop`; the loss is on the last two.

    Batches that text is generated for also have `prompt_ids` and `prompt_mask` (rows, width), padded on the left, and
    `references`: all reference answers as JSON in UTF-8, a byte per element, padded with zeros.
    """

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        self._generates_in_training = config.objective != "loss"
        assert isinstance(self.encoder, GenerationEncoder)
        generator = Generator(tokenizer, self.pad_id, self.settings.max_new_tokens, self.encoder.stops)
        self.objective = Text(generator, score_of(config.objective, config.task.functions_dir))

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return the tokens and labels; where text is generated, also prompts and references."""
        tokens = examples.lists("tokens", ids)
        starts = examples.integers("start", ids)
        batch = self.padded(tokens, starts)
        if training and not self._generates_in_training:
            return batch
        return {
            **batch,
            **self.prompts([row[:start] for row, start in zip(tokens, starts, strict=True)]),
            "references": self.pad(examples.lists("references", ids), 0),
        }


class Classification(Task[ClassificationTask]):
    """`kind: classification` without a prompt. `class_labels` numbers the classes."""

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        self.classes = read_classes(config)
        self.num_labels = self.classes.count
        self.id2label = self.classes.id2label
        super().__init__(config, tokenizer)
        self.warnings.extend(self.classes.warnings)
        self.objective.classifies = True
        if self.settings.class_weight:
            rows = self.classes.rows
            if sum(rows) != self.train_size:  # a linear probe trains on a sample
                rows = self._train.column("label").bincount(minlength=self.classes.count).tolist()
            weights = class_weights(config, numbers_of_classes(self.classes), rows)
            self.objective.class_weights = torch.tensor(weights, dtype=torch.float64)

    def encode(self, rows: Iterator[Row]) -> Iterator[Example]:
        """Return the tokens, their types for pairs of texts, and the number of the class."""
        return encode_texts(self.settings, self.tokenizer, self.classes, rows)

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return the tokens with one label per row, or with `multi_label` a 0.0 or 1.0 for each class."""
        batch = self.padded(examples.lists("tokens", ids), torch.zeros(len(ids)))
        if examples.count("types"):
            batch = {**batch, "token_type_ids": self.pad(examples.lists("types", ids), 0)}
        if not self.settings.multi_label:
            return {**batch, "labels": examples.integers("label", ids)}
        labels = torch.zeros(len(ids), self.classes.count, dtype=torch.float32)
        for row, numbers in zip(labels, examples.lists("label", ids), strict=True):
            row[numbers.long()] = 1.0
        return {**batch, "labels": labels}

    def _classes_of(self, row: Row) -> list[int]:
        cells, place = row
        return self.classes.of_cell(cells[self.settings.label_column], self.settings, place)


class Choices(Task[LabelWordsTask | MultipleChoiceTask]):
    """`kind: multiple_choice`, and `kind: classification` with a prompt.

    As in MeZO (Malladi et al. 2023, after Brown et al. 2020), a choice is scored by the mean log-likelihood of its
    tokens. Label words whose first tokens differ are told apart by these alone.

    A batch has a row for each choice, whose labels are the choice's tokens. `candidate` (rows,) is the number of the
    choice within its example, and `correct` (rows,) is 1 for right ones. Two cases need one row per example:

    - Label words that begin with different tokens: the row ends with the first token of the right word, `words` (rows,
      words) are the tokens that might stand in its place, and `right` (rows,) is the number of the right one. A masked
      language model's row is its prompt, with that token as the label of the mask.
    - Training on a multiple choice minimizes the loss of the first right choice alone, as in MeZO, unless it is DPO.
    """

    def __init__(self, config: DataConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        trainable = config.trainable_rule
        if isinstance(self.settings, LabelWordsTask) and self.settings.examples and not self.prefix_length:
            self.warnings.append("Prompts have no few-shot examples: none fits into half of task.max_length.")
        self.train_split.check_label_words(self._train.count("words"), self._train.count("start"))
        multiple_choice = isinstance(config.task, MultipleChoiceTask)
        self._is_choice_on_loss = multiple_choice and config.objective == "loss"
        score = score_of(config.objective, config.task.functions_dir)
        # A linear probe returns a logit for each word, as a classifier does.
        own = Objective(score) if trainable.is_linear_probe else Candidates(multiple_choice, score)
        own.classifies = self.settings.classifies
        if isinstance(self.settings, LabelWordsTask) and self.settings.class_weight:
            rows = self._train.column("correct").view(self.train_size, -1).sum(0).tolist()
            weights = class_weights(config, numbers_of_words(self.settings), rows)
            own.class_weights = torch.tensor(weights, dtype=torch.float64)
        self.objective = self._own_objective = own

    def _classes_of(self, row: Row) -> list[str]:
        cells, _ = row
        return [label_text(cells[self.settings.label_column])] if isinstance(self.settings, LabelWordsTask) else []

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return a row for each choice, or for the right one alone."""
        lengths = examples.lists("length", ids)
        starts = examples.lists("start", ids)
        correct = examples.lists("correct", ids)
        joined = examples.lists("tokens", ids)
        tokens = [torch.split(row, sizes.tolist()) for row, sizes in zip(joined, lengths, strict=True)]
        # Every example of the data set must have one distinguishing token for each of its choices.
        by_first_token = examples.count("words") == examples.count("start")
        learns_right_choice = self._is_choice_on_loss and self.objective is self._own_objective  # DPO brings another
        only_right = by_first_token or (training and learns_right_choice)
        if only_right:
            rows = [(i, int(flags.argmax())) for i, flags in enumerate(correct)]
        else:
            rows = [(i, choice) for i, flags in enumerate(correct) for choice in range(len(flags))]
        row_starts = torch.stack([starts[i][choice] for i, choice in rows])
        batch = self.padded([tokens[i][choice] for i, choice in rows], row_starts)
        choices = torch.tensor([choice for _, choice in rows])
        if by_first_token:
            words = examples.integers("words", ids).view(len(ids), -1)
            if self.encoder.masked:
                right_words = words[torch.arange(len(ids)), choices]
                batch = {**batch, **at_masks(batch["input_ids"], row_starts.long(), right_words)}
            return {**batch, "words": words, "right": choices}
        return {
            **batch,
            "candidate": torch.zeros_like(choices) if only_right else choices,
            "correct": torch.tensor([int(correct[i][choice]) for i, choice in rows]),
        }


def alike(task: Task[Any]) -> list[str]:
    """Return the label words that start with the same token after a prompt, or all words if it is not known which."""
    words = list(task.settings.label_words.values())
    prompt_end = task.settings.prompt[-1:]
    rows = task.tokenizer([join(prompt_end, word) for word in words], add_special_tokens=False)["input_ids"]
    shared = min(common_length(rows[0], row) for row in rows)
    groups: dict[tuple[int, ...], list[str]] = {}
    for word, row in zip(words, rows, strict=True):
        groups.setdefault(tuple(row[shared : shared + 1]), []).append(word)
    return next((group for group in groups.values() if len(group) > 1), words)
