"""Puts `***` in place of the secrets in a text. docs/security.md says where that is done, and what it cannot find."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

MASK = "***"

_SECRET_NAME = re.compile("TOKEN(?!IZ)|SECRET|PASSW|CREDENTIAL|KEY", re.IGNORECASE)
"""Pattern of the names of environment variables whose values are secrets."""

_SHORTEST_SECRET = 6
"""Length of the shortest secret. Shorter values are switches."""

_WORD_OR_NUMBER = re.compile(r"[A-Za-z_]{,11}|[\d.e+-]{,11}")
"""Values that rows and prompts have by chance, as those of SORT_KEY=prompt and MAX_TOKENS=100000."""

_LOGIN = re.compile(r"(?<=://)(?:[^\s/:\[]*:(?!\d+/)\S*|[^\s/]+)(?=@)")
"""The user and the password of a URL. A password may have slashes, as AWS's do, but `HOST:80/a@b` has only a path."""

_QUERY = re.compile(r"(?<=[\w/]\?)\w[\w.-]*=[^\s'\"]*")
"""The query of a URL, which may be a key or a signature. `requests` quotes it without the scheme and the host."""

_TOKEN = re.compile(r"(?<=Bearer )\S+|\bhf_[A-Za-z0-9]{20,}")

_OPTION = re.compile(r"--[A-Za-z][\w.-]*(=|\s+|$)")


def has_login(address: str) -> bool:
    """Return whether an address, with or without a scheme, has a user or a password before its host."""
    return bool(_LOGIN.search("".join(f"://{address.split('://', 1)[-1]}".split())))


def mask_addresses(text: str) -> str:
    """Mask the logins and the queries of the URLs in a text."""
    return _QUERY.sub(MASK, _LOGIN.sub(MASK, text))


def mask_secrets(text: str) -> str:
    """Mask the secrets of this process's environment, the logins and queries of URLs, and tokens."""
    return _TOKEN.sub(MASK, mask_addresses(mask_environment(text)))


def mask_environment(text: str) -> str:
    """Mask the secrets of this process's environment in a message."""
    return mask_values(text, _secret_variables().values())


def secrets_in(*texts: str) -> dict[str, str]:
    """Return the secrets of this process's environment that a user's texts have, by the names of their variables."""
    return {name: value for name, value in unmistakable_secrets().items() if any(value in text for text in texts)}


def unmistakable_secrets() -> dict[str, str]:
    """Return the secrets of this process's environment that no text has by chance, by the names of their variables."""
    return {name: value for name, value in _secret_variables().items() if not _WORD_OR_NUMBER.fullmatch(value)}


def _secret_variables() -> dict[str, str]:
    """Return the variables that have a secret, and not the place of one, as GOOGLE_APPLICATION_CREDENTIALS has."""
    values = {name: os.environ.get(name, "").strip() for name in sorted(os.environ) if _SECRET_NAME.search(name)}
    return {name: value for name, value in values.items() if len(value) >= _SHORTEST_SECRET and not _is_place(value)}


def _is_place(value: str) -> bool:
    return (value.startswith(("s3://", "gs://")) and mask_addresses(value) == value) or os.path.exists(value)


def mask_values(text: str, values: Iterable[str]) -> str:
    """Mask those of the values that are long enough to be secrets."""
    for value in sorted(values, key=len, reverse=True):
        if len(value) >= _SHORTEST_SECRET:
            text = text.replace(value, MASK)
    return text


def argument_value(argument: str) -> str:
    """Return what a word of a command line has beside the name of an option: `awq` of `--quantization=awq`."""
    option = _OPTION.match(argument)
    return argument[option.end() :] if option else argument


def mask_argument(argument: str) -> str:
    """Mask all of a word of a command line but the name of an option."""
    value = argument_value(argument)
    return argument.removesuffix(value) + MASK if value else argument
