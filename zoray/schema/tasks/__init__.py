"""The section `task`: a class for each kind, and the choice between them.

Read `base` first. This folder may import what `zoray.schema` may, and its neighbors there that do not import it.
"""

from __future__ import annotations

import copyreg
from typing import Annotated, Any

from pydantic import BaseModel, PlainSerializer, PlainValidator
from pydantic_core import PydanticCustomError

from zoray.schema.names import find_part, meant
from zoray.schema.section import invalid
from zoray.schema.tasks.base import EMPTY_PROMPTS, TaskSection
from zoray.schema.tasks.reward import RewardTask, with_prompts_as_train
from zoray.schema.tasks.supervised import (
    CausalLMTask,
    ClassificationTask,
    GenerationTask,
    LabelWordsTask,
    MultipleChoiceTask,
)
from zoray.schema.templates import TEMPLATES

TASKS: dict[str, type[TaskSection]] = {
    "causal_lm": CausalLMTask,
    "classification": ClassificationTask,
    "prompted": LabelWordsTask,
    "multiple_choice": MultipleChoiceTask,
    "generation": GenerationTask,
    "reward": RewardTask,
}
"""The values of `task.kind`. `prompted` is no kind of its own: it stands for a classification with a prompt."""


def task_tag(value: Any) -> str | None:
    """Return the entry of `TASKS` that a task asks for, or None if it names no kind."""
    if isinstance(value, BaseModel):
        return next((tag for tag, section in TASKS.items() if type(value) is section), None)
    if not isinstance(value, dict):
        return "causal_lm"  # any section reports that it needs a mapping
    kind = value.get("kind")
    if kind == "classification" and value.keys() & {"prompt", "label_words", "template"}:
        return "prompted"
    return None if kind is None or kind == "prompted" else str(kind)


def with_template(value: Any) -> Any:
    """Return the task with the keys of its template filled in; a reward's `prompts` are its training data."""
    value = with_prompts_as_train(value)
    name = value.get("template") if isinstance(value, dict) else None
    if not isinstance(name, str):
        return value
    if name not in TEMPLATES:
        close = meant(name, TEMPLATES)
        advice = f"Did you mean {close}?" if close else f"Use one of {', '.join(TEMPLATES)}, or give the prompt."
        raise invalid("task.template", f"There is no template {name!r}.", advice)
    kind = TEMPLATES[name]["kind"]
    if value.get("kind", kind) != kind:
        what = f"task.kind is {value['kind']!r}, but the template {name} is of kind {kind}."
        raise invalid("task.kind", what, "Leave task.kind out.")
    return {**TEMPLATES[name], **value}


def section_of(value: Any) -> type[TaskSection]:
    """Return the class of a task as it stands in a file; the base class if its kind is unknown."""
    tag = str(task_tag(with_template(value)))
    if tag not in TASKS and ":" not in tag:
        return TaskSection
    section: type[TaskSection] = find_part(TASKS, tag, "task.kind", TaskSection, value)
    return section


def count_label_words(task: Any) -> int:
    """Return the number of label words of a task, whose keys need not be checked yet."""
    task = with_template(task)
    words = task.get("label_words") if isinstance(task, dict) else getattr(task, "label_words", None)
    return len(words) if isinstance(words, dict | list) else 0


def _parse(value: Any) -> TaskSection:
    if isinstance(value, TaskSection):
        return value
    tag = task_tag(with_template(value))
    if tag is None:
        raise PydanticCustomError("union_tag_not_found", "kind is missing")
    if tag not in TASKS and ":" not in tag:
        raise PydanticCustomError("union_tag_invalid", "there is no kind {tag}", {"tag": tag})
    if tag == "reward" and value.get("environment") and value.keys().isdisjoint(("train", "prompts")):
        raise invalid("task.train", "The key task.train is missing.", EMPTY_PROMPTS)
    section = section_of(value)
    if tag not in TASKS:  # Ray's processes find the user's module only by way of `functions_dir`
        copyreg.pickle(section, lambda task: (_parse, (task.model_dump(),)))
    return section.model_validate(with_template(value))


TaskConfig = Annotated[
    CausalLMTask | ClassificationTask | LabelWordsTask | MultipleChoiceTask | GenerationTask | RewardTask,
    PlainValidator(_parse),
    PlainSerializer(lambda task: task.model_dump()),
]
"""The union lists Zoray's own sections. The validator takes any entry of `TASKS`."""
