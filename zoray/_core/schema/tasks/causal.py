"""`kind: causal_lm`: documents, completions and chats."""

from __future__ import annotations

from typing import Literal

from zoray._core.schema.prompt import columns, optional_columns
from zoray._core.schema.section import invalid, key
from zoray._core.schema.tasks.base import CHAT_DESCRIPTION, CellKind, TaskSection
from zoray._core.schema.tasks.chat import Template, Variables, template_key, variables_key
from zoray._core.schema.tasks.run_keys import RunKeys


class CausalLMTask(TaskSection):
    """Causal language modeling. Without a prompt, documents are packed into sequences of `max_length` tokens."""

    encoder = "zoray._core.data.encoders.causal:CausalEncoder"

    kind: Literal["causal_lm"] = key(..., "What kind of task.", fixed=True)
    text_column: str = key("text", "Column with the text, the completion or the chat.", fixed=True, min_length=1)
    max_length: int = key(512, "Longest sequence, in tokens.", fixed=True, ge=2)
    prompt: str | None = key(
        None,
        "What comes before the completion, with columns in braces: `{question}`. Each row is then one example, and the "
        "loss is on the completion alone.",
        fixed=True,
    )
    chat: bool = key(False, CHAT_DESCRIPTION, fixed=True)
    chat_template: Template = template_key()
    chat_template_kwargs: Variables = variables_key()

    @property
    def columns(self) -> dict[str, CellKind]:
        """Return the columns of the prompt, and the text."""
        cells = dict.fromkeys(sorted(columns(self.prompt or "") - self.optional_columns), "value")
        return {**cells, self.text_column: "document" if self.prompt is None else "value"}

    @property
    def optional_columns(self) -> frozenset[str]:
        """Return the columns that the prompt can do without."""
        return optional_columns(self.prompt or "")

    @property
    def unrecorded(self) -> frozenset[str]:
        """Return the keys that a ledger leaves out."""
        return frozenset() if self.chat else frozenset({"chat"})

    def check(self, config: RunKeys) -> None:
        """Refuse the objective `accuracy`."""
        super().check(config)
        if config.objective == "accuracy":
            advice = "Use loss, or a function of your own."
            raise invalid("objective", "A task of kind causal_lm has no accuracy.", advice)
