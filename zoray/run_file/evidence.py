"""Checks a form that the names of columns suggest against the first rows. Without evidence, it asks for `task.kind`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from zoray.data.cells import as_text, as_texts, is_blank
from zoray.data.chat.messages import is_chat
from zoray.data.chat.turns import MESSAGES, ROLES
from zoray.data.class_labels.label_sets import SEPARATORS
from zoray.data.labels import is_score, label_key
from zoray.data.readers.columns import Cells, find_column, normalized_name
from zoray.data.readers.missing_column import IN_ONE_COLUMN, flag_columns
from zoray.data.source import CONTINUED, class_names, read_rows
from zoray.data.unused import is_bookkeeping, is_media, is_token_column
from zoray.errors import ConfigError, shorten
from zoray.run_file.column_forms import CHATS, COMPLETIONS, PROMPTS, TEXTS, TaskKeys, identifier, keys_for_columns
from zoray.schema.prompt import columns, syntax_error
from zoray.system.files import File

_IGNORED = "-100"
"""The label of a token that is not trained."""

_FEW_CLASSES = 20
"""Number of classes up to which each may have a single row."""

_ROWS = 20_000
"""Most rows in which a label may occur again."""

_SHORTEST_PADDED = 16
"""Length from which zeros and ones, as many as there are tokens, are no multi-hot vector."""

_LONGEST_CLASS = 100
_LONGEST_NAME = 60
_CLASS_NAME = re.compile(r"[^\s\d.]+( [^\s\d.]+){0,3}")
_VERDICT = re.compile(r"label|kto_(tag|label)|(is_)?desirable|thumbs_up")
_BAD = frozenset(("false", "0", "-1", "bad", "undesirable", "rejected", "incorrect"))
_CHOICE = re.compile(r"((option|choice|ending|answer|sol|op)_?)?[a-e]|(option|choice|ending|sol|distractor)_?\d")
_PREFERENCE = re.compile(r"(chosen|rejected)_(response|answer|completion|text)|(response|text)_(chosen|rejected)")
_REFERENCE = re.compile(r"ground_truth|reference|expected(_.*)?|(final|gold|correct)_answer|answers")
_NO_TEXT = re.compile(r"(.*_)?(id|idx|index|uuid)|unnamed.*")
_WORD_TAGS = re.compile(r"(O|[BIELSU]-\S+)( (O|[BIELSU]-\S+))+")
_PLACEHOLDER = re.compile(r"<\|?(start_of_)?(image|audio|video)([_ ]?\d+|_pad)?\|?>|\[IMG\]")
_SEPARATOR = re.compile(f"[{SEPARATORS}]")

_DECODE = (
    "Zoray tokenizes texts itself. Give the rows as they were before (text, messages, or prompt and completion), or "
    "decode them."
)


class Doubt(NamedTuple):
    """Why rows are not of the form that their columns suggest, and what to write."""

    what: str
    advice: str


@dataclass
class Sample:
    """The first rows of files with the same columns."""

    rows: list[Cells]
    files: list[File]

    @property
    def path(self) -> str:
        return self.files[0].path

    @cached_property
    def cells(self) -> Cells:
        """Return the columns, each with its first cell that is not null."""
        first: Cells = {}
        for cells in self.rows:
            first |= {name: cell for name, cell in cells.items() if name not in first and cell is not None}
        first.pop(CONTINUED, None)
        return first

    def column(self, *names: str) -> str | None:
        """Return the data's spelling of the first of these columns that they have."""
        return next(filter(None, (find_column(self.cells, name) for name in names)), None)

    def matching(self, pattern: re.Pattern[str]) -> list[str]:
        """Return the columns whose names match."""
        return [name for name in self.cells if pattern.fullmatch(normalized_name(name))]

    def texts(self, name: str) -> list[str]:
        """Return the cells of a column that are not empty, as texts."""
        return [str(as_text(row[name])) for row in self.rows if not is_blank(row.get(name))]

    def is_within(self, name: str, other: str) -> bool:
        """Return whether, in most rows, the text of a column is a part of that of another."""
        return sum(_is_part(row.get(name), str(row.get(other))) for row in self.rows) > len(self.rows) / 2

    @cached_property
    def token_columns(self) -> list[str]:
        """Return the columns with token ids, with their masks, and with the labels of those tokens."""
        names = [name for name, cell in self.cells.items() if is_token_column(name) and _items(cell)]
        names = [name for name in names if normalized_name(name) != "label_ids"]  # these may be classes
        labels = [name for name in map(self.column, ("labels", "label", "label_ids")) if name]
        return names + [name for name in labels if _are_token_labels(self, name, names)]


def without_tokens(sample: Sample) -> Cells:
    """Return the first cells of the columns from which a form is recognized."""
    return {name: cell for name, cell in sample.cells.items() if name not in sample.token_columns}


def supported(keys: TaskKeys, sample: Sample, task: TaskKeys) -> TaskKeys:
    """Return the keys of a suggested form, with the further columns that belong to it. `task` has the user's keys.

    Raises:
        ConfigError: The user has named no kind, and the rows speak against this one.
    """
    if needless := _needless_columns(keys, sample):
        keys = keys_for_columns({name: cell for name, cell in sample.cells.items() if name not in needless}, task)
    keys = keys | _further_columns(keys, sample, task)
    if task.get("kind") is None and keys and (doubt := next(_doubts(keys | task, sample, task), None)):
        raise ConfigError(f"The key task.kind is missing. {doubt.what}", where=sample.path, advice=doubt.advice)
    return keys


def check_classes(sample: Sample, column: str, is_multi_label: bool) -> None:
    """Raise ConfigError if the labels of a classification are those of tokens. `is_multi_label` is the user's key."""
    label = sample.column(column)
    if label is None:
        return
    if label in sample.token_columns:
        what = f"The rows are tokenized already, and the column {label} has a number for each token, not classes."
        advice = "For a language model, set task.kind to causal_lm, and leave task.label_column out."
        raise ConfigError(what, where=sample.path, advice=advice)
    if not is_multi_label and _are_per_token(sample, label):
        what = f"The column {label} has a label for each token or span, and Zoray classifies whole texts."
        advice = (
            "Write the wanted output as a text, in rows of prompt and completion. If each list is a set of classes, "
            "set task.multi_label to true."
        )
        raise ConfigError(what, where=sample.path, advice=advice)


def advice_for_unknown(sample: Sample) -> str | None:
    """Return what to write for rows of no known form, if they are of a usual one."""
    prompt = sample.column(*PROMPTS)
    has_chat = any(is_chat(cell) for cell in sample.cells.values())
    if sample.token_columns:
        return f"The rows are tokenized already. {_DECODE}"
    if sample.column("completions") and sample.column("labels"):
        return (
            "Zoray trains no model of stepwise rewards. To learn the right solutions, join their steps to a completion."
        )
    if sample.column("label") and sample.column("passage", "paragraph", "premise"):
        return "For the rows of SuperGLUE, set task.template (docs/tasks.md)."
    if sample.column("label") and (sample.column(*COMPLETIONS) or has_chat):
        return _unpaired("label").advice
    if sample.column("tokens", "words"):
        return "Zoray labels no tokens. Write the wanted output as a text, in rows of prompt and completion."
    if sample.column("question") and sample.column("context") and sample.column("answers"):
        untitled = (
            r'write `task.template: squad` and `task.prompt: "Context: {context}\nQuestion: {question}\nAnswer:"`'
        )
        return f"For answers as SQuAD has them, {'set task.template to squad' if sample.column('title') else untitled}."
    if sample.column("choices", "options", "endings") or len(sample.matching(_CHOICE)) > 1:
        return "For a multiple choice, give task.prompt, task.choices and task.answer (docs/tasks.md)."
    if len(pair := sample.matching(_PREFERENCE)) == 2:
        return f"For preferences, rename the columns {' and '.join(pair)} to chosen and rejected."
    if sample.column("label"):
        return "For a classification, name the text in task.text_column, and a second one in task.text_pair_column."
    if len(flags := flag_columns(sample.rows)) > 1 and not prompt:
        return f"The columns {shorten(flags)} look like labels. {IN_ONE_COLUMN}"
    if (chat := sample.column(*CHATS)) and isinstance(sample.cells[chat], list):
        return f"The column {chat} needs one list of messages in each row, each with its role. {MESSAGES}"
    if prompt and not sample.column(*COMPLETIONS):
        return _advice_for_prompts(sample, prompt)
    if all(isinstance(cell, list | dict) or is_bookkeeping(name, cell) for name, cell in sample.cells.items()):
        return "No column has a text. Move the texts out of the lists or objects, to the columns prompt and completion."
    return None


def _advice_for_prompts(sample: Sample, prompt: str) -> str:
    """Return what to write for prompts whose completions, if there are any, have no usual name."""
    advice = "Prompts without completions need task.reward, task.judge, task.environment or a teacher."
    others = {name: cell for name, cell in sample.cells.items() if name != prompt and not is_bookkeeping(name, cell)}
    if answers := [name for name, cell in others.items() if isinstance(cell, str) or is_chat(cell)]:
        of_pairs = " If two are a better and a worse answer, rename them to chosen and rejected." if answers[1:] else ""
        return f"To learn the column {' or '.join(answers[:4])}, rename it to completion.{of_pairs} {advice}"
    if any(isinstance(cell, list) for cell in others.values()):
        return f"For a list of rated answers, write a row for each pair, as chosen and rejected. {advice}"
    return advice


def _needless_columns(keys: TaskKeys, sample: Sample) -> list[str]:
    """Return the columns of a suggested prompt that do not belong in it.

    Those are the name of the `source` of preferences, and an `input` or `context` that a finished `prompt` has already.
    """
    first, *others = _prompt_columns(keys, sample) or [""]
    if normalized_name(first) == "source" and "choices" in keys:
        sources = sample.texts(first)
        chosen = sample.cells[sample.column(keys["answer"]) or first]
        are_few = 4 * len(set(sources)) <= len(sources)
        is_whole = (is_chat(chosen) and len(chosen) > 1) or str(chosen).lstrip().startswith("Human:")
        return [first] if (are_few or is_whole) and all(is_bookkeeping(first, source) for source in sources) else []
    if normalized_name(first) != "prompt":
        return []
    given = [name for name in others if sample.texts(name)]
    return [name for name in given if all(_is_part(row.get(name), str(row.get(first))) for row in sample.rows)]


def _further_columns(keys: TaskKeys, sample: Sample, task: TaskKeys) -> TaskKeys:
    """Return the keys that add the passage of a question, as in BoolQ, or the question of a sentence, as in QNLI."""
    question = sample.column("question")
    passage = sample.column("passage")
    if not question or task.keys() & {"prompt", "text_column", "text_pair_column"}:
        return {}
    if passage and keys.get("prompt") == f"{{{identifier(question)}}}":
        name = identifier(passage)
        return {"prompt": f"{keys['prompt']}{{% if {name} %}}\n\n{{{name}}}{{% endif %}}"}
    if keys.get("kind") == "classification" and str(keys.get("text_column")).lower() == "sentence":
        return {"text_column": identifier(question), "text_pair_column": keys["text_column"]}
    return {}


def _doubts(keys: TaskKeys, sample: Sample, task: TaskKeys) -> Iterator[Doubt]:
    text = sample.column(str(keys.get("text_column", "text")))
    is_named = bool(task.keys() & {"prompt", "text_column"})
    if not is_named:
        yield from _of_all_kinds(keys, sample, text)
    label = sample.column("label", "labels")
    if label and "prompt" in task and "text_column" not in task and text in (None, *_prompt_columns(keys, sample)):
        what = f"The rows have the column {label}, and no completion to follow task.prompt."
        advice = "Give each label a word in task.label_words: {0: terrible, 1: great}."
        yield Doubt(what, f"{advice} Or name the column to learn as a text in task.text_column.")
    if text is None or keys["kind"] == "multiple_choice":
        return
    if keys["kind"] == "classification":
        yield from _of_classes(sample, text, sample.column(keys["label_column"]) or "")
    elif keys.get("prompt") or is_chat(sample.cells[text]):
        for name in () if {"prompt", "text_column"} <= task.keys() else sample.matching(_VERDICT):
            verdicts = set(map(label_key, sample.texts(name)))
            if name != text and len(verdicts) <= 2 and verdicts & _BAD:
                yield _unpaired(name)
        if not is_named:
            yield from _of_prompts(sample, _prompt_columns(keys, sample), text)
    elif not is_named:
        yield from _of_documents(sample, text)


def _of_all_kinds(keys: TaskKeys, sample: Sample, text: str | None) -> Iterator[Doubt]:
    read = [*_prompt_columns(keys, sample), *filter(None, [text])]
    has_prompts = bool(keys.get("prompt")) or "choices" in keys
    media = [name for name in sample.cells if any(is_media(name, row.get(name)) for row in sample.rows)]
    if keys["kind"] == "classification":  # a table of products or posts may name a picture; the run warns of it
        media = [name for name in media if name == text or not isinstance(sample.cells[name], str)]
    elif has_prompts and media and not _has_placeholders(sample):
        media = [name for name in media if name in read]  # the run warns of the others
    if media:
        what = f"The rows have images or recordings ({shorten(media)}), and Zoray trains on text alone."
        yield Doubt(what, f"Remove that column, or set task.kind to {keys['kind']} to train without it.")
    choices = sample.matching(_CHOICE)
    is_letter = bool(keys.get("prompt")) and all(len(answer) <= 3 for answer in sample.texts(text or ""))
    is_choice = len(choices) > 1 and (keys["kind"] == "classification" or (is_letter and "choices" not in keys))
    if is_choice and not any(sample.is_within(choices[0], name) for name in read):
        what = f"The columns {shorten(choices)} look like choices, which the model would not see."
        advice = f"Give task.prompt, task.choices: [{', '.join(map(identifier, choices))}] and task.answer"
        yield Doubt(what, f"{advice} (docs/tasks.md), or set task.kind to {keys['kind']} to train without them.")


def _has_placeholders(sample: Sample) -> bool:
    """Return whether a text or a chat marks the place of an image or a recording, as `<image>` does."""
    cells = (cell for row in sample.rows for name, cell in row.items() if not is_media(name, cell))
    return any(_PLACEHOLDER.search(str(cell)) for cell in cells)


def _of_classes(sample: Sample, text: str, label: str) -> Iterator[Doubt]:
    as_classes = f"To learn classes all the same, set task.label_column to {identifier(label)}."
    as_completions = _as_completions(sample, text, label)
    name = normalized_name(text)
    cell = sample.cells[text]
    is_prompt = name in ("prompt", "problem") and normalized_name(label) in ("gold", "result", "level", "task")
    if is_chat(cell) or is_prompt or (name in PROMPTS and _REFERENCE.fullmatch(normalized_name(label))):
        what = f"The rows look like prompts for a reward, and {label} like its argument."
        yield Doubt(what, f"Give task.reward. To learn {label} as a text, {as_completions}. {as_classes}")
    if isinstance(cell, list | dict):
        what = f"The column {text} has no texts, but lists or objects, as for a classification of tokens."
        yield Doubt(what, "Zoray classifies whole texts. Write one into each row, and name it in task.text_column.")
    if name not in TEXTS and (_NO_TEXT.fullmatch(name) or isinstance(cell, int | float)):
        what = f"The column {text} has ids or numbers, and no other column has a text to classify."
        yield Doubt(what, f"Add the texts, and name them in task.text_column. {as_classes}")
    labels = sample.texts(label)
    if normalized_name(label) in ("role", "from") and set(map(label_key, labels)) <= set(ROLES):
        what = "Each row looks like one message of a chat."
        yield Doubt(what, f"Write each chat into one row, as a list in the column messages. {as_classes}")
    if not _are_unique(labels) or _look_like_classes(labels) or class_names(sample.files, label):
        return
    rows = read_rows(sample.files, {}, others=True)
    if _are_unique([row.get(label) for row, _ in islice(rows, _ROWS)]):
        what = f"Hardly a value of the column {label} occurs twice, so it looks like ids or free text, not classes."
        yield Doubt(what, f"To learn it as a text, {as_completions}. {as_classes}")


def _of_prompts(sample: Sample, prompts: list[str], completion: str) -> Iterator[Doubt]:
    """Doubt prompts that repeat, such as the name of a `source`, if another column has the text that differs."""
    different = len({tuple(str(row.get(name)) for name in prompts) for row in sample.rows})
    for name in filter(None, map(sample.column, (*PROMPTS, *TEXTS))) if prompts else ():
        if name in (*prompts, completion) or len(set(sample.texts(name))) < 2 * different:
            continue
        if not (sample.is_within(prompts[0], name) or sample.is_within(completion, name)):
            what = f"Many rows have the same {prompts[0]}, and differ in {name}, which the model would not see."
            yield Doubt(what, f"To read it, {_as_completions(sample, name, completion)}.")


def _of_documents(sample: Sample, text: str) -> Iterator[Doubt]:
    whole = f"To learn all of {text} and nothing else, set task.kind to causal_lm."
    if mask := _partial_mask(sample):
        what = f"The rows are tokenized already, and {mask} is not just the tokens of {text}: it says what is trained."
        yield Doubt(what, f"{_DECODE} {whole}")
    for name in filter(None, map(sample.column, (*COMPLETIONS, "answers", "translation", "y"))):
        if sample.is_within(name, text):
            continue
        if any(is_score(label_key(value)) for value in sample.texts(name)):
            yield Doubt(
                f"The column {name} has scores, and Zoray has no regression.", f"Round them to classes. {whole}"
            )
        else:
            what = f"The column {name} looks like what the model is to learn, and it is no part of {text}."
            yield Doubt(what, f"To learn it, {_as_completions(sample, text, name)}. {whole}")


def _as_completions(sample: Sample, prompt: str, answer: str) -> str:
    """Return the advice to learn one column after another. Only a generation takes several right answers."""
    cell = sample.cells.get(answer)
    has_several = isinstance(cell, list) and not is_chat(cell)
    kind, key = ("generation", "answer") if has_several else ("causal_lm", "text_column")
    return f"write task: {{kind: {kind}, prompt: '{{{identifier(prompt)}}}', {key}: {identifier(answer)}}}"


def _unpaired(name: str) -> Doubt:
    what = f"The column {name} marks some completions as bad, and they would be learned too."
    return Doubt(what, f"Zoray has no KTO. Keep the good rows and drop {name}, or pair them as chosen and rejected.")


def _prompt_columns(keys: TaskKeys, sample: Sample) -> list[str]:
    prompt = keys.get("prompt")
    if not isinstance(prompt, str) or syntax_error(prompt):  # the key's own check reports it
        return []
    return list(filter(None, map(sample.column, sorted(columns(prompt), key=prompt.find))))


def _is_part(cell: Any, text: str) -> bool:
    """Return whether a text has a cell, or one of the texts within it."""
    if isinstance(cell, list | dict):
        items = list(cell.values() if isinstance(cell, dict) else cell)
        return not items or any(_is_part(item, text) for item in items if isinstance(item, str | list | dict))
    return cell is None or str(cell).strip() in text


def _are_unique(labels: list[Any]) -> bool:
    """Return whether hardly a label occurs twice, though they are many or long. Scores are refused later."""
    texts = [str(as_text(cell)) for cell in labels if not is_blank(cell)]
    counts = Counter(label_key(part) for text in texts for part in _items(text) or _SEPARATOR.split(text))
    is_prose = sum(len(text) > _LONGEST_CLASS for text in texts) > len(texts) / 2
    is_unique = sum(count == 1 for count in counts.values()) > 0.8 * counts.total()
    return is_unique and (len(counts) > _FEW_CLASSES or is_prose) and not any(map(is_score, counts))


def _look_like_classes(labels: list[str]) -> bool:
    """Return whether labels are names or the numbers of classes, as with one row a class. The run warns of those."""
    if all(label.isdecimal() and len(label) < 4 for label in labels):
        return max(map(int, labels)) < 4 * len(labels)
    return all(
        len(label.encode(errors="replace")) <= _LONGEST_NAME and _CLASS_NAME.fullmatch(label) for label in labels
    )


def _items(cell: Any) -> list[Any]:
    """Return the items of a list, or of one that is written as text, with numbers as texts. Other cells have none."""
    items = as_texts(cell)
    return items if isinstance(items, list) else []


def _are_token_labels(sample: Sample, name: str, token_columns: list[str]) -> bool:
    """Return whether a column has a number for each token of the input or of a target, and no classes."""
    lists = [_items(row.get(name)) for row in sample.rows]
    if not any(lists) or not all(isinstance(item, str) for items in lists for item in items):
        return False
    if any(_IGNORED in items for items in lists):
        return True
    if not token_columns:
        return False
    is_aligned = all(
        len(items) == len(_items(row.get(token_columns[0]))) for items, row in zip(lists, sample.rows, strict=True)
    )
    if _is_multi_hot(lists):
        return is_aligned and len(lists[0]) >= _SHORTEST_PADDED
    has_end_token = all(len(items) > 1 and items[-1].isdigit() and items[-1] == lists[0][-1] for items in lists)
    return is_aligned or (has_end_token and len(set(map(tuple, lists))) > 2) or _repeat(lists)


def _are_per_token(sample: Sample, name: str) -> bool:
    """Return whether a column has sequences of labels, or spans, in place of sets of classes."""
    cells = [row[name] for row in sample.rows if not is_blank(row.get(name))]
    lists = [_items(cell) for cell in cells]
    if any(isinstance(item, list | dict) for items in lists for item in items):
        return True
    if cells and all(isinstance(cell, str) and _WORD_TAGS.fullmatch(cell) for cell in cells):
        return True
    return not _is_multi_hot(lists) and _repeat(lists)


def _is_multi_hot(lists: list[list[str]]) -> bool:
    flags = {"0", "1", "true", "false"}
    is_even = len({len(items) for items in lists if items}) == 1
    return is_even and all(label_key(str(item)) in flags for items in lists for item in items)


def _repeat(lists: list[list[str]]) -> bool:
    """Return whether many lists have an item twice. A set of classes has that only by mistake."""
    repeating = sum(len(set(map(str, items))) < len(items) for items in lists)
    return repeating > max(1, len(lists) / 5)


def _partial_mask(sample: Sample) -> str | None:
    """Return a column by which a trainer would learn something else than all tokens of the input."""
    ids = sample.column("input_ids")
    for name in sample.token_columns:
        kind = normalized_name(name)
        for row in sample.rows:
            items = _items(row.get(name))
            attended = _items(row.get("attention_mask"))
            if kind.startswith("label"):
                wanted = _items(row.get(ids or ""))
            elif kind.endswith(("completion_mask", "assistant_masks", "assistant_mask", "loss_mask")):
                wanted = ["1"] * len(items)
            else:
                break
            if len(items) != len(wanted):
                return name
            real = [index for index in range(len(items)) if attended[index : index + 1] != ["0"]]
            # The first token is never predicted, and a collator may take the last one, the EOS token, for padding.
            if any(label_key(items[index]) not in (wanted[index], "true") for index in real[1:-1]):
                return name
    return None
