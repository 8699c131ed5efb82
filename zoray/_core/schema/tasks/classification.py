"""`kind: classification`: with a new head, or by label words after a prompt."""

from __future__ import annotations

from typing import Any, Literal, Self

from pydantic import field_validator, model_validator

from zoray._core.schema.prompt import label_text
from zoray._core.schema.section import invalid, key
from zoray._core.schema.tasks.base import CellKind, PromptTask, TaskSection


class ClassificationTask(TaskSection):
    """Sequence classification of a text, or a pair of texts, with a new head."""

    implementation = "zoray._core.data.tasks.classification:Classification"
    classifies = True

    kind: Literal["classification"] = key(..., "What kind of task.", fixed=True)
    text_column: str = key("text", "Column with the text.", fixed=True, min_length=1)
    text_pair_column: str | None = key(None, "Column with the second text, for pairs.", fixed=True, min_length=1)
    label_column: str = key("label", "Column with the label: whole numbers or names.", fixed=True, min_length=1)
    labels: list[str] | None = key(
        None,
        "The classes, in the order of the outputs. Cells have these names, or their numbers from 0. Default: the "
        "labels of the training data.",
        fixed=True,
        min_length=2,
    )
    multi_label: bool | None = key(
        None,
        "A row has any number of labels, and each class a probability of its own. Default: what the cells say "
        "(docs/data.md).",
        fixed=True,
    )
    label_separator: str | None = key(
        None,
        "What stands between the labels of a cell, such as `'#'`. It implies `multi_label`.",
        fixed=True,
        min_length=1,
    )

    @property
    def architecture(self) -> Literal["causal", "classifier"]:
        """Ask for a classifier with a head."""
        return "classifier"

    @property
    def columns(self) -> dict[str, CellKind]:
        """Return the columns of the texts and of the label."""
        pair: dict[str, CellKind] = {self.text_pair_column: "text"} if self.text_pair_column else {}
        return {self.text_column: "text", **pair, self.label_column: "value" if self.multi_label else "label"}

    @property
    def unrecorded(self) -> frozenset[str]:
        """Return the keys that a ledger leaves out."""
        unset = frozenset() if self.multi_label else frozenset({"multi_label", "label_separator"})
        return unset if self.labels else unset | {"labels"}

    @field_validator("labels", mode="before")
    @classmethod
    def _labels_are_different_texts(cls, value: Any) -> Any:
        if not isinstance(value, list) or not all(isinstance(label, str | int | float) for label in value):
            return value
        labels = [label_text(label) for label in value]
        if len(set(labels) - {""}) < len(labels):
            raise invalid("task.labels", "task.labels has a class twice, or an empty one.", "Name each class once.")
        return labels

    @model_validator(mode="before")
    @classmethod
    def _separator_implies_multi_label(cls, value: Any) -> Any:
        if not isinstance(value, dict):
            return value
        others = value.get("other_forms")
        forms = [value, *others] if isinstance(others, list) else [value]
        if not any(isinstance(form, dict) and form.get("label_separator") for form in forms):
            return value
        if value.get("multi_label") is False:
            what = "task.label_separator splits a cell into several labels, and task.multi_label is false."
            raise invalid("task.multi_label", what, "Leave one of them out.")
        return value | {"multi_label": value.get("multi_label") or True}


class LabelWordsTask(PromptTask):
    """Classification by the label word that a language model finds most likely after a prompt."""

    encoder = "zoray._core.data.encoders.choices:ChoicesEncoder"
    implementation = "zoray._core.data.tasks.choices:Choices"
    classifies = True

    kind: Literal["classification"] = key(..., "What kind of task.", fixed=True)
    label_words: dict[str, str] = key(
        ..., "The word for each label: `{0: terrible, 1: great}`.", fixed=True, min_length=2
    )
    label_column: str = key("label", "Column with the label.", fixed=True, min_length=1)
    examples: int | None = key(
        None,
        "Few-shot examples: training rows with their answers, put before every prompt. Default: 4 with "
        "`trainable: head`, which reads them once; else none. They take at most half of `max_length`.",
        fixed=True,
        ge=0,
    )

    @property
    def columns(self) -> dict[str, CellKind]:
        """Return the columns of the prompt, and the label."""
        return {**super().columns, self.label_column: "value"}

    @property
    def rows_per_example(self) -> int:
        """Count one row per label word."""
        return len(self.label_words)

    @field_validator("label_words", mode="before")
    @classmethod
    def _labels_are_text(cls, value: Any) -> Any:
        if not isinstance(value, dict):
            raise ValueError("must have each label of the data with its word: {0: terrible, 1: great}")
        return {label_text(label): word for label, word in value.items()}

    @model_validator(mode="after")
    def _words_differ(self) -> Self:
        words = list(self.label_words.values())
        if repeated := [word for word in words if words.count(word) > 1]:
            what = f"Two labels have the same word, {repeated[0]!r}."
            raise invalid("task.label_words", what, "Give each label a word of its own.")
        return self

    @model_validator(mode="after")
    def _has_one_prompt(self) -> Self:
        if self.other_forms:
            advice = "Leave task.other_forms out, and name both columns in task.prompt: '{text or review} It was'."
            raise invalid("task.other_forms", "Label words follow one prompt, in all files.", advice)
        return self
