"""Puts `***` in place of the secrets in a text. docs/security.md says where that is done, and what it cannot find."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

MASK = "***"

_SECRET_NAME = re.compile("TOKEN|SECRET|PASSW|CREDENTIAL|KEY", re.IGNORECASE)
"""Pattern of the names of environment variables whose values are secrets."""

_SHORTEST_SECRET = 6
"""Length of the shortest secret. Shorter values are switches, such as TOKENIZERS_PARALLELISM=false."""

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
    values = (os.environ.get(name, "").strip() for name in os.environ if _SECRET_NAME.search(name))
    return _TOKEN.sub(MASK, mask_addresses(mask_values(text, values)))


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
