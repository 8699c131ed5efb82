"""MeZO's tasks, and the templates and label mappings that it takes from LM-BFF, as keys of the section `task`."""

from __future__ import annotations

import ast
import re
from contextlib import suppress
from typing import Any

from zoray.run_file.other_trainers import rules
from zoray.run_file.other_trainers.source import Advice, GivenKeys, is_on, is_starred, plain_name
from zoray.schema.templates import TEMPLATES

_SENTENCE = re.compile(r"(\+?)sent([lu]?)(-?)_([01])")
"""A text of the row: with a space before it, with its first letter in lower or upper case, without its last one."""

_FRAME = re.compile(r"^\*(cls|bos)\*|\*(sep\+?|eos)\*$")
"""The special tokens that a tokenizer adds by itself."""

_COLUMNS = {
    **dict.fromkeys(("mnli", "snli"), ("premise", "hypothesis")),
    **dict.fromkeys(("trec", "sst5", "mr", "cr", "subj"), ("text",)),
    "qqp": ("question1", "question2"),
    "qnli": ("question", "sentence"),
}
"""The columns of a task's texts on the hub, unless they are `sentence`, or `sentence1` and `sentence2`."""


def task_name(value: Any, source: GivenKeys) -> Advice:
    """Advise on the name of a data set, which stands for its rows and its prompt."""
    rows = "" if "train" in source.task else "The rows are not downloaded: name them in task.train and task.eval."
    if name := source.implied_task.get("template"):
        return Advice({"task.template": name}, rows, "to do" if rows else "same")
    if source.get("template", "prompt") is not None or source.get("few_shot_type") == "finetune":
        return Advice({}, rows, "to do" if rows else "same")
    what = f"Only {', '.join(TEMPLATES)} have a template. Give task.prompt, and task.label_words or task.choices."
    return Advice({}, f"{what} {rows}".strip(), "to do")


def template(value: Any, source: GivenKeys) -> Advice:
    """Advise on `template`: one of ours, a chat template, or a text such as `*cls**sent_0*_It_was*mask*.*sep+*`."""
    if plain_name(value) in TEMPLATES:
        return Advice({"task.template": plain_name(value)})
    if not is_starred(value):
        return rules.chat_template(value, source)
    if source.get("few_shot_type") == "finetune":
        return Advice(note="few_shot_type asks for a head, without a prompt.")
    usual = ("sentence1", "sentence2") if "_1*" in value else ("sentence",)
    columns = max(_COLUMNS.get(plain_name(source.get("task_name")), usual), usual, key=len)
    prompt = ""
    for number, part in enumerate(_FRAME.sub("", value).split("*")):
        if sentence := _SENTENCE.fullmatch(part):
            prompt += _expression(sentence, columns)
        elif part == "mask":
            prompt = f"{prompt.rstrip()} <mask>".lstrip()  # their label words begin with a space
        elif number % 2:
            what = f"A prompt has no *{part}*. Write task.prompt with columns in braces: '{{sentence}} It was <mask>.'"
            return Advice({}, what, "refused")
        else:
            prompt += part.replace("_", " ")
    return Advice({"task.prompt": prompt}, f"It reads {' and '.join(columns)}: put your own columns there.", "to do")


def _expression(sentence: re.Match[str], columns: tuple[str, ...]) -> str:
    space, case, is_cut, number = sentence.groups()
    name = columns[int(number)]
    text = f"{{{name}[:-1]}}" if is_cut else f"{{{name}}}"
    if case:
        text = f"{{{name}[:1] | {'lower' if case == 'l' else 'upper'}}}{{{name}[1:{'-1' if is_cut else ''}]}}"
    return f" {text}" if space else text


def label_words(value: Any, source: GivenKeys) -> Advice:
    """Advise on `mapping`, which is a dict in Python's notation."""
    if source.get("few_shot_type") == "finetune":
        return Advice(note="few_shot_type asks for a head, without label words.")
    with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        value = ast.literal_eval(value) if isinstance(value, str) else value
    if isinstance(value, dict) and all(isinstance(word, str) for word in value.values()):
        return Advice({"task.label_words": {str(label): word for label, word in value.items()}})
    return Advice({}, "Give task.label_words, with a space after each colon: {0: terrible, 1: great}.", "refused")


def as_classification(value: Any, source: GivenKeys) -> Advice:
    """Advise on `train_as_classification`, which follows from the kind of task here."""
    task = {**source.implied_task, **source.task}
    has_words = "label_words" in TEMPLATES.get(str(task.get("template")), {}) | task
    what = "Label words are trained against each other. Choices and answers are trained by their own likelihood."
    return Advice({}, what, "same" if is_on(value) == has_words else "differs")
