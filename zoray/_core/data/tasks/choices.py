"""Tasks in which a causal language model ranks several choices after a prompt.

As in MeZO (Malladi et al. 2023, after Brown et al. 2020), a choice is scored by the mean log-likelihood of its
tokens. Label words whose first tokens differ are told apart by these alone. All of them are read off one row, which
costs one row per example in place of one per word.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

from zoray._core.data.base import Task, score_of
from zoray._core.data.examples import Examples
from zoray._core.data.tokens import common_tokens, join
from zoray._core.forward.batch import Batch
from zoray._core.forward.objective import Candidates, Objective
from zoray._core.schema import (
    LabelWordsTask,
    MultipleChoiceTask,
    RunConfig,
)
from zoray.errors import DataError

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class Choices(Task[LabelWordsTask | MultipleChoiceTask]):
    """`kind: multiple_choice`, and `kind: classification` with a prompt.

    A batch has a row for each choice, whose labels are the choice's tokens. `candidate` (rows,) is the number of the
    choice within its example, and `correct` (rows,) is 1 for right ones. Two cases need one row per example:

    - Label words that begin with different tokens: the row ends with the first token of the right word, `words` (rows,
      words) are the tokens that might stand in its place, and `right` (rows,) is the number of the right one.
    - Training on a multiple choice minimizes the loss of the first right choice alone, as in MeZO, unless it is DPO.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        trainable = config.trainable_rule
        wants_examples = isinstance(self.settings, LabelWordsTask) and self.settings.examples != 0
        if trainable.few_shot_examples and wants_examples and not self.prefix_length:
            self.warnings.append("Prompts have no few-shot examples: none fits into half of task.max_length.")
        if config.privacy and 0 < len(self._train.column("words")) < len(self._train.column("start")):
            what = "Label words that only some prompts tell apart by one token cannot be private."
            raise DataError(what, where="task.prompt", advice="End it with a fixed text.").free_of_data()
        multiple_choice = isinstance(config.task, MultipleChoiceTask)
        of_loss = config.recipe_rules.objective(config)
        self._learns_right_choice = multiple_choice and config.objective == "loss" and of_loss is None
        score = score_of(config.objective, config.task.functions_dir)
        # A linear probe returns a logit for each word, as a classifier does.
        own = Objective(score) if trainable.is_linear_probe else Candidates(multiple_choice, score)
        self.objective = of_loss or own

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """Return a row for each choice, or for the right one alone."""
        lengths = examples.lists("length", ids)
        starts = examples.lists("start", ids)
        correct = examples.lists("correct", ids)
        joined = examples.lists("tokens", ids)
        tokens = [torch.split(row, sizes.tolist()) for row, sizes in zip(joined, lengths, strict=True)]
        # Every example of the data set must have one distinguishing token for each of its choices.
        by_first_token = len(examples.column("words")) == len(examples.column("start"))
        only_right = by_first_token or (training and self._learns_right_choice)
        if only_right:
            rows = [(i, int(flags.argmax())) for i, flags in enumerate(correct)]
        else:
            rows = [(i, choice) for i, flags in enumerate(correct) for choice in range(len(flags))]
        row_starts = torch.stack([starts[i][choice] for i, choice in rows])
        batch = self.padded([tokens[i][choice] for i, choice in rows], row_starts)
        choices = torch.tensor([choice for _, choice in rows])
        if by_first_token:
            return {**batch, "words": examples.integers("words", ids).view(len(ids), -1), "right": choices}
        return {
            **batch,
            "candidate": torch.zeros_like(choices) if only_right else choices,
            "correct": torch.tensor([int(correct[i][choice]) for i, choice in rows]),
        }


def alike(task: Task) -> list[str]:
    """Return the label words that start with the same token after a prompt, or all words if it is not known which."""
    words = list(task.settings.label_words.values())
    prompt_end = task.settings.prompt[-1:]
    rows = task.tokenizer([join(prompt_end, word) for word in words], add_special_tokens=False)["input_ids"]
    shared = min(common_tokens(rows[0], row) for row in rows)
    groups: dict[tuple[int, ...], list[str]] = {}
    for word, row in zip(words, rows, strict=True):
        groups.setdefault(tuple(row[shared : shared + 1]), []).append(word)
    return next((group for group in groups.values() if len(group) > 1), words)
