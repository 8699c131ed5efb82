"""Drafts: the examples of a few thousand rows, before documents are packed. An interrupted preparation finds them.

A draft has a SHA-256 of its rest, a line of JSON, and int32. For each column in turn, these are the length of each
example, or -1 if it lacks the column, and then their values.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from itertools import chain, pairwise, repeat

import numpy as np
from pydantic import NonNegativeInt, TypeAdapter

from zoray.data.parts.index import INTEGER, flattened
from zoray.data.tokens import Example

_HASH_SIZE = 32
_HEADER = TypeAdapter(tuple[NonNegativeInt, list[str]])


def encode_draft(examples: Iterable[Example]) -> bytes:
    """Return the draft of some examples."""
    batch = list(examples)
    names = list(dict.fromkeys(chain.from_iterable(batch)))
    content = [json.dumps([len(batch), names]).encode(), b"\n"]
    for name in names:
        lengths = [len(example[name]) if name in example else -1 for example in batch]
        values = flattened([example[name] for example in batch if name in example])
        content += [np.array(lengths, INTEGER).tobytes(), values.tobytes()]
    rest = b"".join(content)
    return hashlib.sha256(rest).digest() + rest


def decode_draft(draft: bytes) -> list[Example]:
    """Return the examples of a draft, which may be a stranger's.

    Raises:
        ValueError: It is damaged.
    """
    rest = draft[_HASH_SIZE:]
    if hashlib.sha256(rest).digest() != draft[:_HASH_SIZE]:
        raise ValueError("the draft has another digest")
    header, _, body = rest.partition(b"\n")
    count, names = _HEADER.validate_json(header)
    integers = np.frombuffer(body, INTEGER)
    columns = []
    absent: list[tuple[int, str]] = []
    for name in names:
        lengths = integers[:count]
        offsets = [0, *np.cumsum(lengths.clip(min=0), dtype=np.int64).tolist()]
        if count + offsets[-1] > len(integers):
            raise ValueError("the draft is too short")
        values = integers[count : count + offsets[-1]].tolist()
        integers = integers[count + offsets[-1] :]
        columns.append([values[start:end] for start, end in pairwise(offsets)])
        absent += zip(np.flatnonzero(lengths < 0).tolist(), repeat(name))
    examples = [dict(zip(names, row)) for row in zip(*columns, strict=True)]  # noqa: B905 - a keyword doubles its time
    for number, name in absent:
        examples[number].pop(name, None)
    return list(examples)
