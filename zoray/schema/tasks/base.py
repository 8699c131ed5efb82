"""What the sections of all tasks share, and what Zoray asks of a task before any data are read."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, ClassVar, Literal, Protocol, Self

from pydantic import ValidationError, ValidationInfo, field_validator, model_validator

from zoray.ledger.evaluation import LOSS, Metric
from zoray.schema.engines import EngineRules
from zoray.schema.prompt import columns, optional_columns, syntax_error
from zoray.schema.section import Section, check_paths, invalid, key
from zoray.schema.templates import TEMPLATES
from zoray.system.sandbox import require_sandbox
from zoray.user_code.functions import import_function

FUNCTION = r"[A-Za-z_][\w.]*:[A-Za-z_]\w*"
"""Pattern of `package.module:function`."""

CellKind = Literal["text", "label", "value", "document"]
"""What a column must hold: `text` is str, `label` a number or str, `document` str or a list, `value` anything."""

CHAT_DESCRIPTION = "Put prompts that are texts into the model's chat template, if it has one. Messages always are."

LENGTH_DESCRIPTION = (
    "Longest sequence, in tokens. The default rises to cover the longest row, up to the model's context (docs/data.md)."
)

EMPTY_PROMPTS = (
    'If the environment makes up each task, give a row for each: a JSONL file with 1,000 lines {"prompt": ""}, or '
    'in Python [{"prompt": ""}] * 1000.'
)
"""Advice for a run with an environment and no rows."""

FORM_KEYS = (
    "prompt",
    "chat",
    "text_column",
    "text_pair_column",
    "label_column",
    "label_separator",
    "choices",
    "answer",
)
"""The keys in which the files of one data set may differ."""


class RunKeys(Protocol):
    """A `RunConfig` as tasks see it. It contains a task, so their modules cannot import it."""

    @property
    def objective(self) -> str:
        """Return the name of what the run minimizes."""

    @property
    def engine_rule(self) -> EngineRules:
        """Return the rules of what runs the model."""

    @property
    def sites(self) -> Mapping[str, Any] | None:
        """Return the sites that have the data, if the run has any."""

    @property
    def loss(self) -> str:
        """Return the name of what a backward pass minimizes."""

    @property
    def hides_data(self) -> bool:
        """Return whether the run has sites or privacy."""

    @property
    def reward_names(self) -> tuple[str, ...]:
        """Return the names of all that scores completions."""


Oddity = Literal["empty_completions", "quoted_rows", "part_of_folder", "model_classes", "packed_chats"]
"""Something in the data that is a mistake far more often than not."""


class TaskSection(Section):
    """The keys of every task."""

    encoder: ClassVar[str | type | None] = None
    """A class of the user's that turns rows into tokens. It should not import torch, so that `preview` is quick."""

    implementation: ClassVar[str | type | None] = None
    """A `zoray.Task` of the user's that makes batches and has the objective."""

    metric: ClassVar[Metric] = LOSS

    has_targets: ClassVar[bool] = True
    """Whether examples have tokens or labels to learn. Without them there is only a score of what is generated."""

    classifies: ClassVar[bool] = False
    """Whether all examples choose between the same labels, so that a linear probe can learn the task."""

    generates: ClassVar[bool] = False
    """Whether evaluations generate text."""

    can_answer: ClassVar[bool] = False
    """Whether the model completes prompts, so that `metrics` can score its answers."""

    reads_all_columns: ClassVar[bool] = False
    """Whether examples keep all columns of their rows, for a function of the user's."""

    kind: str = key(..., "What kind of task. Default: what the columns of the data say (docs/data.md).", fixed=True)
    train: str | list[str] = key(
        ...,
        "Training data: a file (JSONL, JSON, CSV, TSV, Parquet, Arrow, XLSX, TXT), a folder, a data set of the hub, "
        "or a list of these (docs/data.md).",
        fixed="content",
    )
    eval: str | list[str] | None = key(None, "Held-out data, named as `train` is.")
    eval_share: float | None = key(
        None,
        "Share of the rows of `train` that are held out, and not trained on. Rows with one prompt land on one side.",
        fixed=True,
        gt=0,
        lt=1,
    )
    split_by: Literal["prompt", "row"] = key(
        "prompt",
        "What `eval_share` keeps on one side: all rows with one `prompt`, or only equal rows. With `row`, a held-out "
        "prompt may be trained on.",
        fixed=True,
    )
    score_trained_rows: bool = key(
        False,
        "Score the held-out rows that are also training rows, or have their prompt. Otherwise they are left out.",
    )
    accept: list[Oddity] = key(
        [],
        "What is meant as it is in your data, where a run would otherwise refuse them or read them otherwise: "
        "`empty_completions`, `quoted_rows`, `part_of_folder`, `model_classes`, `packed_chats` (docs/data.md).",
    )
    metrics: list[str] = key(
        [],
        "Functions that score the model's greedy answers to the held-out rows, each `package.module:function`. They "
        "take the arguments of a reward function, and the reference answer as `answer`. Higher is better, and the "
        "first one chooses the best step.",
    )
    other_forms: list[dict[str, Any]] = key(
        [],
        "For files with other columns, the keys that differ: `[{prompt: '{question}', text_column: reply}]`. Default: "
        "what their columns say (docs/data.md).",
        fixed=True,
    )
    max_length: int = key(128, LENGTH_DESCRIPTION, fixed=True, ge=2)
    predict_whole_rows: bool = key(
        False,
        "Predictions read a row up to the model's context, and not only `max_length` tokens. It is filled in with a "
        "default `max_length`.",
    )
    functions_dir: str | None = key(
        None, "Folder with the modules of your own functions and classes. Default: the run file's folder.", min_length=1
    )

    _first_form: TaskSection | None = None

    @property
    def architecture(self) -> Literal["causal", "classifier"]:
        """Return which model the task needs: a language model (`model_kind` says which), or a classifier."""
        return "causal"

    @property
    def columns(self) -> dict[str, CellKind]:
        """Return the columns that each row must have, with the kind of their cells. Every subclass implements it.

        Example:
            A run takes this class as `task={"kind": Questions, ...}`. It also needs an `encoder`: see `zoray.Encoder`.

            >>> class Questions(zoray.TaskSection):
            ...     question_column: str = zoray.key("question", "Column with the question.", fixed=True)
            ...
            ...     @property
            ...     def columns(self):
            ...         return {self.question_column: "text"}
            >>> Questions(kind="tasks:Questions", train="train.jsonl", question_column="query").columns
            {'query': 'text'}
        """
        raise NotImplementedError

    @property
    def optional_columns(self) -> frozenset[str]:
        """Return the columns that a prompt asks for in a condition. Where a row lacks one, it is null."""
        return frozenset()

    @property
    def held_out(self) -> str | list[str] | None:
        """Return the data that have the held-out rows, or None if there are none."""
        return self.train if self.eval is None and self.eval_share else self.eval

    @property
    def rows_per_example(self) -> int:
        """Return the most rows that one example takes in a batch."""
        return 1

    @property
    def sampled_tokens(self) -> int:
        """Return the most tokens of a training row that the model generates itself."""
        return 0

    @property
    def engine_name(self) -> str:
        """Return what runs the model: an entry of `zoray.schema.engines.ENGINES`."""
        return "transformers"

    @property
    def functions(self) -> tuple[str, ...]:
        """Return the user's functions that the section names, as `package.module:function`."""
        return tuple(self.metrics)

    @property
    def metric_names(self) -> tuple[str, ...]:
        """Return what logs and tables call each of `metrics`: its function's name, or all of it if two are alike."""
        names = [name.partition(":")[2] for name in self.metrics]
        return tuple(names if len(set(names)) == len(names) else self.metrics)

    @property
    def reward_names(self) -> tuple[str, ...]:
        """Return those of `functions` that score completions, in the order of a pass's statistics."""
        return ()

    @property
    def forms(self) -> list[Self]:
        """Return the section for each form that a file may have, this one first."""
        shared: dict[str, Any] = self.model_dump() | {"other_forms": []}
        others = [self.model_validate(shared | keys) for keys in self.other_forms]
        for form in others:
            form._first_form = self
        return [self, *others]

    @property
    def with_all_forms(self) -> TaskSection:
        """Return the section among whose `forms` this one is."""
        return self._first_form or self

    @classmethod
    def defaults(cls, trainable: str) -> dict[str, Any]:
        """Return the defaults of the run's keys for this task and a kind of trainable.

        They win over the trainable's own.
        """
        return {}

    @classmethod
    def default_loss(cls, given: Mapping[str, Any]) -> str:
        """Return the default of `loss`, given a run's unchecked keys."""
        return "likelihood"

    def check(self, config: RunKeys) -> None:
        """Raise `invalid` if the run's other keys do not fit this task."""
        self._check_metrics(config)
        if config.objective == "f1" and not self.generates:
            what = f"f1 compares generated text with answers, and task.kind is {self.kind}."
            advice = "Leave objective out."
            if self.classifies:
                advice += " `zoray eval` reports macro F1 and each class's F1 without it."
            if self.can_balance(config):
                advice += " To give rare classes as much weight as the others, set task.class_weight to balanced."
            raise invalid("objective", what, advice)

    def _check_metrics(self, config: RunKeys) -> None:
        if not self.metrics:
            return
        if not self.can_answer or ":" in self.kind:
            what = f"task.metrics scores generated answers, which Zoray cannot get from a task of kind {self.kind}."
            advice = "Leave it out." + " Evaluations report the accuracy and macro F1." * self.classifies
            raise invalid("task.metrics", what, advice)
        if self.held_out is None and not config.sites:  # a site may have none, while others do
            what = "task.metrics scores the answers to held-out rows, and there are none."
            raise invalid("task.metrics", what, "Name them in task.eval, or hold some out with task.eval_share: 0.1.")
        if config.engine_rule.is_external or getattr(self, "has_turns", False):
            why = "only vLLM has the model" if config.engine_rule.is_external else "this run has episodes"
            advice = "Add the function to task.reward, with a weight of 0 in task.reward_weights: each step reports it."
            raise invalid("task.metrics", f"task.metrics scores a replica's single answers, and {why}.", advice)

    def can_balance(self, config: RunKeys) -> bool:
        """Return whether the run may have `task.class_weight: balanced`."""
        takes_weights = "class_weight" in type(self).model_fields and not getattr(self, "multi_label", False)
        return takes_weights and config.loss == "likelihood" and not config.hides_data

    def try_functions(self) -> None:
        """Raise ConfigError if one of `functions` cannot be imported. It is called before a run starts."""
        for name in self.metrics:
            import_function(name, "task.metrics", self.functions_dir)
        if "zoray.rewards:tests" in self.metrics and not getattr(self, "unsandboxed_code", False):
            require_sandbox()

    @field_validator("metrics", mode="before")
    @classmethod
    def _names_functions(cls, value: Any) -> Any:
        names = [] if value is None else value if isinstance(value, list) else [value]
        for name in names:
            if not (isinstance(name, str) and re.fullmatch(FUNCTION, name)):
                advice = "Write a list of package.module:function, as in [zoray.rewards:exact]."
                raise invalid("task.metrics", f"{name!r} does not name a function.", advice)
            if names.count(name) > 1:
                raise invalid("task.metrics", f"{name} is named twice.", "Name it once.")
        return names

    @field_validator("train", "eval", mode="before")
    @classmethod
    def _are_paths(cls, value: Any, info: ValidationInfo) -> Any:
        name = f"task.{info.field_name}"
        if value is None and name == "task.eval":
            return None
        check_paths(value, name, name)
        return value

    @model_validator(mode="after")
    def _forms_are_valid(self) -> Self:
        allowed = [name for name in FORM_KEYS if name in type(self).model_fields]
        advice = f"A form may have {', '.join(allowed)}, written as in the section task."
        for keys in self.other_forms:
            if wrong := keys.keys() - allowed:
                raise invalid("task.other_forms", f"Files cannot differ in the key {min(wrong)!r}.", advice)
            try:
                self.model_validate(self.model_dump() | {"other_forms": []} | keys)
            except ValidationError as error:
                what = f"The form {keys} is not valid: {error.errors()[0]['msg'].rstrip('.')}."
                raise invalid("task.other_forms", what, advice) from None
        return self

    @field_validator("prompt", "choice_text", check_fields=False)
    @classmethod
    def _is_a_prompt(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is not None and (problem := syntax_error(value)):
            advice = "Write columns in braces, with _ for spaces and hyphens: '{Review_Text} Answer:'."
            advice += " Put braces that are text, as in JSON, between {% raw %} and {% endraw %}."
            raise invalid(f"task.{info.field_name}", f"{value!r} is not a valid prompt: {problem}.", advice)
        return value

    @field_validator("choices", "answer", check_fields=False)
    @classmethod
    def _is_an_expression(cls, value: str | list[str], info: ValidationInfo) -> str | list[str]:
        for expression in [value] if isinstance(value, str) else value:
            if problem := syntax_error(f"{{ {expression} }}"):
                advice = "Write the name of a column, or an expression such as answers.text."
                what = f"{expression!r} is not a valid expression: {problem}."
                raise invalid(f"task.{info.field_name}", what, advice)
        return value


class PromptTask(TaskSection):
    """A prompt puts each row into words, which a causal language model continues."""

    given: ClassVar[frozenset[str]] = frozenset()
    """Names in expressions that are not columns, such as `choice`."""

    template: str | None = key(
        None, f"Fills in the other keys for a known data set: {', '.join(TEMPLATES)}. Keys that are given win."
    )
    prompt: str = key(
        ...,
        "What comes before the answer, with columns in braces: `{sentence} It was`. The language is Jinja's with one "
        "brace. A space follows unless the prompt ends in white space. For a masked language model, `<mask>` marks "
        "the label word's place.",
        fixed=True,
    )
    max_length: int = key(512, f"{LENGTH_DESCRIPTION} Longer prompts lose their beginning.", fixed=True, ge=2)

    @property
    def columns(self) -> dict[str, CellKind]:
        """Return the columns that prompts and expressions need, in alphabetical order."""
        used = columns("".join(self.expressions)) - self.given - self.optional_columns
        return dict.fromkeys(sorted(used), "value")

    @property
    def optional_columns(self) -> frozenset[str]:
        return optional_columns("".join(self.expressions)) - self.given

    @property
    def expressions(self) -> tuple[str, ...]:
        return (self.prompt,)


def require_room(max_new_tokens: int, max_length: int) -> None:
    """Refuse new tokens that leave no room for a prompt."""
    if max_new_tokens >= max_length:
        what = f"{max_new_tokens} new tokens leave no room for a prompt in max_length {max_length}."
        raise invalid("task.max_new_tokens", what, f"Raise task.max_length to {max_new_tokens + max_length}.")
