"""`kind: multiple_choice`, which also reads preferences."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal

from zoray._core.schema.section import key
from zoray._core.schema.tasks.base import CHAT_DESCRIPTION, PromptTask
from zoray._core.schema.tasks.chat import Template, Variables, template_key, variables_key


class MultipleChoiceTask(PromptTask):
    """The most likely of the choices that come with each row; trained on the right one, as MeZO does."""

    given: ClassVar[frozenset[str]] = frozenset({"choice"})
    encoder = "zoray._core.data.encoders.choices:ChoicesEncoder"
    implementation = "zoray._core.data.tasks.choices:Choices"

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
    def unrecorded(self) -> frozenset[str]:
        """Return the keys that a ledger leaves out."""
        return frozenset() if self.chat else frozenset({"chat"})

    @property
    def rows_per_example(self) -> int:
        """Count one row per choice. Two are assumed if the data decide how many there are."""
        return 2 if isinstance(self.choices, str) else len(self.choices)

    @classmethod
    def default_loss(cls, given: Mapping[str, Any]) -> str:
        return "likelihood" if given.get("beta") is None else "dpo"
