"""Says what of the data a run does not use. The preview and the start of a run both print these sentences."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any

from zoray.data.cells import is_blank
from zoray.data.chat.messages import SYSTEM_COLUMNS, is_chat
from zoray.data.chat.turns import MEDIA_KEYS
from zoray.data.readers.columns import Cells, find_column, normalized_name
from zoray.data.source import CONTINUED, class_names
from zoray.errors import ConfigError, shorten
from zoray.plurals import counted
from zoray.schema.section import listed
from zoray.schema.tasks.base import TaskSection
from zoray.schema.tasks.reward import RewardTask
from zoray.schema.tasks.supervised import CausalLMTask, GenerationTask, LabelWordsTask
from zoray.system.files import File
from zoray.user_code.functions import import_name, is_model
from zoray.user_code.signatures import parameters_of

_TOKEN_COLUMN = re.compile(
    r"(.*_)?((input|token|type|position|prompt|completion|label|word)_ids|offset_mapping|seq_lengths"
    r"|(attention|completion|assistant|tokens|loss)_masks?)"
)
_MEDIA_FILE = re.compile(r"(?!https?:).*\.(png|jpe?g|gif|webp|bmp|tiff?|wav|mp3|flac|ogg|mp4|webm)", re.IGNORECASE)
_BOOKKEEPING = re.compile(
    r"|unnamed.*|(.*_)?(q?id\d?|idx|index|uuid|hash)|_*index_level_\d_*|(data_)?source|dataset|split|url|timestamp"
    r"|(score|rating)_(chosen|rejected)|(chosen|rejected)_(score|rating)"
)
_OF_MESSAGES = ("tools", "functions", "documents", "chat_template_kwargs")


def is_token_column(name: str) -> bool:
    """Return whether a column has a name that tokenizers and trainers give to token ids and their masks."""
    return bool(_TOKEN_COLUMN.fullmatch(normalized_name(name)))


def is_media(name: str, cell: Any) -> bool:
    """Return whether a cell has images, audio or video: as `datasets` stores them, or as the names of local files."""
    if isinstance(cell, list):
        return bool(cell) and is_media(name, cell[0])
    if isinstance(cell, dict):
        return cell.keys() == {"bytes", "path"} or "sampling_rate" in cell
    is_named_so = not set(normalized_name(name).split("_")).isdisjoint((*MEDIA_KEYS, "img"))
    return is_named_so and (isinstance(cell, bytes) or (isinstance(cell, str) and bool(_MEDIA_FILE.fullmatch(cell))))


def is_bookkeeping(name: str, cell: Any) -> bool:
    """Return whether a cell is the id or the origin of its row, which no model is meant to read."""
    if cell is True and normalized_name(name) == "source":  # it is not loaded, and may be a text to translate
        return False
    is_word = isinstance(cell, str) and cell.isascii() and len(cell.split(maxsplit=1)) == 1
    return (is_word or isinstance(cell, int | float)) and bool(_BOOKKEEPING.fullmatch(normalized_name(name)))


def taken_by_code(task: TaskSection) -> list[str] | None:
    """Return the arguments of a task's rewards, judge, `reset` and metrics, or None if they may take any column."""
    code = [*task.metrics]
    if isinstance(task, RewardTask):
        # Not `reward_names`: the short name of a model may look like a function, and no guest has accepted that.
        code += [*listed(task.reward), *listed(task.environment), *listed(task.judge)]
    elif task.reads_all_columns:
        return None
    names: set[str] = set()
    for name in code:
        if is_model(name):
            continue
        try:
            if isinstance(task, RewardTask) and name == task.environment:
                environment: Any = task.toolbox.environment_class()
                function = environment.reset
            else:
                function = import_name(name, "task", task.functions_dir)
            parameters = parameters_of(function)
        except (ConfigError, TypeError, ValueError):  # the run reports it when it loads the code
            return None
        if any(parameter.kind is parameter.VAR_KEYWORD and parameter.name != "_" for parameter in parameters.values()):
            return None
        names.update(parameters)
    return sorted(names)


class UnusedColumns:
    """Finds the columns that have a value in some row, and that nothing reads there.

    Ids and origins need no action, so they alone get no advice.

    Args:
        named: The columns that the task's keys name.
    """

    def __init__(self, task: TaskSection, named: list[str]) -> None:
        self._task = task
        self._named = named
        self._settled = {CONTINUED}
        self._unused: list[str] = []
        self._media: list[str] = []
        self._harmless: set[str] = set()

    def see(self, row: Cells) -> None:
        """Look at a row as its file has it."""
        if row.keys() <= self._settled:
            return
        self._settled.update(filter(None, (find_column(row, name) for name in self._named)))
        for name, cell in row.items():
            if name in self._settled or is_blank(cell) or cell in ([], {}) or self._is_part_of_chat(name, row):
                continue
            if self._is_in_chat(cell, row):
                continue
            self._settled.add(name)
            if is_media(name, cell):
                self._media.append(name)
            elif self._taken is not None and name not in self._taken:
                self._unused.append(name)
                if is_bookkeeping(name, cell):
                    self._harmless.add(name)

    def report(self, files: list[File], warn: Callable[[str], None]) -> None:
        """Give a sentence for each cause, about the rows that were seen."""
        for sentence in self._sentences(files):
            warn(sentence)

    def _sentences(self, files: list[File]) -> Iterator[str]:
        where = shorten([file.name for file in files])
        if tokens := [name for name in self._unused if is_token_column(name)]:
            tokens += [name for name in self._unused if name == "labels"]
            yield f"{where}: the rows are tokenized already, but their texts are used, and not {', '.join(tokens)}."
        others = [name for name in self._unused if name not in tokens]
        names = ", ".join(name or "one without a name" for name in others)
        if others and self._harmless.issuperset(others):
            yield f"{where}: taken for ids or origins, and not used: {names}."
        elif others:
            remedy = "Name one in task.prompt if the model is to read it."
            if isinstance(self._task, CausalLMTask):
                remedy = "task.prompt says what the model reads, and task.text_column what it learns."
            elif "prompt" not in type(self._task).model_fields:
                remedy = "task.text_pair_column names a second text."
            yield f"{where}: these columns are not used: {names}. {remedy}"
        if self._media:
            yield f"{where}: the model reads text alone, and not the images or recordings in {', '.join(self._media)}."

    @cached_property
    def _taken(self) -> list[str] | None:
        return taken_by_code(self._task)

    def _is_in_chat(self, cell: Any, row: Cells) -> bool:
        """Return whether a cell is a copy of a chat that is read, or of one of its messages."""
        chats = (chat for name in self._named if isinstance(chat := row.get(name), list) and is_chat(chat))
        return any(
            cell == chat or any(isinstance(message, dict) and cell == message.get("content") for message in chat)
            for chat in chats
        )

    def _is_part_of_chat(self, name: str, row: Cells) -> bool:
        """Return whether a row goes through the chat template, and that takes the column."""
        task = self._task
        is_system = name.lower() in SYSTEM_COLUMNS
        has_prompt = getattr(task, "prompt", None) is not None
        has_history = name == "history" and (has_prompt or not isinstance(task, CausalLMTask))
        if "chat" not in type(task).model_fields or not (is_system or has_history or name.lower() in _OF_MESSAGES):
            return False
        if any(is_chat(row.get(find_column(row, column) or column)) for column in self._named):
            return True
        return has_prompt and getattr(task, "chat", False) and (is_system or not isinstance(task, RewardTask))


def warn_of_class_numbers(task: TaskSection, files: list[File], warn: Callable[[str], None]) -> None:
    """Name the ClassLabels whose numbers become a part of the text."""
    for column in task.columns if isinstance(task, CausalLMTask | GenerationTask) else ():
        if names := class_names(files[:1], column):
            warn(
                f"{files[0].name}: the model gets the numbers in {column}, and the names of its ClassLabel are not "
                f"used: {shorten(names)}. To train on the names, write them into a column."
            )


def warn_of_labels(task: TaskSection, files: list[File], warn: Callable[[str], None]) -> None:
    """Warn of a prompt that gives its answer away, and of label words in another order than a ClassLabel's names."""
    keys = vars(task)
    answer = keys.get("label_column") or keys.get("text_column") or keys.get("answer")
    if answer and f"{{{answer}}}" in (keys.get("prompt") or ""):
        warn(f"task.prompt has {{{answer}}}, so the model reads the answer that it is to learn. End it before that.")
    if not isinstance(task, LabelWordsTask):
        return
    for number, name in enumerate(class_names(files[:1], task.label_column) or ()):
        alike = [word for word in task.label_words.values() if word.lower().startswith(name.lower())]
        if alike and (word := task.label_words.get(str(number))) not in (None, *alike):
            warn(
                f"{files[0].name}: its ClassLabel calls the label {number} {name!r}, and its word is {word!r}, not "
                f"{alike[0]!r}. Give task.label_words in the order of the data."
            )


def cut_sentence(where: str, cut: int, total: int) -> str:
    """Return the sentence about examples that have lost a part of their text."""
    return f"{where}: {cut} of {total} examples were cut to task.max_length."


def sample_sentence(count: int) -> str:
    """Return the sentence about held-out data that have more examples than are evaluated."""
    sample = counted(count, "example")
    return f"task.eval: evaluations use only a sample of {sample}. Set max_eval_samples to null for all."
