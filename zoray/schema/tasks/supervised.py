"""The sections of the tasks that learn from targets: causal language modeling, classification, choices, generation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal, Self

from pydantic import field_validator, model_validator

from zoray.schema.prompt import columns, label_text, optional_columns
from zoray.schema.section import invalid, key
from zoray.schema.tasks.base import (
    CHAT_DESCRIPTION,
    LENGTH_DESCRIPTION,
    CellKind,
    PromptTask,
    RunKeys,
    TaskSection,
    require_room,
)
from zoray.schema.tasks.chat import Template, Variables, skip_key, template_key, variables_key
from zoray.schema.tasks.class_weight import ClassWeight, class_weight_key


class CausalLMTask(TaskSection):
    """Causal language modeling. Without a prompt, documents are packed into sequences of `max_length` tokens."""

    can_answer = True

    kind: Literal["causal_lm"] = key(..., "What kind of task.", fixed=True)
    text_column: str = key("text", "Column with the text, the completion or the chat.", fixed=True, min_length=1)
    max_length: int = key(512, f"{LENGTH_DESCRIPTION} Documents are packed to this length.", fixed=True, ge=2)
    prompt: str | None = key(
        None,
        "What comes before the completion, with columns in braces: `{question}`. Each row is then one example, and the "
        "loss is on the completion alone.",
        fixed=True,
    )
    chat: bool = key(False, CHAT_DESCRIPTION, fixed=True)
    chat_template: Template = template_key()
    chat_template_kwargs: Variables = variables_key()
    skip_long_chats: bool = skip_key()

    @property
    def columns(self) -> dict[str, CellKind]:
        cells = dict.fromkeys(sorted(columns(self.prompt or "") - self.optional_columns), "value")
        return {**cells, self.text_column: "document" if self.prompt is None else "value"}

    @property
    def optional_columns(self) -> frozenset[str]:
        return optional_columns(self.prompt or "")

    def check(self, config: RunKeys) -> None:
        """Refuse the objective `accuracy`."""
        super().check(config)
        if config.objective == "accuracy":
            advice = "Use loss, or a function of your own."
            raise invalid("objective", "A task of kind causal_lm has no accuracy.", advice)


class ClassificationTask(TaskSection):
    """Sequence classification of a text, or a pair of texts, with a new head."""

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
    class_weight: ClassWeight = class_weight_key()

    @property
    def architecture(self) -> Literal["causal", "classifier"]:
        return "classifier"

    @property
    def columns(self) -> dict[str, CellKind]:
        pair: dict[str, CellKind] = {self.text_pair_column: "text"} if self.text_pair_column else {}
        return {self.text_column: "text", **pair, self.label_column: "value" if self.multi_label else "label"}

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

    classifies = True

    kind: Literal["classification"] = key(..., "What kind of task.", fixed=True)
    label_words: dict[str, str] = key(
        ..., "The word for each label: `{0: terrible, 1: great}`.", fixed=True, min_length=2
    )
    label_column: str = key("label", "Column with the label.", fixed=True, min_length=1)
    examples: int | None = key(
        None,
        "Few-shot examples: training rows with their answers, put before every prompt. They take at most half of "
        "`max_length`, and exports quote them. Default: none.",
        fixed=True,
        ge=0,
    )
    class_weight: ClassWeight = class_weight_key()

    @property
    def columns(self) -> dict[str, CellKind]:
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


class MultipleChoiceTask(PromptTask):
    """The most likely of the choices that come with each row; trained on the right one, as MeZO does."""

    given: ClassVar[frozenset[str]] = frozenset({"choice"})
    can_answer = True

    kind: Literal["multiple_choice"] = key(..., "What kind of task.", fixed=True)
    prompt: str | None = key(  # type: ignore[assignment]
        ...,
        "What comes before the choices, with columns in braces. `null`: what all choices begin with, as in "
        "preferences without a column for the prompt.",
        fixed=True,
    )
    chat: bool = key(False, CHAT_DESCRIPTION, fixed=True)
    chat_template: Template = template_key()
    chat_template_kwargs: Variables = variables_key()
    skip_long_chats: bool = skip_key()
    choices: str | list[str] = key(
        ..., "A list of columns (`[choice1, choice2]`), or an expression for a list.", fixed=True, min_length=1
    )
    choice_text: str = key("{choice}", "What continues the prompt for one `{choice}`.", fixed=True)
    answer: str = key(
        "label", "Expression for the right choice: its number from 0, or its text.", fixed=True, min_length=1
    )

    @property
    def expressions(self) -> tuple[str, ...]:
        """Return the prompts, and expressions in braces."""
        choices = [self.choices] if isinstance(self.choices, str) else self.choices
        return (self.prompt or "", self.choice_text, *(f"{{ {text} }}" for text in (*choices, self.answer)))

    @property
    def rows_per_example(self) -> int:
        """Count one row per choice. Two are assumed if the data decide how many there are."""
        return 2 if isinstance(self.choices, str) else len(self.choices)

    @classmethod
    def default_loss(cls, given: Mapping[str, Any]) -> str:
        """Return `dpo` if the run sets `beta`."""
        return "likelihood" if given.get("beta") is None else "dpo"


class GenerationTask(PromptTask):
    """Text that a causal language model generates after a prompt; trained on the first right answer."""

    generates = True
    can_answer = True

    kind: Literal["generation"] = key(..., "What kind of task.", fixed=True)
    answer: str = key(
        "answer", "Expression for the right answer: a text, or a list of texts.", fixed=True, min_length=1
    )
    stop: str = key("\n", "Text that ends an answer.", fixed=True, min_length=1)
    max_new_tokens: int = key(
        50,
        "Most tokens that are generated. With longer answers, the default is twice the longest.",
        fixed=True,
        ge=1,
    )

    @property
    def expressions(self) -> tuple[str, ...]:
        """Return the prompts, and expressions in braces."""
        return (self.prompt, f"{{ {self.answer} }}")

    @model_validator(mode="after")
    def _leaves_room(self) -> Self:
        require_room(self.max_new_tokens, self.max_length)
        return self
