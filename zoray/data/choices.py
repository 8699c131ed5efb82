"""Which of several answers does a causal language model find most likely after a prompt?

As in MeZO (Malladi et al. 2023, after Brown et al. 2020), an answer is measured by the mean log-likelihood of its
tokens. Label words whose first tokens differ are told apart by these alone. All of them are read off one row, which
costs one row per example in place of one per word.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

from zoray.data.base import Task, score_of
from zoray.data.examples import Examples
from zoray.data.tokens import join
from zoray.forward.loss import Batch
from zoray.forward.objective import Candidates, Objective
from zoray.schema import MultipleChoiceTask, RunConfig

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


class Choices(Task):
    """`kind: multiple_choice`, and `kind: classification` with a prompt.

    A batch has a row for each choice, whose labels are the choice's tokens. `candidate` (rows,) is the number of the
    choice within its example, and `correct` (rows,) is 1 for right ones. Two cases need one row per example:

    - Label words that begin with different tokens: the row ends with the first token of the right word, `words` (rows,
      words) are the tokens that might stand in its place, and `right` (rows,) is the number of the right one.
    - Probes of a multiple choice minimise the loss of the first right choice alone, as in MeZO.
    """

    def __init__(self, config: RunConfig, tokenizer: PreTrainedTokenizerBase) -> None:
        super().__init__(config, tokenizer)
        trainable = config.trainable_rule
        if trainable.few_shot_examples and not self.beginning and self.settings.examples != 0:
            self.warnings.append("Prompts have no few-shot examples: none fits into half of task.max_length.")
        multiple_choice = isinstance(config.task, MultipleChoiceTask)
        self._learns_right_choice = multiple_choice and config.objective == "loss"
        score = score_of(config.objective, config.task.functions_dir)
        # A linear probe returns a logit for each word, as a classifier does.
        self.objective = Objective(score) if trainable.is_linear_probe else Candidates(multiple_choice, score)

    def collate(self, examples: Examples, ids: Sequence[int], *, training: bool) -> Batch:
        """See the class."""
        lengths, starts, correct = (examples.lists(name, ids) for name in ("length", "start", "correct"))
        tokens = [
            torch.split(each, sizes.tolist())
            for each, sizes in zip(examples.lists("tokens", ids), lengths, strict=True)
        ]
        words = len(examples.column("words")) == len(examples.column("start"))
        only_right = words or (training and self._learns_right_choice)
        rows = [
            (i, choice)
            for i, each in enumerate(correct)
            for choice in ([int(each.argmax())] if only_right else range(len(each)))
        ]
        batch = self.padded([tokens[i][choice] for i, choice in rows], torch.stack([starts[i][c] for i, c in rows]))
        numbers = torch.tensor([choice for _, choice in rows])
        if words:
            return {**batch, "words": examples.integers("words", ids).view(len(ids), -1), "right": numbers}
        right = torch.tensor([int(correct[i][choice]) for i, choice in rows])
        return {**batch, "candidate": numbers * (not only_right), "correct": right}


def alike(task: Task) -> list[str]:
    """Label words that begin with the same token, where a prompt ends; all words if it is not known which."""
    words, end = list(task.settings.label_words.values()), task.settings.prompt[-1:]
    tokens = task.tokenizer([join(end, word) for word in words], add_special_tokens=False)["input_ids"]
    common = next(
        (place for place, each in enumerate(zip(*tokens, strict=False)) if len(set(each)) > 1), min(map(len, tokens))
    )
    groups = [
        [word for word, each in zip(words, tokens, strict=True) if each[common:][:1] == one[common:][:1]]
        for one in tokens
    ]
    return next((group for group in groups if len(group) > 1), words)
