"""Rows of data sets, and what a run learns from them or warns of."""

from tests.support.chats import EOS
from zoray.data.encoders import make_encoder
from zoray.data.source import find_files
from zoray.model.weights.source import load_tokenizer
from zoray.step.loading.task import load_task

CHAT = {"messages": [{"role": "user", "content": "Day?"}, {"role": "assistant", "content": "Monday."}]}


def opened(config):
    return load_task(config, load_tokenizer(config))


def learned(config, column="labels"):
    """The trained text or the class of each example."""
    task = opened(config)
    rows = [task.batch([number])[column][0] for number in range(task.train_size)]
    if rows[0].dim() == 0:
        return [task.classes.names[row] for row in rows]
    return [task.tokenizer.decode(row[row >= 0]).replace(EOS, "").strip() for row in rows]


def rows(count=24, **columns):
    """Rows whose cells are constants, functions of the row's number, or texts with that number for `#`."""

    def cell(value, number):
        return value.replace("#", str(number)) if isinstance(value, str) else value

    return [
        {name: value(number) if callable(value) else cell(value, number) for name, value in columns.items()}
        for number in range(count)
    ]


def odd(number):
    return number % 2


def warnings_of(config):
    warnings = []
    list(make_encoder(config, load_tokenizer(config)).read(find_files(config.task.train), warnings.append))
    return " ".join(warnings)
