"""`kind: generation`: trained on a reference answer, evaluated on generated text."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import model_validator

from zoray._core.schema.section import key
from zoray._core.schema.tasks.base import PromptTask, require_room


class GenerationTask(PromptTask):
    """Text that a causal language model generates after a prompt; trained on the first right answer."""

    encoder = "zoray._core.data.encoders.generation:GenerationEncoder"
    implementation = "zoray._core.data.tasks.generation:Generation"
    generates = True

    kind: Literal["generation"] = key(..., "What kind of task.", fixed=True)
    answer: str = key(
        "answer", "Expression for the right answer: a text, or a list of texts.", fixed=True, min_length=1
    )
    stop: str = key("\n", "Text that ends an answer.", fixed=True, min_length=1)
    max_new_tokens: int = key(50, "Most tokens that are generated.", fixed=True, ge=1)

    @property
    def expressions(self) -> tuple[str, ...]:
        """Return the prompts, and expressions in braces."""
        return (self.prompt, f"{{ {self.answer} }}")

    @model_validator(mode="after")
    def _leaves_room(self) -> Self:
        require_room(self.max_new_tokens, self.max_length)
        return self
