"""Lets a stored pickle refer to the secrets of the environment by their names, in place of their values."""

from __future__ import annotations

import json
import os
import pickle
import pickletools
import re
from collections.abc import Mapping

from zoray.errors import ConfigError
from zoray.masking import secrets_in


class MissingSecretError(ConfigError):
    """A pickle refers to an environment variable that is not set."""


def with_references(content: bytes) -> bytes:
    """Return a pickle in which each string that has a secret is a call of `from_environment`.

    A pickler has no hook for strings but `persistent_id`, which would need an unpickler of its own. The calls add
    nothing to the memo, so all of its indexes stay.
    """
    secrets = secrets_in(os.fsdecode(content))
    if not secrets:
        return content
    operations = list(pickletools.genops(content))
    ends = [*(start for _, _, start in operations[1:]), len(content)]
    pieces = []
    for (opcode, argument, start), end in zip(operations, ends, strict=True):
        if isinstance(argument, str | bytes) and any(secret in os.fsdecode(argument) for secret in secrets.values()):
            pieces.append(_call(argument, secrets))
        elif opcode.name != "FRAME":  # frames are optional, and their lengths would be wrong
            pieces.append(content[start:end])
    return b"".join(pieces)


def _call(value: str | bytes, secrets: Mapping[str, str]) -> bytes:
    names = {secret: name for name, secret in secrets.items()}
    parts = re.split(f"({'|'.join(map(re.escape, sorted(names, key=len, reverse=True)))})", os.fsdecode(value))
    parts[1::2] = [names[secret] for secret in parts[1::2]]
    template = json.dumps([isinstance(value, bytes), parts]).encode()
    function = pickle.GLOBAL + f"{__name__}\n{from_environment.__name__}\n".encode()
    argument = pickle.BINUNICODE + len(template).to_bytes(4, "little") + template
    return function + argument + pickle.TUPLE1 + pickle.REDUCE


def from_environment(template: str) -> str | bytes:
    """Return a string with this process's secrets in it. Stored pickles call this.

    Args:
        template: JSON with whether the string is of bytes, and its parts. Every second part is a variable's name.

    Raises:
        MissingSecretError: A variable is not set.
    """
    is_bytes, parts = json.loads(template)
    for name in parts[1::2]:
        if name not in os.environ:
            raise MissingSecretError(
                f"The run's code uses the value of the environment variable {name}, which is not set on this machine.",
                where=os.uname().nodename,
                advice=f"A run stores no secret. Export {name}; on a cluster, every machine needs it (--env {name}).",
            )
    parts[1::2] = [os.environ[name].strip() for name in parts[1::2]]
    text = "".join(parts)
    return os.fsencode(text) if is_bytes else text
