"""Functions for `task.metrics`. They import nothing large, since each runs in a new process."""

import zlib
from itertools import count


def fingerprint(answers):
    """Has another mean if any answer is another."""
    return [zlib.crc32(text.encode()) % 1000 / 1000 for text in answers]


def sees_its_row(answers, prompts, answer, reference, number):
    """1 for a row that comes with its own prompt, reference and columns."""
    questions = [prompt if isinstance(prompt, str) else prompt[-1]["content"] for prompt in prompts]
    rows = zip(questions, answer, reference, number, strict=True)
    return [float(f" {n} " in question and one == other == f"It is {n + 1}.") for question, one, other, n in rows]


_calls = count()


def breaks(answers):
    """Passes its trial and one evaluation."""
    if next(_calls) > 1:
        raise OSError(f"the database has gone, at {answers[0]!r}")
    return [0.5] * len(answers)


def broken(answers, answer):
    raise KeyError(answer[0])


def needs_table(answers, table):
    return [1.0] * len(answers)


def no_list(answers):
    return 1.0
