"""The forms of rows that a run's model takes. They follow from its keys alone."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from zoray.data.chat.messages import SYSTEM_COLUMNS
from zoray.data.encoders.choices import has_preferences
from zoray.model.weights.masked import is_masked
from zoray.model.weights.seq2seq import is_seq2seq
from zoray.schema import RunConfig
from zoray.schema.prompt import columns
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.supervised import ClassificationTask, LabelWordsTask, MultipleChoiceTask
from zoray.schema.traits import Trait

Kind = Literal["head", "masked", "choices", "completion"]

CHAT_COLUMNS = (*SYSTEM_COLUMNS, "history", "tools", "functions", "documents", "chat_template_kwargs")
"""The columns that add to a row's chat."""


@dataclass(frozen=True)
class Form:
    """Rows with certain columns, and what is predicted for them.

    Attributes:
        kind: A class from a `head` or at a mask, one of some `choices` or label words, or a `completion`.
        columns: The columns that a row needs.
    """

    task: TaskSection
    kind: Kind
    columns: tuple[str, ...]

    @property
    def optional(self) -> tuple[str, ...]:
        """Return the other columns that are read if a row has them."""
        of_chats = CHAT_COLUMNS if hasattr(self.task, "chat") else ()
        return tuple(name for name in (*sorted(self.task.optional_columns), *of_chats) if name not in self.columns)


def forms_of(config: RunConfig) -> list[Form]:
    """Return the forms of a built-in task, the training data's first. Preferences also complete a prompt alone."""
    forms = [_form(config, task) for task in config.task.forms]
    can_answer = Trait.SEPARATE_CHOICES not in config.traits and not is_seq2seq(config.model_keys)
    for task in config.task.forms:
        keys = config.model_copy(update={"task": task})
        if isinstance(task, MultipleChoiceTask) and can_answer and has_preferences(keys):
            forms.append(Form(task, "completion", _needed(task, task.prompt or "{prompt}")))
    return forms


def _form(config: RunConfig, task: Any) -> Form:
    if isinstance(task, ClassificationTask):
        return Form(task, "head", tuple(filter(None, (task.text_column, task.text_pair_column))))
    if isinstance(task, LabelWordsTask):
        return Form(task, "masked" if is_masked(config.model_keys) else "choices", _needed(task, task.prompt))
    if isinstance(task, MultipleChoiceTask):
        choices = task.choices if isinstance(task.choices, str) else f"[{', '.join(task.choices)}]"
        return Form(task, "choices", _needed(task, f"{task.prompt or ''}{task.choice_text}{{ {choices} }}"))
    return Form(task, "completion", (task.text_column,) if task.prompt is None else _needed(task, task.prompt))


def _needed(task: TaskSection, template: str) -> tuple[str, ...]:
    return tuple(sorted(columns(template) - getattr(task, "given", set()) - task.optional_columns))
