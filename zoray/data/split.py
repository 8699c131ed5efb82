"""The way from the files of a split to its examples, which tasks and `zoray preview` share. It needs no torch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from zoray.data import DataConfig
from zoray.data.chat.template import ChatTemplate
from zoray.data.encoders.base import Encoder
from zoray.data.encoders.useless_rows import counting_faults, counting_unknown
from zoray.data.oddities import refusing_doubts
from zoray.data.parallel import Encode
from zoray.data.prompting import VARIABLES
from zoray.data.readers.columns import Warn
from zoray.data.source import Row, find_files
from zoray.data.tokens import Example
from zoray.ledger.header import Prompting
from zoray.schema.section import Paths
from zoray.system.files import FOLDER_MODE, File


class Split:
    """Reads and encodes the training rows, or the held-out ones. `make_split` chooses the subclass that a run needs.

    Args:
        warn: Receiver of the warnings that are not cached with the examples.

    Attributes:
        cache_folder, cache_mode: Name and permissions of the folder in which the examples are cached.
    """

    cache_folder = "tokenized"
    cache_mode = FOLDER_MODE

    def __init__(self, config: DataConfig, warn: Warn, held_out: bool = False) -> None:
        self.held_out = held_out
        self._config = config
        self._warn = warn

    @property
    def cache_keys(self) -> dict[str, object]:
        """Return this split's part of the token cache's fingerprint."""
        return {"private": False, "held_out": self.held_out, **({"of_train": True} if self._is_of_train else {})}

    @property
    def _is_of_train(self) -> bool:
        """Return whether these are the rows that `task.eval_share` holds out."""
        task = self._config.task
        return self.held_out and task.eval is None and task.eval_share is not None

    def row_limits(self) -> tuple[int | None, int | None]:
        """Return how many training and held-out rows to tokenize; None is all. A linear probe reads few, each once."""
        config = self._config
        if not config.trainable_rule.is_linear_probe:
            return None, None
        return len(config.plan.passes) * config.per_direction_batch_size, config.max_eval_samples

    def files(self, path: Paths) -> list[File]:
        """Return the files of this split of a data set."""
        held_out = self.held_out and not self._is_of_train
        return find_files(path, held_out=held_out, warn=refusing_doubts(self._config, self._warn))

    def rows(self, encoder: Encoder[Any], files: list[File], warn: Warn) -> Iterator[Row]:
        """Yield the rows of files that have the encoder's form."""
        return encoder.read(files, warn, self.held_out)

    def encoding(self, encoder: Encoder[Any], encode: Encode) -> Encode:
        """Return the function that encodes a chunk of rows, given that of the task."""
        return encode

    def finish(self, encoder: Encoder[Any], examples: Iterable[Example], warn: Warn) -> Iterable[Example]:
        """Warn of useless rows and of the chat template, and make the encoder's last pass over the examples."""
        if not self.held_out:
            examples = _warning_of_template(iter(examples), encoder, warn)
        examples = counting_unknown(examples, encoder.tokenizer, warn, self.held_out)
        return encoder.finish(counting_faults(examples, warn, self.held_out))

    def check_label_words(self, distinct: int, total: int) -> None:
        """Accept that only `distinct` of the `total` choices of all rows are told apart by a single token."""

    def prompting(self, encoder: Encoder[Any], variables: dict[str, Any] | None) -> Prompting | None:
        """Return what the ledger's header says of the chat template. `variables` are those of `Examples`."""
        if variables is None:
            return None
        return {"stop_tokens": encoder.template.stop_tokens, "chat_template_kwargs": variables}

    def review(self) -> Iterator[str]:
        """Yield the lines of a preview that need all rows to be read, and then raise the DataError that a run would."""
        return iter(())


def _warning_of_template(examples: Iterator[Example], encoder: Encoder[Any], warn: Warn) -> Iterator[Example]:
    """Yield the examples unchanged, and give the template's warnings at the first that has been through it."""
    has_warned = False
    for example in examples:
        if not has_warned and example.get(VARIABLES) and isinstance(encoder.template, ChatTemplate):
            has_warned = True
            for warning in encoder.template.warnings:
                warn(warning)
        yield example
